//! The target's half of a round. It runs on whichever server the source has reached, for as long as the source keeps polling.

use super::base;
use super::clients::{Reader, Writer};
use super::quotas;
use super::side::{Side, printable};
use super::tunnel::{RemoteSource, Tunnel};
use crate::geo::{Damage, Forecast, Offer, Outcome, Point, Role, Round, Session, Verdict};
use crate::node::context::failure::Permanent;
use crate::node::context::{PEER_ANSWER, Worker, clock_s};
use crate::node::controllers::snapshots;
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{NewSnapshot, Origin, SnapshotState};
use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use brickraft_driver::task::{self, Guard};
use brickraft_driver::{now, since};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_volume::apply::{Applier, Cursor, Observer, Plan, Source, WHOLE_VOLUME, as_placed, release};
use brickraft_volume::compare::{Hashed, compare};
use brickraft_volume::network::WATCH;
use serde::Deserialize;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio::sync::watch;

/// Begins the name of a snapshot with what a comparing round has replaced.
const KEPT_PREFIX: &str = "before-repair-";
/// So many of those can a source cause.
const KEPT_MAX: usize = 16;

struct Attempt {
    number: u64,
    side: Side,
    tunnel: Weak<Tunnel>,
    polled: Cell<Instant>,
    outcome: watch::Sender<Result<Outcome, String>>,
}

/// This server's last attempt for each volume id.
#[derive(Default)]
pub struct Receivers(RefCell<BTreeMap<String, (Rc<Attempt>, Guard)>>);

impl Receivers {
    /// Starts an attempt.
    pub async fn accept(&self, side: &Side, offer: Offer) -> Result<Session> {
        ensure!(offer.snapshot.id.as_ref().is_some_and(|id| id.len() <= 36), "the snapshot has no valid id");
        ensure!(offer.snapshot.cut < Cut::LIVE, "the snapshot has no valid number");
        quotas::check(&offer)?;
        let session = side
            .try_update(&|session, _| {
                ensure!(session.role == Role::Target, "the volume {}", session.role.explain());
                if !offer.compares && offer.snapshot.id != offer.expected.base {
                    session.check_complete()?;
                }
                let (expected, base) = (&offer.expected, session.base.as_ref().context("`create` has not finished")?);
                let is_expected = (expected.term, expected.attempt, &expected.base) == (session.term, session.attempt, &base.id);
                let has_base = offer.compares || offer.from.is_some() == base.id.is_some();
                ensure!(is_expected && has_base, "the target has changed since the source asked");
                (session.attempt, session.interval_s) = (session.attempt + 1, offer.interval_s);
                Ok(())
            })
            .await?;
        let (number, (tunnel, source)) = (session.attempt, Tunnel::new());
        let (objects, forecast) = session.round.as_ref().map(|round| (round.objects, round.forecast)).unwrap_or_default();
        let tunnel = Rc::new(tunnel);
        let attempt = Rc::new(Attempt {
            number,
            side: side.side(&side.volume_id, move |session| (session.role, session.attempt) == (Role::Target, number)),
            tunnel: Rc::downgrade(&tunnel),
            polled: Cell::new(now()),
            outcome: watch::Sender::new(Ok(Outcome::Running { objects, has_recovered: false, forecast })),
        });
        let task = task::spawn(attempt.clone().run(offer, tunnel, source)).guard();
        self.0.borrow_mut().insert(side.volume_id.clone(), (attempt, task));
        Ok(session)
    }

    fn find(&self, volume_id: &str, number: u64) -> Result<Rc<Attempt>> {
        let attempt = self.0.borrow().get(volume_id).map(|(attempt, _)| attempt.clone());
        attempt.filter(|attempt| attempt.number == number).context("the round was interrupted")
    }

    pub async fn poll(&self, volume_id: &str, number: u64) -> Result<Outcome> {
        let attempt = self.find(volume_id, number)?;
        attempt.polled.set(now());
        let mut outcome = attempt.outcome.subscribe();
        let _ = task::timeout(WATCH, outcome.wait_for(|outcome| !matches!(outcome, Ok(Outcome::Running { .. })))).await;
        outcome.borrow().clone().map_err(Error::msg)
    }

