//! `volume profile` and `volume top`. Bricks always count: `start` only says from when on it is told.

use super::admin::{Admin, PEER_ANSWER};
use super::figures::{Asker, Counts, KINDS, Kind, Meter, Span, Times};
use super::volumes::{brick_names, exists, not_started};
use crate::profile::{BrickProfile, Info, Operation, Profile, Stats, TOP_MAX, TopBy, TopFile, What};
use crate::protocol::Ask;
use crate::records::VolumeStatus;
use anyhow::{Result, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeMap;

impl Admin {
    /// Asks the servers of a volume's bricks.
    pub(super) async fn volume_profile(&self, name: &str, what: What) -> Result<Profile> {
        let view = self.cluster.view();
        let volume = exists(&view, name)?;
        ensure!(volume.status == VolumeStatus::Started, not_started(name));
        let bricks = brick_names(&view, volume.groups.iter().flatten().copied());
        let (mut known, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for node in view.servers_of(bricks.iter().map(|brick| brick.id)) {
            let ask = Ask::BrickProfile { volume: name.to_owned(), what };
            match self.ask_node::<Profile>(&view, node, ask, PEER_ANSWER).await {
                Ok(told) => known.extend(told.bricks.into_iter().map(|brick| (brick.name.clone(), brick))),
                Err(e) => drop(silent.insert(node, format!("{e:#}"))),
            }
        }
        let mut of = |id: BrickId, name: String| {
            let why = view.bricks.get(&id).and_then(|brick| silent.get(&brick.node)).cloned();
            let error = Some(why.unwrap_or_else(|| "its server has not loaded it yet".to_owned()));
            known.remove(&name).unwrap_or(BrickProfile { name, error, ..BrickProfile::default() })
        };
        let bricks: Vec<BrickProfile> = bricks.into_iter().map(|brick| of(brick.id, brick.name)).collect();
        let mut told = bricks.iter().filter(|brick| brick.error.is_none()).peekable();
        let any = told.peek().is_some();
        match what {
            What::Start => ensure!(!any || told.any(|brick| !brick.was_started), "Profile on Volume {name} is already started"),
            What::Stop => ensure!(!any || told.any(|brick| brick.was_started), "Profile on Volume {name} is already stopped"),
            _ => {}
        }
        Ok(Profile { bricks })
    }

    /// What this server's bricks of a volume have counted.
    pub(super) async fn brick_profile(&self, volume: &str, what: What) -> Profile {
        let view = self.cluster.view();
        let mut bricks = Vec::new();
        for record in view.bricks.values().filter(|brick| brick.node == self.node && brick.volume == volume) {
            let not_running = || BrickProfile { error: Some("the brick is not running".to_owned()), ..BrickProfile::default() };
            bricks.push(BrickProfile { name: record.to_string(), ..self.profile_of(record.id, what).await.unwrap_or_else(not_running) });
        }
        Profile { bricks }
    }

    async fn profile_of(&self, id: BrickId, what: What) -> Option<BrickProfile> {
        let (brick, now) = (self.bricks.get(id)?, self.cluster.member().clock().now());
        let (mut profile, top) = brick.with_meter(|meter| (answer(meter, now, what), top(meter, now, what)))?;
        if let What::Top(by, _) = what {
            let files: Vec<Gfid> = top.iter().map(|(file, _)| *file).collect();
            let (paths, opens) = brick.run(async move |server| server.with_core(|core, _, _| (core.paths(&files), core.opens()))).await??;
            profile.top = paths.into_iter().zip(top).map(|(file, (_, top))| TopFile { file, ..top }).collect();
            profile.open = (by == TopBy::Open).then_some(opens);
        }
        Some(profile)
    }
}

/// Changes what is to be changed, and tells what is asked.
fn answer(meter: &mut Meter, now: Time, what: What) -> BrickProfile {
    let was_started = meter.is_profiled;
    let mut told = BrickProfile { was_started, ..BrickProfile::default() };
    match what {
        What::Start if !was_started => begin_anew(meter, now),
        What::Start | What::Top(..) => {}
        What::Stop => meter.is_profiled = false,
        What::Info(Info::Clear) => {
            begin_anew(meter, now);
            meter.is_profiled = was_started;
        }
        What::Info(info) => {
            let is_incremental = matches!(info, Info::Incremental | Info::IncrementalPeek);
            told.cumulative = (!is_incremental).then(|| stats(meter, now, &meter.all));
            told.interval = (info != Info::Cumulative).then(|| (meter.intervals, stats(meter, now, &meter.interval)));
            if info.ends_interval() {
                meter.interval = Span::begin(now, &meter.counts);
                meter.intervals += 1;
            }
        }
    }
    told
}

fn begin_anew(meter: &mut Meter, now: Time) {
    meter.is_profiled = true;
    meter.intervals = 0;
    (meter.all, meter.interval) = (Span::begin(now, &meter.counts), Span::begin(now, &meter.counts));
}

fn top(meter: &Meter, now: Time, what: What) -> Vec<(Gfid, TopFile)> {
    let What::Top(by, count) = what else { return Vec::new() };
    meter.files.top(by, count.min(TOP_MAX), |at| now.since(at).as_secs_f64())
}

/// What was counted since a span began, for mounts and for primaries.
fn stats(meter: &Meter, now: Time, span: &Span) -> Stats {
    let (counts, before) = (&meter.counts, &*span.before);
    let operation = |kind: usize| {
        let both = |of: fn(&Times) -> u64| {
            [Asker::Mount, Asker::Primary].map(|from| of(counts.times(from, kind)) - of(before.times(from, kind))).iter().sum::<u64>()
        };
        let (least_us, most_us) = span.extremes(kind);
        let (calls, total_us) = (both(Times::calls), both(|times| times.sum_us));
        Operation { name: Kind::NAMES[kind].to_owned(), calls, total_us, least_us, most_us }
    };
    let written = |counts: &Counts| counts.written_bytes.iter().sum::<u64>();
    Stats {
        seconds: now.since(span.began).as_secs(),
        read: counts.read_bytes - before.read_bytes,
        written: written(counts) - written(before),
        sizes: counts.sizes_since(before),
        operations: (0..KINDS).map(operation).filter(|operation| operation.calls > 0).collect(),
    }
}
