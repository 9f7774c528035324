//! `volume profile` and `volume top`. Bricks always count: `start` only sets the beginning of the reported period.

use super::Bricks;
use super::meter::Meter;
use super::meter::counts::{Asker, Counts, KINDS, Span};
use super::meter::kind::Kind;
use crate::profile::{BrickProfile, Info, Operation, Profile, Stats, TOP_MAX, TopBy, TopFile, What};
use brickraft_brick::replica::BrickId;
use brickraft_driver::histogram::Histogram;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;

/// What this server's bricks of a volume have counted.
pub(super) async fn brick_profile(bricks: &Bricks, volume: &str, what: What) -> Profile {
    let view = bricks.cluster.view();
    let mut profiles = Vec::new();
    for record in view.bricks.values().filter(|brick| brick.node == bricks.env.node && brick.volume == volume) {
        let not_running = || BrickProfile { error: Some("the brick is not running".to_owned()), ..BrickProfile::default() };
        profiles.push(BrickProfile { name: record.to_string(), ..profile_of(bricks, record.id, what).await.unwrap_or_else(not_running) });
    }
    Profile { bricks: profiles }
}

async fn profile_of(bricks: &Bricks, id: BrickId, what: What) -> Option<BrickProfile> {
    let (brick, now) = (bricks.get(id)?, bricks.cluster.member().clock().now());
    let (mut profile, top) = brick.with_meter(|meter| (answer(meter, now, what), top(meter, now, what)))?;
    if let What::Top(by, _) = what {
        let files: Vec<Gfid> = top.iter().map(|(file, _)| *file).collect();
        let (paths, opens) = brick.run(async move |server| server.with_core(|core, _, _| (core.paths(&files), core.opens()))).await??;
        profile.top = paths.into_iter().zip(top).map(|(file, (_, top))| TopFile { file, ..top }).collect();
        profile.open = (by == TopBy::Open).then_some(opens);
    }
    Some(profile)
}

/// Applies the subcommand to the meter, and returns the requested statistics.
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
        let both = |of: fn(&Histogram) -> u64| {
            [Asker::Mount, Asker::Primary].map(|from| of(counts.times(from, kind)) - of(before.times(from, kind))).iter().sum::<u64>()
        };
        let (least_us, most_us) = span.extremes(kind);
        let (calls, total_us) = (both(Histogram::count), both(Histogram::sum_us));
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
