//! Runs the schedules of snapshots, at the store's leader.
//!
//! A run takes the snapshot of a time slot, deletes the schedule's oldest ones, and then records the slot. The snapshot is named after
//! the slot, so any leader can repeat a run. Age is the order of cuts, and snapshots are kept by count, so a wrong clock expires none.

pub mod compat;
pub mod cron;

use super::snapshots::{self, coordinator::Coordinator};
use crate::node::context::Subject;
use crate::node::context::claims::is_receiving;
use crate::node::context::{BATCH_MAX, Change, Context, Progress, Worker, clock_s, started, unchanged};
use crate::records::ClusterView;
use crate::snapshot::{NewSnapshot, Origin, SnapshotRecord};
use crate::snapshot_policy::{ALL_VOLUMES, Schedule, config_key};
use anyhow::Result;
use brickraft_driver::task::{self, Guard};
use brickraft_vocabulary::snapshot::Cut;
use cron::Cron;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use time::OffsetDateTime;

/// Separates the schedule's name from the slot in a snapshot's name.
const SEPARATOR: &str = "_GMT-";

/// Keeps a task running for each volume with schedules, so that a volume that hangs delays no other.
pub struct Scheduler {
    cx: Rc<Context>,
    coordinator: Rc<Coordinator>,
    volumes: BTreeMap<String, Guard>,
}

impl Scheduler {
    pub const fn new(cx: Rc<Context>, coordinator: Rc<Coordinator>) -> Self {
        Self { cx, coordinator, volumes: BTreeMap::new() }
    }
}

impl Worker for Scheduler {
    const NAME: &'static str = "schedule-supervisor";
    const INTERVAL: Duration = Duration::from_secs(1);

    async fn work(&mut self) -> Result<Progress> {
        let (cx, view) = (&self.cx, self.cx.cluster.view());
        if !cx.cluster.is_leader() {
            self.volumes.clear();
            return Ok(Progress::Idle);
        }
        let wanted: BTreeSet<&String> = view.schedules().map(|schedule| &schedule.volume).collect();
        self.volumes.retain(|volume, _| wanted.contains(volume));
        for volume in wanted {
            let runner =
                || Runner { cx: cx.clone(), coordinator: self.coordinator.clone(), volume: volume.clone(), attempts: BTreeMap::new() };
            self.volumes.entry(volume.clone()).or_insert_with(|| task::spawn(runner().run(cx.cluster.services())).guard());
        }
        delete_stale(cx, &view).await.map(|()| Progress::Idle)
    }
}

/// Deletes some of the schedules and settings of deleted volumes. A volume of a later release has no readable id.
async fn delete_stale(cx: &Context, view: &ClusterView) -> Result<()> {
    let ids: BTreeSet<&str> = view.volumes.values().map(|volume| volume.id.as_str()).chain([ALL_VOLUMES]).collect();
    let is_gone = |id: &str| view.unsupported.is_empty() && !ids.contains(id);
    let configs = view.snapshot_configs.keys().filter(|id| is_gone(id)).map(|id| config_key(id));
    let keys = view.schedules().filter(|schedule| is_gone(&schedule.volume_id)).map(Schedule::key).chain(configs);
    let (expect, changes): (Vec<_>, Vec<_>) = keys.take(BATCH_MAX).map(|key| (unchanged(view, &key), Change::Delete(key))).unzip();
    if changes.is_empty() { Ok(()) } else { cx.cluster.commit(&expect, changes).await.map(drop) }
}

/// Runs the schedules of one volume.
struct Runner {
    cx: Rc<Context>,
    coordinator: Rc<Coordinator>,
    volume: String,
    /// The schedules that were tried in the present minute, each with that minute.
    attempts: BTreeMap<String, u64>,
}

impl Worker for Runner {
    const NAME: &'static str = "snapshot-schedules";
    const INTERVAL: Duration = Scheduler::INTERVAL;

    fn subject(&self) -> Subject {
        Subject::Volume(self.volume.clone())
    }

    async fn work(&mut self) -> Result<Progress> {
        let (cx, before, now) = (&*self.cx, self.cx.cluster.view(), clock_s());
        let Ok(volume) = started(&before, &self.volume) else { return Ok(Progress::Idle) };
        self.attempts.retain(|_, minute| *minute == now / 60);
        let may_run = |old: &&Schedule| old.volume_id == volume.id && (old.error.is_none() || !self.attempts.contains_key(&old.name));
        let due: Vec<_> = before.schedules().filter(may_run).filter_map(|old| Some((old, due(old, now)?))).collect();
        if due.is_empty() || is_receiving(&before, &self.volume) {
            return Ok(Progress::Idle);
        }
        // Concurrent requests share one pause of the writers.
        let mut runs = join_all(due.into_iter().map(async |(old, (slot, next))| {
            let new = NewSnapshot::new(&format!("{}{SEPARATOR}{}", old.name, timestamp(slot)), &old.path, Origin::Schedule);
            (old, Schedule { last: Some(slot), next, error: None, ..old.clone() }, self.coordinator.create(&volume.name, new).await)
        }))
        .await;
        let view = snapshots::current_view(cx).await?;
        runs.retain(|(old, ..)| view.revision(&old.key()) == before.revision(&old.key()));
        let taken = runs.iter().map(|(old, _, created)| (*old, created.as_ref().ok().map(|new| new.cut)));
        let expired = expired(&view.snapshots_of(&volume.id).ready(), taken);
        let pruned = if expired.is_empty() { Ok(Vec::new()) } else { snapshots::delete(cx, &volume.name, &expired).await };
        let mut updates = Vec::new();
        for (old, done, created) in runs {
            self.attempts.insert(old.name.clone(), clock_s() / 60);
            let new =
                created.as_ref().and(pruned.as_ref()).map_or_else(|e| Schedule { error: Some(format!("{e:#}")), ..old.clone() }, |_| done);
            if new != *old {
                new.error
                    .iter()
                    .for_each(|error| tracing::warn!(volume = new.volume, schedule = new.name, error, "a snapshot schedule has failed"));
                updates.push((unchanged(&before, &new.key()), Change::put(new.key(), &new)));
            }
        }
        // After a conflict the runs are repeated.
        for batch in updates.chunks(BATCH_MAX) {
            let (expect, changes): (Vec<_>, Vec<_>) = batch.iter().cloned().unzip();
            cx.cluster.commit(&expect, changes).await?;
        }
        Ok(Progress::Idle)
    }
}