    pub async fn relay(&self, volume_id: &str, number: u64, answers: Option<(u64, Vec<u8>)>) -> Result<Option<(u64, Vec<u8>)>> {
        let Some(tunnel) = self.find(volume_id, number)?.tunnel.upgrade() else {
            // The source's poll tells it how the attempt has ended.
            task::sleep(WATCH).await;
            return Ok(None);
        };
        answers.into_iter().for_each(|(batch, answers)| tunnel.deliver(batch, answers));
        Ok(tunnel.next().await)
    }
}

impl Attempt {
    async fn run(self: Rc<Self>, offer: Offer, tunnel: Rc<Tunnel>, source: RemoteSource) {
        let work = async {
            match offer.snapshot.id == offer.expected.base {
                true => self.verify(&offer.snapshot, source).await,
                false => self.receive(&offer, &tunnel, source).await,
            }
        };
        let result = tokio::select! {
            biased;
            result = work => result,
            error = self.until_obsolete() => Err(error),
        };
        if let Err(error) = &result {
            self.side.report(error).await;
        }
        drop(self.outcome.send_replace(result.map_err(|e| format!("{e:#}"))));
    }

    async fn until_obsolete(&self) -> Error {
        while since(self.polled.get()) < ANSWER_TIMEOUT {
            task::sleep(Side::INTERVAL).await;
            if self.side.cx.cluster.view().geo.get(&self.side.volume_id).is_some_and(|session| session.attempt > self.number) {
                return anyhow!("the round was interrupted");
            }
        }
        anyhow!("the source has stopped sending in the middle of a round")
    }

    async fn receive(&self, offer: &Offer, tunnel: &Tunnel, source: RemoteSource) -> Result<Outcome> {
        let side = &self.side;
        let mut session = side.read().await?;
        if session.round.is_none() {
            side.cx.cluster.wait_for(PEER_ANSWER, &|view| !owes_snapshots(view, &side.volume_id)).await;
        }
        if !resumable(&session, offer).is_some_and(|round| round.is_applied) {
            session = self.apply(offer, tunnel, source).await?;
        }
        let taken = side.take_snapshot(&session.round.context("the round has ended")?.snapshot).await?;
        quotas::install_projects(side, offer).await?;
        let session = side
            .try_update(&|session, volume| {
                session.round.iter_mut().for_each(|round| round.snapshot = taken.clone());
                session.finish_round();
                quotas::install_options(volume, offer);
                Ok(())
            })
            .await?;
        Ok(Outcome::Received(side.position(&session)))
    }

    /// Claims the volume for an ordinary round, after undoing any other.
    async fn begin(&self, offer: &Offer) -> Result<(Writer, Session)> {
        let fresh = Round::new(offer.snapshot.id.clone(), offer.snapshot.time);
        let begin = |session: &mut Session| {
            let round = session.round.get_or_insert_with(|| fresh.clone());
            round.is_abandoned |= round.snapshot.id != fresh.snapshot.id || round.compares;
        };
        let (writer, session) = Writer::claim(&self.side, &begin).await?;
        if resumable(&session, offer).is_some() {
            return Ok((writer, session));
        }
        self.roll_back(&writer, &session).await?;
        // The undo may have found the base damaged.
        self.side.read().await?.check_complete()?;
        Writer::claim(&self.side, &begin).await
    }

    async fn roll_back(&self, writer: &Writer, session: &Session) -> Result<()> {
        if !base::is_lost(&self.side, &self.side.cx.cluster.view(), session.base.as_ref()) {
            writer.undo(&self.side, session).await?;
        }
        // The tree is whole, so a waiting rebalance gets its turn. The round may need the space.
        let end = |session: &mut Session, volume: &mut VolumeRecord| {
            session.round = None;
            release(volume, WHOLE_VOLUME);
            Ok(())
        };
        self.side.try_update(&end).await.map(drop)
    }

