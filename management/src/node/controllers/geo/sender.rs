//! The source's half of a round.

use super::base;
use super::clients::Reader;
use super::link::Link;
use super::pace::Pace;
use super::quotas;
use super::side::{Side, printable};
use super::tunnel::{self, LANES};
use crate::geo::{Call, Offer, Outcome, Point, Position, Role, Round, Session, SyncState};
use crate::node::context::clock_s;
use crate::node::context::failure::is_permanent;
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_driver::{now, task};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::wire::LEASE;
use brickraft_volume::apply::{Source, bucket_bytes_max};
use brickraft_volume::compare::{DIFFERENCES_MAX, Hashed};
use futures_util::future::try_join_all;
use std::cell::Cell;

fn is_due(session: &Session) -> bool {
    // After a promotion the base has the time of the other site's clock.
    let is_old = session.base.as_ref().is_none_or(|base| clock_s().abs_diff(base.time) >= session.interval_s);
    session.sends() && (is_old || session.sync.is_pending() || session.round.is_some() || session.error.is_some())
}

/// Does what is due, if anything. `known` may be out of date.
pub async fn step(side: &Side, known: &Session) -> Result<()> {
    if !known.verifies && !is_due(known) {
        return Ok(());
    }
    let (mut link, theirs, session) = Link::greet(side, known).await?;
    if session.role != known.role {
        return Ok(());
    }
    ensure!(theirs.role == Role::Target, "{} {}", session.peer, theirs.role.explain());
    let session = base::agree_at_source(side, session, &theirs).await?;
    if let Some(abandoned) = session.round.as_ref().filter(|round| round.is_abandoned) {
        // The target may have finished it, but cannot do so after this call.
        let theirs = link.call(Call::Cancel).await?;
        side.update(&|session| {
            session.meet(&theirs);
            session.round.take_if(|round| round.snapshot.name == abandoned.snapshot.name);
        })
        .await?;
    } else if session.verifies {
        // It would start over, and rounds would wait for it again.
        if let Err(e) = verify(side, link, theirs, &session).await {
            let failure = (false, Some(printable(&format!("verify: {e:#}"))), is_permanent(&e));
            side.update(&|session| (session.verifies, session.error, session.is_error_permanent) = failure.clone()).await?;
        }
    } else if is_due(&session) {
        send(side, link, theirs, session.base_id()).await?;
    }
    Ok(())
}

/// The record with the unfinished round or a new one, whose snapshot exists.
async fn begin_round(side: &Side) -> Result<Session> {
    let revision = quotas::revision(&side.cx.cluster.view(), &side.volume_id);
    let begin = |session: &mut Session| {
        if session.round.is_none() {
            session.round = Some(Round { revision, ..Round::new(None, 0) });
            session.sync = if session.sync.is_pending() { SyncState::Sending } else { session.sync };
        }
    };
    let session = side.update(&begin).await?;
    let Some(round) = session.round.as_ref().filter(|round| round.snapshot.id.is_none()) else { return Ok(session) };
    let taken = side.take_snapshot(&round.snapshot).await?;
    side.update(&|session| {
        session.round.iter_mut().filter(|round| round.snapshot.name == taken.name).for_each(|r| r.snapshot = taken.clone())
    })
    .await
}

/// `own_base` is the base that the session had when it learned the target's position.
async fn send(side: &Side, link: Link<'_>, theirs: Position, own_base: Option<String>) -> Result<()> {
    let session = begin_round(side).await?;
    let is_current = |round: &&Round| round.snapshot.id.is_some() && !round.is_abandoned && own_base == session.base_id();
    let Some(round) = session.round.as_ref().filter(is_current) else { return Ok(()) };
    let is_in_doubt = (&theirs.base, theirs.is_spread) != (&own_base, session.is_spread)
        || session.is_incomplete
        || base::is_lost(side, &side.cx.cluster.view(), session.base.as_ref());
    let compares = is_in_doubt || theirs.is_incomplete || session.is_comparison_due(round.snapshot.time);
    if compares && !theirs.can_compare {
        // Only a comparison that is needed holds up the later rounds.
        side.update(&|session| session.give_up_comparison(round.snapshot.time)).await?;
        bail!("the two volumes have to be compared, and {} runs a release before 0.5.0; upgrade it", session.peer);
    }
    if compares != round.compares {
        side.update(&|session| session.round.iter_mut().filter(|round| !round.is_abandoned).for_each(|round| round.compares = compares))
            .await?;
    }
    let (reader, mut offer) = (Reader::new(side).await?, offer(&session, theirs, &round.snapshot));
    (offer.compares, offer.from) = (compares, offer.from.filter(|_| !is_in_doubt));
    if (compares || offer.from.is_none()) && side.volume(&side.cx.cluster.view())?.format_level() >= FormatLevel::V5 {
        offer.bucket_bytes_max = Some(reader.run(|client| Ok(bucket_bytes_max(client)?)).await?);
    }
    quotas::add_to(&mut offer, side, round.revision)?;
    let Outcome::Received(theirs) = serve(side, link, &reader, offer).await? else { bail!("the target has not received the round") };
    if session.sync.is_pending() {
        // A mount of the target trusts the volume's record for a lease, and its kernel trusts the mount's answers for another.
        task::sleep(2 * LEASE).await;
    }
    let is_unchanged = session.role == Role::Demoted && !reader.has_changed(round.snapshot.cut).await?;
    side.update(&|session| if is_unchanged { session.meet_unchanged(&theirs) } else { session.meet(&theirs) }).await.map(drop)
}