/// The slot to run now, and the one after it. Missed slots get one snapshot together.
fn due(schedule: &Schedule, now: u64) -> Option<(u64, u64)> {
    let last = schedule.last.unwrap_or(schedule.next);
    if (last..schedule.next).contains(&now) {
        return None;
    }
    let cron = Cron::parse(&schedule.when).ok()?;
    let (slot, next) = (cron.latest(now), cron.next(now));
    if now >= schedule.next {
        // The first slot is the time when the schedule was added.
        return Some((slot.max(schedule.next), next));
    }
    // The clock has gone back. Waiting for it to catch up must not take longer than a period.
    (next < last).then_some((slot, next))
}

/// The snapshots that are too many now that each schedule has `taken` a new one. Held ones wait for a later run.
///
/// A run that has taken none still deletes what earlier runs have left over. At the limit it could otherwise never succeed again.
fn expired<'a>(oldest_first: &[&SnapshotRecord], taken: impl Iterator<Item = (&'a Schedule, Option<Cut>)>) -> Vec<String> {
    let mut left: BTreeMap<_, _> = taken
        .filter(|(schedule, new)| new.is_some() || schedule.last.is_some())
        .map(|(schedule, new)| ((&*schedule.name, &*schedule.path), new.map_or((Cut::LIVE, schedule.keep + 1), |cut| (cut, schedule.keep))))
        .collect();
    let mut expired = Vec::new();
    for old in oldest_first.iter().rev().filter(|old| old.origin == Origin::Schedule) {
        let owner = old.name.rsplit_once(SEPARATOR).and_then(|(name, _)| left.get_mut(&(name, &*old.path)));
        if let Some((_, keep)) = owner.filter(|(new, _)| old.cut < *new) {
            *keep = keep.saturating_sub(1);
            expired.extend((*keep == 0 && old.holds.is_empty()).then(|| old.name.clone()));
        }
    }
    expired
}

/// The format of GlusterFS, which Samba's `shadow_copy2` reads.
fn timestamp(time: u64) -> String {
    let t = OffsetDateTime::from_unix_timestamp(time.cast_signed()).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    format!("{}.{:02}.{:02}-{:02}.{:02}.{:02}", t.year(), u8::from(t.month()), t.day(), t.hour(), t.minute(), t.second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_runs_once_whatever_the_clock_does() {
        const HOUR: u64 = 3600;
        let mut schedule = Schedule { when: "hourly".into(), next: 10 * HOUR + 7, ..Schedule::default() };
        for (now, expected, why) in [
            (10 * HOUR + 9, Some(10 * HOUR + 7), "just added"),
            (11 * HOUR - 1, None, "early"),
            (11 * HOUR, Some(11 * HOUR), "on time"),
            (11 * HOUR - 5, None, "a new leader's clock is behind"),
            (11 * HOUR + 5, None, "it has caught up"),
            (9000 * HOUR + 60, Some(9000 * HOUR), "a year ahead"),
            (12 * HOUR + 60, Some(12 * HOUR), "corrected"),
            (13 * HOUR, Some(13 * HOUR), "on time again"),
        ] {
            let run = due(&schedule, now);
            assert_eq!(run.map(|(slot, _)| slot), expected, "{why}");
            run.into_iter().for_each(|(slot, next)| (schedule.last, schedule.next) = (Some(slot), next));
        }
    }

    #[test]
    fn a_schedule_prunes_only_its_own_older_snapshots() {
        let all = [
            ("a_GMT-held", "/", Origin::Schedule),
            ("a_GMT-9", "/", Origin::Schedule),
            ("a_GMT-1", "/", Origin::User),
            ("a_GMT-2", "/other", Origin::Schedule),
            ("a_GMT-b_GMT-3", "/", Origin::Schedule),
            ("a_GMT-4", "/", Origin::Schedule),
            ("a_GMT-5", "/", Origin::Schedule),
        ];
        let record =
            |((name, path, origin), cut)| SnapshotRecord::new("v", NewSnapshot::new(name, path, origin), Cut(cut), Default::default());
        let mut all: Vec<_> = all.into_iter().zip(1..).map(record).collect();
        all[0].holds.insert("clone".into());
        let prune = |keep, new: u32| {
            expired(
                &Vec::from_iter(&all),
                [(
                    &Schedule { name: "a".into(), path: "/".into(), keep, last: Some(0), ..Schedule::default() },
                    (new > 0).then_some(Cut(new)),
                )]
                .into_iter(),
            )
        };
        assert_eq!([prune(1, 7), prune(2, 7), prune(3, 7), prune(1, 2)], [vec!["a_GMT-4", "a_GMT-9"], vec!["a_GMT-9"], vec![], vec![]]);
        assert_eq!([prune(2, 0), prune(3, 0)], [vec!["a_GMT-9"], vec![]], "a failed run keeps the full count");
    }
}
