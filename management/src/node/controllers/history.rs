//! Writes down what counters gain, step by step, whether anybody looks or not.

use crate::node::bricks::Bricks;
use crate::node::bricks::meter::counts::{Asker, Counts, KINDS};
use crate::node::bricks::meter::kind::Kind;
use crate::node::context::{clock_s, clock_us};
use crate::survey::{History, Load};
use brickraft_driver::task;
use brickraft_net::etcd::Metrics;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const STEP_US: u64 = History::STEP_S * 1_000_000;

/// The last hour of some counters. A task of this thread keeps it up.
pub struct Recorder(Rc<RefCell<History>>);

impl Recorder {
    /// What mounts ask of this server's bricks. Only primaries are asked, so that nothing counts twice in a cluster.
    pub(crate) fn of_bricks(bricks: Rc<Bricks>) -> Self {
        Self::start(move || {
            bricks.all().iter().filter_map(|brick| Some((brick.id, brick.with_meter(|meter| of_mounts(&meter.counts))?))).collect()
        })
    }

    /// What clients ask of this member of the store.
    pub fn of_store(metrics: Arc<Metrics>) -> Self {
        Self::start(move || {
            let kinds = metrics.key_calls();
            let us = kinds.map(|(_, took)| u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
            BTreeMap::from([((), Load { calls: kinds.map(|(calls, _)| calls), us, ..Load::default() })])
        })
    }

    /// Each of the `counters` may come, go, and begin anew.
    fn start<K: Ord + 'static>(counters: impl Fn() -> BTreeMap<K, Load> + 'static) -> Self {
        let history = Rc::<RefCell<History>>::default();
        let kept = Rc::downgrade(&history);
        task::spawn(async move {
            let mut before = BTreeMap::new();
            loop {
                task::sleep(Duration::from_micros(STEP_US - clock_us() % STEP_US)).await;
                let Some(history) = kept.upgrade() else { return };
                let (at, now) = (clock_s(), counters());
                for (counter, load) in &now {
                    history.borrow_mut().add(at, load.since(before.remove(counter).unwrap_or_default()));
                }
                history.borrow_mut().trim(at);
                before = now;
            }
        });
        Self(history)
    }

    /// A copy of the last hour.
    pub fn history(&self) -> History {
        self.0.borrow().clone()
    }
}

fn of_mounts(counts: &Counts) -> Load {
    let mut load = Load { bytes: [counts.read_bytes, counts.written_bytes[Asker::Mount as usize]], ..Load::default() };
    let apart = [Kind::Read as usize, Kind::Write as usize];
    for kind in 0..KINDS {
        let place = apart.iter().position(|k| *k == kind).unwrap_or(apart.len());
        let times = counts.times(Asker::Mount, kind);
        load.calls[place] += times.count();
        load.us[place] += times.sum_us();
    }
    load
}