    /// Claims the volume for a comparing round, which can begin with any tree.
    async fn begin_comparison(&self, offer: &Offer, hashes: Arc<dyn Source>) -> Result<(Writer, Session)> {
        let (side, session) = (&self.side, self.side.read().await?);
        let has_kept = session.round.as_ref().is_some_and(|round| round.has_kept_target);
        let may_be_better = match offer.from {
            _ if has_kept => false,
            None => true,
            // A difference in the common snapshot is damage on one side, and nobody knows on which.
            Some(base) => !session.is_incomplete && !self.compare_with_base(base, hashes).await?.differences.is_empty(),
        };
        if may_be_better {
            if session.round.is_some() {
                let (writer, session) = Writer::claim(side, &Session::abandon_round).await?;
                self.roll_back(&writer, &session).await?;
            }
            keep_state(side, session.base.as_ref().context("the session has no snapshot")?).await?;
        }
        let has_kept_target = has_kept || may_be_better;
        let fresh = Round { compares: true, has_kept_target, ..Round::new(offer.snapshot.id.clone(), offer.snapshot.time) };
        Writer::claim(side, &|session| session.round = Some(fresh.clone())).await
    }

    /// Whether the round spreads the files. Only a first or comparing round can change that, and it follows the files that are there.
    async fn decide_placement(&self, offer: &Offer, writer: &Writer, session: &Session, source: Arc<dyn Source>) -> Result<bool> {
        let may_change = self.side.volume(&self.side.cx.cluster.view())?.format_level() >= FormatLevel::V5;
        let (None, Some(bucket_bytes)) =
            (session.round.as_ref().and_then(|it| it.is_spread), offer.bucket_bytes_max.filter(|_| may_change))
        else {
            return Ok(session.round.as_ref().and_then(|round| round.is_spread).unwrap_or(session.is_spread));
        };
        let (cut, known) = (offer.snapshot.cut, session.base_id().map(|_| session.is_spread));
        let decide = move |applier: &Mutex<Applier>| {
            let mut applier = applier.lock().unwrap_or_else(PoisonError::into_inner);
            Ok(applier.is_spread(source, cut)?.or(known).map_or_else(|| applier.needs_spreading(bucket_bytes), Ok)?)
        };
        let is_spread = writer.run(decide).await?;
        self.side.update(&|session| session.round.iter_mut().for_each(|round| round.is_spread = Some(is_spread))).await?;
        Ok(is_spread)
    }