async fn verify(side: &Side, link: Link<'_>, theirs: Position, session: &Session) -> Result<()> {
    ensure!(theirs.base == session.base_id(), "{} does not have the last snapshot that was sent; run `sync` first", session.peer);
    let can_compare = theirs.can_compare;
    let (reader, offer) = (Reader::new(side).await?, offer(session, theirs, session.common().context("no round is complete")?));
    let Outcome::Verified(mut verdict) = serve(side, link, &reader, offer).await? else { bail!("the target has not verified anything") };
    verdict.differences = verdict.differences.iter().take(DIFFERENCES_MAX).map(|text| printable(text)).collect();
    side.update(&|session| {
        (session.verifies, session.verified, session.error) = (false, Some(verdict.clone()), None);
        session.wants_comparison |= can_compare && !verdict.differences.is_empty();
    })
    .await
    .map(drop)
}

fn offer(session: &Session, expected: Position, snapshot: &Point) -> Offer {
    let (from, (projects, options)) = (session.base.as_ref().map(|base| base.cut), Default::default());
    Offer {
        expected,
        from,
        snapshot: snapshot.clone(),
        interval_s: session.interval_s,
        projects,
        options,
        compares: false,
        bucket_bytes_max: None,
    }
}

/// Starts an attempt, and answers the target's queries until it ends.
async fn serve(side: &Side, mut link: Link<'_>, reader: &Reader, offer: Offer) -> Result<Outcome> {
    let cuts = [offer.from.unwrap_or(offer.snapshot.cut), offer.snapshot.cut];
    let hashes = (!offer.compares).then_some(offer.from == Some(offer.snapshot.cut));
    let links = try_join_all((0..LANES).map(|_| link.another())).await?;
    let Position { attempt, .. } = link.call(Call::Offer(offer)).await?;
    let lanes = Lanes { side, reader, attempt, cuts, hashes, pace: Pace::default(), bytes: Cell::new(0) };
    let follow = async {
        loop {
            let (outcome, bytes) = (link.call(Call::Poll(attempt)).await?, lanes.bytes.take());
            side.update(&|session| {
                session.count(bytes);
                if let Outcome::Running { objects, has_recovered, forecast } = outcome {
                    session.round.iter_mut().for_each(|round| (round.objects, round.forecast) = (objects, forecast));
                    session.error.take_if(|_| has_recovered);
                }
            })
            .await?;
            if !matches!(outcome, Outcome::Running { .. }) {
                return Ok(outcome);
            }
        }
    };
    tokio::select! {
        biased;
        outcome = follow => outcome,
        Err(e) = try_join_all(links.into_iter().map(|link| lanes.run(link))) => Err(e),
    }
}

/// What the lanes of an attempt share.
struct Lanes<'a> {
    side: &'a Side,
    reader: &'a Reader,
    attempt: u64,
    cuts: [Cut; 2],
    /// Whether reads are answered with their hashes. `None`: the first byte of each batch says that.
    hashes: Option<bool>,
    pace: Pace,
    /// Sent, and not yet counted in the record.
    bytes: Cell<u64>,
}

impl Lanes<'_> {
    /// Returns only with an error.
    async fn run(&self, mut link: Link<'_>) -> Result<()> {
        let Self { reader, attempt, cuts, hashes, .. } = *self;
        let (mut answered, mut answers) = (None, Vec::new());
        loop {
            let mut batch;
            (answered, batch) = link.call_with(Call::Relay { attempt, answered }, &std::mem::take(&mut answers)).await?;
            if answered.is_some() {
                let hashes = hashes.unwrap_or_else(|| batch.split_to(batch.len().min(1)) == [1][..]);
                let answer = move |source: &dyn Source| tunnel::answer(source, cuts, &batch);
                answers = reader.run(move |client| if hashes { answer(&Hashed(client)) } else { answer(client) }).await?;
                let limit = self.side.cx.cluster.view().geo.get(&self.side.volume_id).and_then(|session| session.bandwidth_limit);
                if let Some(delay) = Some(self.pace.delay(now(), answers.len(), limit)).filter(|delay| !delay.is_zero()) {
                    task::sleep(delay).await;
                }
                self.bytes.update(|bytes| bytes + answers.len() as u64);
            }
        }
    }
}
