//! The locks of one open file.

use super::guard;
use crate::error::{Result, ensure};
use crate::session::Session;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid, LockHow};
use brickraft_vocabulary::locks::{Held, Lock, LockTable, WHOLE_FILE};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Locked;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The kind of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Others may have shared locks too.
    Shared,
    /// Nobody else may have a lock.
    Exclusive,
}

/// A byte range, as for fcntl(2); `None`: the whole file, as for flock(2).
pub(crate) type Extent = Option<Range<u64>>;

#[derive(Debug)]
pub(super) struct Locks {
    gfid: Gfid,
    owner: u64,
    /// The hold of the range locks, and that of the file lock. `Some(0)`: one was requested, and is not known to be granted.
    holds: Mutex<[Option<u64>; 2]>,
    /// What was granted and not released, all in hold 0.
    table: Mutex<LockTable>,
}

impl Locks {
    pub(super) fn new(gfid: Gfid) -> Self {
        static OWNERS: AtomicU64 = AtomicU64::new(1);
        Self { gfid, owner: OWNERS.fetch_add(1, Ordering::Relaxed), holds: Mutex::default(), table: Mutex::default() }
    }

    /// The hold that writes rely on; 0: none. A lost hold stays until the file is closed, so that its writes keep failing.
    pub(super) fn hold(&self) -> u64 {
        guard(&self.holds).iter().flatten().copied().find(|hold| *hold != 0).unwrap_or(0)
    }

    fn describe(&self, extent: Extent, kind: LockKind) -> Result<Lock> {
        let (flock, Range { start, end }) = (extent.is_none(), extent.unwrap_or(0..u64::MAX));
        ensure(start < end && start <= WHOLE_FILE, Errno::EINVAL)?;
        let exclusive = kind == LockKind::Exclusive;
        Ok(Lock { owner: self.owner, flock, exclusive, start, end: (end - 1).min(WHOLE_FILE), pid: std::process::id() })
    }

    /// Returns false if somebody else has a conflicting lock. [`LockHow::Wait`] waits only for a moment.
    pub(super) fn acquire(&self, session: &Session, extent: Extent, kind: LockKind, how: LockHow) -> Result<bool> {
        let (lock, hold) = (self.describe(extent, kind)?, self.hold());
        ensure(hold == 0 || session.volume.keeps(hold), Errno::EIO)?;
        guard(&self.holds)[usize::from(lock.flock)].get_or_insert(0);
        match session.volume.lock_as(&session.caller(), self.gfid, lock, how) {
            Ok(Locked::In(granted)) => {
                // Earlier locks may have been lost during the request.
                ensure(hold == 0 || session.volume.keeps(hold), Errno::EIO)?;
                guard(&self.holds)[usize::from(lock.flock)] = Some(granted);
                guard(&self.table).take(self.gfid, Held { hold: 0, lock })?;
                Ok(true)
            }
            Err(Errno::EAGAIN) => Ok(false),
            other => other.and(Err(Errno::EIO)),
        }
    }

    pub(super) fn release(&self, session: &Session, caller: &Caller, extent: Extent) -> Result<()> {
        let lock = self.describe(extent, LockKind::Shared)?;
        // Held during the request, so that a lock which another thread gets meanwhile is recorded afterwards.
        let hold = &mut guard(&self.holds)[usize::from(lock.flock)];
        guard(&self.table).give_up(self.gfid, &Held { hold: 0, lock });
        if hold.is_some() && session.volume.lock_as(caller, self.gfid, lock, LockHow::GiveUp)? == Locked::None {
            hold.take_if(|hold| *hold == 0 || session.volume.keeps(*hold));
        }
        Ok(())
    }

    /// The granted locks, by their first byte.
    pub(super) fn held(&self) -> Vec<Lock> {
        let mut held: Vec<Lock> = guard(&self.table).of(0).map(|(_, lock)| lock).collect();
        held.sort_by_key(|lock| lock.start);
        held
    }

    /// Gives the locks of `before` their kind back within `extent`, and releases the gaps between them.
    pub(super) fn restore(&self, session: &Session, extent: Extent, before: &[Lock]) -> Result<()> {
        let Lock { flock, mut start, end, .. } = self.describe(extent, LockKind::Shared)?;
        let release =
            |gap: Range<u64>| if gap.is_empty() { Ok(()) } else { self.release(session, &session.caller(), (!flock).then_some(gap)) };
        let mut result = Ok(());
        for lock in before.iter().filter(|lock| lock.flock == flock) {
            let kept = lock.start.max(start)..lock.end.min(end) + 1;
            if !kept.is_empty() {
                result = result.and(release(start..kept.start));
                start = kept.end;
                let kind = if lock.exclusive { LockKind::Exclusive } else { LockKind::Shared };
                let granted = self.acquire(session, (!flock).then_some(kept), kind, LockHow::Try);
                result = result.and(granted.and_then(|granted| ensure(granted, Errno::EAGAIN)));
            }
        }
        result.and(release(start..end + 1))
    }
}
