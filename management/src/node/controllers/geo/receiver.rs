//! The target's half of a round. It runs on whichever server the source has reached, for as long as the source keeps polling.

use super::clients::{Reader, Writer};
use super::quotas;
use super::side::{Side, printable};
use super::tunnel::{RemoteSource, Tunnel};
use crate::geo::{Forecast, Offer, Outcome, Point, Role, Round, Session, Verdict};
use crate::node::context::{PEER_ANSWER, Worker, clock_s};
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::ClusterView;
use crate::snapshot::SnapshotState;
use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use brickraft_driver::task::{self, Guard};
use brickraft_driver::{now, since};
use brickraft_volume::apply::{Cursor, Plan, WHOLE_VOLUME, release};
use brickraft_volume::compare::{Hashed, compare};
use brickraft_volume::network::WATCH;
use serde::Deserialize;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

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
        quotas::check(&offer)?;
        let session = side
            .try_update(&|session, _| {
                ensure!(session.role == Role::Target, "the volume {}", session.role.explain());
                session.check_complete()?;
                let (expected, base) = (&offer.expected, session.base.as_ref().context("`create` has not finished")?);
                let is_expected = (expected.term, expected.attempt, &expected.base) == (session.term, session.attempt, &base.id);
                ensure!(is_expected && offer.from.is_some() == base.id.is_some(), "the target has changed since the source asked");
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

    /// Makes the live tree equal to the offered snapshot.
    async fn apply(&self, offer: &Offer, tunnel: &Tunnel, source: RemoteSource) -> Result<Session> {
        let (side, fresh) = (&self.side, Round::new(offer.snapshot.id.clone(), offer.snapshot.time));
        let begin = |session: &mut Session| {
            let round = session.round.get_or_insert_with(|| fresh.clone());
            round.is_abandoned |= round.snapshot.id != fresh.snapshot.id;
        };
        let (mut writer, mut session) = Writer::claim(side, &begin).await?;
        if resumable(&session, offer).is_none() {
            writer.undo(&session).await?;
            // The tree is whole, so a waiting rebalance gets its turn. The round may need the space.
            side.try_update(&|session, volume| {
                session.round = None;
                release(volume, WHOLE_VOLUME);
                Ok(())
            })
            .await?;
            (writer, session) = Writer::claim(side, &begin).await?;
        }
        let start = session.round.and_then(|round| round.cursor).map(Cursor::deserialize).transpose()?.unwrap_or_default();
        let (plan, first) = (Plan::replicate(offer.from, offer.snapshot.cut), start.clone());
        let store = async |cursor: Cursor| {
            let (stored, bytes, objects, has_recovered) =
                (serde_json::to_value(&cursor)?, tunnel.bytes.take(), cursor.progress.objects, cursor != start);
            let forecast = Forecast { percent: cursor.progress.percent, left_s: cursor.progress.left_s };
            side.update(&|session| {
                if let Some(round) = &mut session.round {
                    (round.cursor, round.objects, round.forecast) = (Some(stored.clone()), objects, forecast);
                }
                session.count(bytes);
                session.error.take_if(|_| has_recovered);
            })
            .await?;
            drop(self.outcome.send_replace(Ok(Outcome::Running { objects, has_recovered, forecast })));
            Ok(())
        };
        writer.write(move |applier, observer| applier.apply(Arc::new(source), plan, first, observer), store).await?;
        side.try_update(&|session, volume| {
            session.round.iter_mut().for_each(|round| (round.cursor, round.is_applied) = (None, true));
            session.count(tunnel.bytes.get());
            release(volume, WHOLE_VOLUME);
            Ok(())
        })
        .await
    }

    async fn verify(&self, theirs: &Point, source: RemoteSource) -> Result<Outcome> {
        let Some(ours) = self.side.read().await?.base else { bail!("the session has no snapshot") };
        let (reader, cut) = (Reader::new(&self.side).await?, theirs.cut);
        let found = reader.run(move |client| Ok(compare([(&source, cut), (&Hashed(client), ours.cut)])?)).await?;
        let differences = found.differences.iter().map(|text| printable(text)).collect();
        let verdict = Verdict { data_time: ours.time, objects: found.objects, differences };
        self.side.update(&|session| (session.verified, session.error) = (Some(verdict.clone()), None)).await?;
        Ok(Outcome::Verified(verdict))
    }
}

fn resumable<'a>(session: &'a Session, offer: &Offer) -> Option<&'a Round> {
    session.round.as_ref().filter(|round| round.snapshot.id == offer.snapshot.id && !round.is_abandoned)
}

/// The target's own snapshots can be taken only between rounds, so a round lets them go first.
fn owes_snapshots(view: &ClusterView, volume_id: &str) -> bool {
    view.schedules().any(|schedule| schedule.volume_id == volume_id && schedule.error.is_none() && schedule.next <= clock_s())
        || view.snapshots_of(volume_id).all().any(|record| record.state == SnapshotState::Creating)
}
