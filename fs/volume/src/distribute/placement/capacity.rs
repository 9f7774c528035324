//! How full the groups are, as far as this mount has looked, and which of them do not answer.

use crate::distribute::routing::Router;
use crate::distribute::unexpected;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, StatFs};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// So long an answer is good enough to place a new object by.
pub(super) const FRESH: Duration = Duration::from_secs(12);

/// What is known of a group.
#[derive(Clone, Copy, Debug)]
struct Room {
    /// Its last answer.
    figures: Option<StatFs>,
    /// It has refused something for lack of space since.
    is_out: bool,
    is_down: bool,
    seen: Instant,
}

/// The last known free space of each group.
pub(crate) struct Capacity<V> {
    router: Arc<Router<V>>,
    rooms: Mutex<BTreeMap<usize, Room>>,
}

impl<V: Translator> Capacity<V> {
    pub(crate) fn new(router: Arc<Router<V>>) -> Self {
        Self { rooms: Mutex::default(), router }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<usize, Room>> {
        self.rooms.lock().expect("no panic holds it")
    }

    fn figures(&self, group: usize) -> Option<StatFs> {
        self.all().get(&group)?.figures
    }

    /// All that fits into a group, if this mount has looked.
    pub(crate) fn bytes(&self, group: usize) -> Option<u64> {
        self.figures(group).map(|figures| figures.blocks.saturating_mul(figures.frsize.into()))
    }

    /// What a group can still take, as far as this mount knows.
    pub(crate) fn free_bytes(&self, group: usize) -> u64 {
        let figures = self.all().get(&group).filter(|room| !room.is_out && !room.is_down).and_then(|room| room.figures);
        figures.map_or(0, |figures| figures.bavail.saturating_mul(figures.frsize.into()))
    }

    /// A group has refused something for want of room, whatever it says.
    pub(crate) fn is_out(&self, group: usize) {
        let room = Room { figures: self.figures(group), is_out: true, is_down: false, seen: driver::now() };
        self.all().insert(group, room);
    }

    /// A group has not answered.
    pub(crate) fn is_down(&self, group: usize) {
        let room = Room { figures: self.figures(group), is_out: false, is_down: true, seen: driver::now() };
        self.all().insert(group, room);
    }

    /// What is known of a group, which is asked if that is old.
    fn room(&self, caller: &Caller, group: usize) -> Result<Room, Errno> {
        let fresh = || self.all().get(&group).copied().filter(|room| driver::since(room.seen) < FRESH);
        if let Some(room) = fresh() {
            return Ok(room);
        }
        caller.waits()?;
        self.measure(caller, group).map(drop).or_else(|e| if e == Errno::EINTR { Err(e) } else { Ok(()) })?;
        fresh().ok_or(Errno::EIO)
    }

    /// Whether new files and directories are to go elsewhere.
    pub(super) fn is_full(&self, caller: &Caller, group: usize) -> Result<bool, Errno> {
        let (room, keep) = (self.room(caller, group)?, u128::from(self.router.known().keep_free));
        Ok(room.is_out || room.figures.is_some_and(|s| u128::from(s.bavail) * 100 < u128::from(s.blocks) * keep || s.bavail == 0))
    }

    /// Whether a group can take what is not to lie with its directory.
    pub(crate) fn has_room(&self, caller: &Caller, group: usize) -> Result<bool, Errno> {
        Ok(!self.room(caller, group)?.is_down && !self.is_full(caller, group)?)
    }

    /// Asks a group, without waiting for long.
    pub(crate) fn measure(&self, caller: &Caller, group: usize) -> Result<StatFs, Errno> {
        let asked = caller.within(OPTIONAL, || match self.router.group(group)?.call_as(caller, &Fop::StatFs, &[])? {
            (Reply::StatFs(figures), _) => Ok(figures),
            (other, _) => Err(unexpected(&Fop::StatFs, &other)),
        });
        match asked {
            Ok(figures) => {
                self.all().insert(group, Room { figures: Some(figures), is_out: false, is_down: false, seen: driver::now() });
            }
            Err(Errno::EINTR) => {}
            Err(e) => {
                tracing::debug!(group, %e, "cannot get the free space of a group");
                self.is_down(group);
            }
        }
        asked
    }

    /// The sum over all groups. One that is down counts as this mount last saw it, or else not at all.
    pub(crate) fn statfs(&self, caller: &Caller) -> Result<StatFs, Errno> {
        caller.waits()?;
        let sum = || {
            let (mut all, mut is_answered, groups) = (Vec::new(), false, self.router.known().groups.clone());
            for group in groups {
                match self.measure(caller, group) {
                    Ok(figures) => {
                        is_answered = true;
                        all.push(figures);
                    }
                    Err(Errno::ENOTCONN) => all.extend(self.figures(group)),
                    // It was removed.
                    Err(Errno::EREMCHG) => {}
                    Err(e) => return Err(e),
                }
            }
            all.into_iter().reduce(add_space).filter(|_| is_answered).ok_or(Errno::ENOTCONN)
        };
        // If no group answers, wait for one as any other call does.
        sum().or_else(|e| if e == Errno::ENOTCONN { self.router.ask(caller, Gfid::ROOT, &Fop::StatFs).and_then(|_| sum()) } else { Err(e) })
    }
}

/// Both together, in the units of the first.
pub(crate) fn add_space(sum: StatFs, one: StatFs) -> StatFs {
    let scaled =
        |blocks: u64| u64::try_from(u128::from(blocks) * u128::from(one.frsize) / u128::from(sum.frsize.max(1))).unwrap_or(u64::MAX);
    StatFs {
        blocks: sum.blocks.saturating_add(scaled(one.blocks)),
        bfree: sum.bfree.saturating_add(scaled(one.bfree)),
        bavail: sum.bavail.saturating_add(scaled(one.bavail)),
        files: sum.files.saturating_add(one.files),
        ffree: sum.ffree.saturating_add(one.ffree),
        namelen: sum.namelen.min(one.namelen),
        ..sum
    }
}
