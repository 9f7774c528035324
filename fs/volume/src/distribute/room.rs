//! How full the groups are, as far as this mount has looked. It looks in the background, where it makes files.

use super::{Distribute, unexpected};
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Reply};
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// So long an answer is good enough.
const FRESH: Duration = Duration::from_secs(30);

/// What a group said of itself.
#[derive(Clone, Copy, Debug)]
struct Room {
    bytes: u64,
    free: u64,
    seen: Instant,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Rooms(Mutex<BTreeMap<usize, Room>>);

impl Rooms {
    fn all(&self) -> MutexGuard<'_, BTreeMap<usize, Room>> {
        self.0.lock().expect("no panic holds it")
    }

    /// All that fits into a group, if this mount has looked.
    pub(super) fn bytes(&self, group: usize) -> Option<u64> {
        self.all().get(&group).map(|room| room.bytes)
    }

    /// A group has refused something for want of room, whatever it says.
    pub(super) fn is_out(&self, group: usize) {
        let bytes = self.bytes(group).unwrap_or(1);
        self.all().insert(group, Room { bytes, free: 0, seen: driver::now() });
    }
}

impl<V: Translator> Distribute<V> {
    /// Whether new files are to lie elsewhere.
    pub(super) fn is_full(&self, group: usize) -> bool {
        let keep = u128::from(self.map.known().keep_free);
        self.rooms.all().get(&group).is_some_and(|room| u128::from(room.free) * 100 < u128::from(room.bytes) * keep || room.free == 0)
    }

    /// Looks at these groups, and at all others too if one of these is full.
    pub(super) fn look_for_room(&self, caller: &Caller, at: BTreeSet<usize>) {
        at.iter().for_each(|group| self.measure(caller, *group));
        if at.iter().any(|group| self.is_full(*group)) {
            let all = self.map.known().groups.clone();
            all.into_iter().filter(|group| !at.contains(group)).for_each(|group| self.measure(caller, group));
        }
    }

    fn measure(&self, caller: &Caller, group: usize) {
        if self.rooms.all().get(&group).is_some_and(|room| driver::since(room.seen) < FRESH) {
            return;
        }
        let asked = self.group(group).and_then(|client| client.call_as(caller, &Fop::StatFs, &[])).and_then(|(reply, _)| match reply {
            Reply::StatFs(s) => Ok((s.blocks.saturating_mul(s.frsize.into()), s.bavail.saturating_mul(s.frsize.into()))),
            other => Err(unexpected(&Fop::StatFs, &other)),
        });
        match asked {
            Ok((bytes, free)) => drop(self.rooms.all().insert(group, Room { bytes, free, seen: driver::now() })),
            Err(e @ (Errno::ENOTCONN | Errno::EREMCHG)) => tracing::debug!(group, %e, "a group does not say how full it is"),
            Err(e) => tracing::warn!(group, %e, "a group does not say how full it is"),
        }
    }
}