    /// Makes the live tree equal to the offered snapshot.
    async fn apply(&self, offer: &Offer, tunnel: &Tunnel, source: RemoteSource) -> Result<Session> {
        let (side, compares, cut) = (&self.side, offer.compares, offer.snapshot.cut);
        let [data, hashes] = if compares { source.split() } else { [source.clone(), source] }.map(|end| Arc::new(end) as Arc<dyn Source>);
        let (writer, session) = if compares { self.begin_comparison(offer, hashes.clone()).await? } else { self.begin(offer).await? };
        let is_spread = self.decide_placement(offer, &writer, &session, data.clone()).await?;
        let [data, hashes] = [data, hashes].map(|end| as_placed(end, is_spread));
        let stored = session.round.and_then(|round| round.cursor).map(Cursor::deserialize).transpose()?;
        let start = stored.unwrap_or_else(|| Cursor::retrying(session.damage.gaps));
        let (plan, first) = (Plan::replicate(offer.from, cut), start.clone());
        let store = async |cursor: Cursor| {
            // A comparison always starts at the beginning.
            let stored = (!compares).then(|| serde_json::to_value(&cursor)).transpose()?;
            let has_recovered = if compares { cursor.progress.bytes > 0 } else { cursor != start };
            let (bytes, objects) = (tunnel.bytes.take(), cursor.progress.objects);
            let forecast = Forecast { percent: cursor.progress.percent, left_s: cursor.progress.left_s };
            side.update(&|session| {
                if let Some(round) = &mut session.round {
                    (round.cursor, round.objects, round.forecast) = (stored.clone(), objects, forecast);
                }
                session.count(bytes);
                session.error.take_if(|_| has_recovered);
            })
            .await?;
            drop(self.outcome.send_replace(Ok(Outcome::Running { objects, has_recovered, forecast })));
            Ok(())
        };
        let work = move |applier: &mut Applier, observer: &mut dyn Observer| {
            if compares { applier.repair(data, hashes, cut, observer) } else { applier.apply(data, plan, first, observer) }
        };
        let cursor = writer.write(work, store).await?;
        let damage = Damage { gaps: cursor.gaps().to_vec(), paths: writer.damaged_files(&cursor).await? };
        // The target keeps its last round rather than follow a source that is falling apart.
        if cursor.has_unlisted_gaps() {
            let (count, first) = (damage.gaps.len(), damage.paths.first().map_or("", String::as_str));
            let error =
                anyhow!("the source cannot read more than {count} files, such as {first}; restore or remove them, and run `sync force`");
            return Err(Permanent(error).into());
        }
        side.try_update(&|session, volume| {
            session.round.iter_mut().for_each(|round| (round.cursor, round.is_applied, round.damage) = (None, true, damage.clone()));
            session.last_applied = session.round.as_ref().map(|round| round.snapshot.name.clone());
            session.count(tunnel.bytes.get());
            release(volume, WHOLE_VOLUME);
            Ok(())
        })
        .await
    }

    /// Compares this side's last snapshot with the source's at `cut`.
    async fn compare_with_base(&self, cut: Cut, hashes: Arc<dyn Source>) -> Result<Verdict> {
        let Session { base: Some(ours), is_spread, .. } = self.side.read().await? else { bail!("the session has no snapshot") };
        let (reader, source) = (Reader::new(&self.side).await?, as_placed(hashes, is_spread));
        let found = reader.run(move |client| Ok(compare([(&*source, cut), (&Hashed(client), ours.cut)])?)).await?;
        let differences = found.differences.iter().map(|text| printable(text)).collect();
        Ok(Verdict { data_time: ours.time, objects: found.objects, differences })
    }

    async fn verify(&self, theirs: &Point, source: RemoteSource) -> Result<Outcome> {
        let verdict = self.compare_with_base(theirs.cut, Arc::new(source)).await?;
        self.side.update(&|session| (session.verified, session.error) = (Some(verdict.clone()), None)).await?;
        Ok(Outcome::Verified(verdict))
    }
}

/// Takes a snapshot that only the target's operator deletes.
async fn keep_state(side: &Side, base: &Point) -> Result<()> {
    let (name, all) = (format!("{KEPT_PREFIX}{}", base.cut.0), side.cx.cluster.view().snapshots_of(&side.volume_id));
    let others = all.ready().into_iter().filter(|record| record.name.starts_with(KEPT_PREFIX) && record.name != name).count();
    ensure!(others < KEPT_MAX, "the target has {others} snapshots named {KEPT_PREFIX}*; delete some there");
    let mut new = NewSnapshot::new(&name, "/", Origin::Restore);
    new.description = "The target's files before a source that may have lost some replaced them".into();
    snapshots::create(&side.cx, &side.name()?, new).await.map(drop).context("keep the target's files")
}

fn resumable<'a>(session: &'a Session, offer: &Offer) -> Option<&'a Round> {
    session
        .round
        .as_ref()
        .filter(|round| (&round.snapshot.id, round.compares) == (&offer.snapshot.id, offer.compares) && !round.is_abandoned)
}

/// The target's own snapshots can be taken only between rounds, so a round lets them go first.
fn owes_snapshots(view: &ClusterView, volume_id: &str) -> bool {
    view.schedules().any(|schedule| schedule.volume_id == volume_id && schedule.error.is_none() && schedule.next <= clock_s())
        || view.snapshots_of(volume_id).all().any(|record| record.state == SnapshotState::Creating)
}
