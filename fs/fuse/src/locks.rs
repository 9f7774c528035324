//! fcntl(2) and flock(2) on a volume: the servers decide, and who waits has a thread of its own.
//!
//! The kernel tells when a process closes a file (FLUSH), which ends its fcntl locks there, and when an open file is closed for
//! the last time (RELEASE), which ends flock's and those of open file descriptions. close(2) does not wait for the RELEASE, so requests for
//! locks on the same file do ([`Locks::after_closes`]). The kernel does not say which fcntl locks belong to open file descriptions: they are
//! those whose owner no FLUSH has named.

use super::filesystem::FileLock;
use super::pause::Pause;
use super::ring::possible_cpus;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE, User};
use brickraft_vocabulary::fop::{Errno, Gfid, LockHow};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::killed;
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Locked;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Most processes of a mount that wait for a lock; beyond, ENOLCK.
const WAITERS_MAX: usize = 512;
/// The same by the way that requests come. By rings each has an entry of its processor's queue meanwhile, and all may be of one processor. Entries take
/// up addresses, a MiB each, though hardly any memory.
pub(super) fn waiters_max(by_ring: bool) -> usize {
    if by_ring { (2048 / possible_cpus()).clamp(32, 256) } else { WAITERS_MAX }
}

/// Interrupted requests that are remembered. An INTERRUPT may overtake its request, and may name one of any kind.
const INTERRUPTS_MAX: usize = 8 * WAITERS_MAX;

/// Linux's `struct flock.l_type`.
pub(super) const F_RDLCK: i32 = 0;
pub(super) const F_WRLCK: i32 = 1;
pub(super) const F_UNLCK: i32 = 2;
/// How long after a FLUSH its RELEASE is waited for. There is none if the file is still open elsewhere.
const RELEASE_WAIT: Duration = Duration::from_millis(250);

/// By handle: each owner's file, number, kind and hold, and whether it has ended.
const OWNERS: Table<u64, Vec<(Gfid, u64, bool, u64, bool)>> = Table::new("owner");

/// What the kernel wants locked, and for whom.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) gfid: Gfid,
    /// The open file through which it asks.
    pub(super) handle: u64,
    pub(super) owner: u64,
    pub(super) start: u64,
    pub(super) end: u64,
    /// `l_type`.
    pub(super) kind: i32,
    /// The process.
    pub(super) pid: u32,
    /// The thread that waits for the answer.
    pub(super) thread: u32,
    /// Whether it asks by flock(2).
    pub(super) flock: bool,
    /// The request's id.
    pub(super) unique: u64,
}

impl Wanted {
    fn lock(&self) -> Result<Lock, Errno> {
        if !matches!(self.kind, F_RDLCK | F_WRLCK | F_UNLCK) {
            return Err(Errno::EINVAL);
        }
        Ok(Lock { owner: self.owner, flock: self.flock, exclusive: self.kind == F_WRLCK, start: self.start, end: self.end, pid: self.pid })
    }
}

/// An owner that has locked something through a handle, or has tried to.
#[derive(Clone, Copy, Debug)]
struct Owner {
    gfid: Gfid,
    owner: u64,
    flock: bool,
    /// In which hold it has locks; 0: in none.
    hold: u64,
    state: OwnerState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerState {
    Active,
    /// Another owner closed the handle at that time, so its RELEASE may be on the way.
    MayEnd(Instant),
    /// The RELEASE is giving up its locks.
    Ending,
    /// Its own FLUSH has given them up.
    Ended,
}

/// The locks of a mount's open files.
pub(super) struct Locks {
    volume: Arc<dyn Translator>,
    handles: Mutex<HashMap<u64, Vec<Owner>>>,
    waiting: AtomicUsize,
    waiters_max: usize,
    /// A RELEASE has given up its locks.
    released: Condvar,
    interrupted: Mutex<VecDeque<u64>>,
    pause: Arc<Pause>,
    journal: Journal,
}

impl Locks {
    pub(super) fn new(volume: Arc<dyn Translator>, waiters_max: usize) -> Self {
        let (handles, waiting, released, pause, journal) = Default::default();
        Self { volume, handles, waiting, waiters_max, released, interrupted: Mutex::default(), pause, journal }
    }

    /// Makes it journal its owners, and park its waiters during a pause.
    pub(super) fn resumable(self, journal: &Journal, pause: &Arc<Pause>) -> Self {
        Self { journal: journal.clone(), pause: Arc::clone(pause), ..self }
    }

    /// An owner that is still giving up its locks is saved as active: after a crash its FLUSH comes again.
    fn save_one(&self, handle: u64, owners: &[Owner]) {
        let row = |o: &Owner| (o.gfid, o.owner, o.flock, o.hold, o.state == OwnerState::Ended && o.hold == 0);
        self.journal.set(OWNERS, handle, || Some(owners.iter().map(row).collect()));
    }

    pub(super) fn save(&self) {
        self.handles().iter().for_each(|(handle, owners)| self.save_one(*handle, owners));
    }

    pub(super) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        // The RELEASE of any handle may be on its way.
        let state = |has_ended| if has_ended { OwnerState::Ended } else { OwnerState::MayEnd(Instant::now()) };
        let owner = |(gfid, owner, flock, hold, has_ended)| Owner { gfid, owner, flock, hold, state: state(has_ended) };
        *self.handles() = saved.rows(OWNERS)?.into_iter().map(|(handle, rows)| (handle, rows.into_iter().map(owner).collect())).collect();
        Ok(())
    }

    fn handles(&self) -> MutexGuard<'_, HashMap<u64, Vec<Owner>>> {
        self.handles.lock().expect("no panic holds it")
    }

    /// The hold that what is written through `handle` counts on.
    pub(super) fn hold_of(&self, handle: u64) -> u64 {
        self.handles().get(&handle).and_then(|owners| owners.iter().map(|o| o.hold).find(|&hold| hold != 0)).unwrap_or(0)
    }

    /// `EIO` if `handle` has lost a lock. What it reads next may not fit what it has read before.
    pub(super) fn check_kept(&self, handle: u64) -> Result<(), Errno> {
        let hold = self.hold_of(handle);
        if hold == 0 || self.volume.keeps(hold) { Ok(()) } else { Err(Errno::EIO) }
    }

    /// How long to wait for the next RELEASE that may end locks of the same file. `owner`: only that one's count.
    fn next_close(handles: &HashMap<u64, Vec<Owner>>, wanted: &Wanted, owner: Option<u64>, asked: Instant) -> Option<Duration> {
        let others = handles.iter().filter(|(handle, _)| **handle != wanted.handle).flat_map(|(_, owners)| owners);
        let holders = others.filter(|o| o.gfid == wanted.gfid && o.hold != 0 && owner.is_none_or(|owner| owner == o.owner));
        let wait = |o: &Owner| match o.state {
            OwnerState::MayEnd(since) => RELEASE_WAIT.checked_sub(since.min(asked).elapsed()),
            OwnerState::Ending => Some(RELEASE_WAIT),
            OwnerState::Active | OwnerState::Ended => None,
        };
        holders.filter_map(wait).min()
    }

    fn await_closes(&self, caller: &Caller, wanted: &Wanted, owner: Option<u64>, asked: Instant) -> Result<(), Errno> {
        let mut handles = self.handles();
        while let Some(wait) = Self::next_close(&handles, wanted, owner, asked) {
            caller.waits()?;
            if caller.is_killed() {
                return Err(Errno::EINTR);
            }
            handles = self.released.wait_timeout(handles, wait).expect("no panic holds it").0;
        }
        Ok(())
    }

    /// Runs `attempt` as if the locks of handles that were just closed were gone. It is repeated if one of them may have barred it.
    fn after_closes<T>(
        &self,
        caller: &Caller,
        wanted: &Wanted,
        attempt: impl Fn() -> Result<T, Errno>,
        is_barred: impl Fn(&Result<T, Errno>) -> bool,
    ) -> Result<T, Errno> {
        let asked = Instant::now();
        // The owner of an open file's locks is its address, which the kernel may have reused already.
        self.await_closes(caller, wanted, Some(wanted.owner), asked)?;
        let is_closing = Self::next_close(&self.handles(), wanted, None, asked).is_some();
        let outcome = attempt();
        if is_closing && is_barred(&outcome) { self.await_closes(caller, wanted, None, asked).and_then(|()| attempt()) } else { outcome }
    }

    /// F_GETLK.
    pub(super) fn test(&self, caller: &Caller, wanted: &Wanted) -> Result<Option<FileLock>, Errno> {
        let lock = wanted.lock()?;
        let test = || self.volume.lock_as(caller, wanted.gfid, Lock { flock: false, ..lock }, LockHow::Test);
        Ok(match self.after_closes(caller, wanted, test, |found| matches!(found, Ok(Locked::BarredBy(Some(_)))))? {
            Locked::BarredBy(Some(l)) => {
                Some(FileLock { start: l.start, end: l.end, kind: if l.exclusive { F_WRLCK } else { F_RDLCK }, pid: l.pid })
            }
            _ => None,
        })
    }

    /// F_SETLK, F_SETLKW (`waits`) and flock(2). `answer` may be called by another thread, later.
    pub(super) fn set(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: Wanted,
        waits: bool,
        answer: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let lock = match wanted.lock() {
            Ok(lock) => lock,
            Err(e) => return answer(Err(e)),
        };
        if wanted.kind == F_UNLCK {
            return answer(self.give_up(caller, wanted.gfid, lock));
        }
        let outcome = self.after_closes(
            caller,
            &wanted,
            || self.take(caller, &wanted, lock, LockHow::Try),
            |taken| !waits && *taken == Err(Errno::EAGAIN),
        );
        if outcome != Err(Errno::EAGAIN) || !waits {
            return answer(outcome);
        }
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= self.waiters_max {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return answer(Err(Errno::ENOLCK));
        }
        let (locks, user) = (Arc::clone(self), caller.user());
        let wait = move || {
            answer(locks.wait(&wanted, lock, user));
            locks.waiting.fetch_sub(1, Ordering::AcqRel);
        };
        if let Err(e) = brickraft_vocabulary::roam::spawn("lock", wait) {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            tracing::warn!(%e, "cannot start a thread to wait for a lock");
        }
    }

    /// Ends the wait of the request `unique`, if it waits for a lock.
    pub(super) fn interrupt(&self, unique: u64) {
        let mut interrupted = self.interrupted.lock().expect("no panic holds it");
        if interrupted.len() == INTERRUPTS_MAX {
            interrupted.pop_front();
        }
        interrupted.push_back(unique);
    }

    /// Only INTERRUPT covers callers in other pid namespaces. Only /proc covers a connection on which an earlier release has declined
    /// INTERRUPT.
    fn is_interrupted(&self, wanted: &Wanted) -> bool {
        killed::is_interrupted(wanted.thread) || self.interrupted.lock().expect("no panic holds it").contains(&wanted.unique)
    }

    fn wait(&self, wanted: &Wanted, lock: Lock, user: User) -> Result<(), Errno> {
        let caller = &Caller::new(wanted.thread, user);
        loop {
            match self.take(caller, wanted, lock, LockHow::Wait) {
                Err(Errno::EAGAIN) if self.is_interrupted(wanted) => return Err(Errno::EINTR),
                Err(Errno::EAGAIN) if self.pause.is_on() => return Err(ELSEWHERE),
                Err(Errno::EAGAIN) => {}
                outcome => return outcome,
            }
        }
    }

    fn take(&self, caller: &Caller, wanted: &Wanted, lock: Lock, how: LockHow) -> Result<(), Errno> {
        // Noted first: if it is killed while it asks, its end must still give up what it got.
        self.note(wanted, lock, None)?;
        match self.volume.lock_as(caller, wanted.gfid, lock, how)? {
            Locked::In(hold) => self.note(wanted, lock, Some(hold)),
            _ => Err(Errno::EIO),
        }
    }

    /// Notes that an owner asks through a handle, or has a lock. `EIO` where it has lost one that it counted on.
    fn note(&self, wanted: &Wanted, lock: Lock, hold: Option<u64>) -> Result<(), Errno> {
        let mut handles = self.handles();
        let owners = handles.entry(wanted.handle).or_default();
        if owners.iter().any(|o| o.hold != 0 && !self.volume.keeps(o.hold)) {
            return Err(Errno::EIO);
        }
        let known = owners.iter().position(|o| (o.owner, o.flock) == (lock.owner, lock.flock)).unwrap_or_else(|| {
            owners.push(Owner { gfid: wanted.gfid, owner: lock.owner, flock: lock.flock, hold: 0, state: OwnerState::Active });
            owners.len() - 1
        });
        (owners[known].hold, owners[known].state) = (hold.unwrap_or(owners[known].hold), OwnerState::Active);
        self.save_one(wanted.handle, owners);
        Ok(())
    }

    /// Gives up a range. An owner without a lock counts on none, unless it has lost one: that stays known until the file is closed.
    fn give_up(&self, caller: &Caller, gfid: Gfid, lock: Lock) -> Result<(), Errno> {
        if self.volume.lock_as(&caller.uninterruptible(), gfid, lock, LockHow::GiveUp)? == Locked::None {
            let mut handles = self.handles();
            let of = |o: &&mut Owner| (o.gfid, o.owner, o.flock) == (gfid, lock.owner, lock.flock);
            for (handle, owners) in handles.iter_mut() {
                let Some(o) = owners.iter_mut().find(of) else { continue };
                if self.volume.keeps(o.hold) {
                    o.hold = 0;
                }
                self.save_one(*handle, owners);
            }
        }
        Ok(())
    }

    /// A process has closed a file: its fcntl locks there are gone, whichever handle it got them through.
    ///
    /// # Errors
    /// `ELSEWHERE` for a non-blocking caller.
    pub(super) fn flush(&self, caller: &Caller, gfid: Gfid, handle: u64, owner: u64) -> Result<(), Errno> {
        let (mut handles, mut asked) = (self.handles(), false);
        for (of, o) in handles.iter_mut().flat_map(|(of, owners)| owners.iter_mut().map(move |o| (*of, o))) {
            match o.state {
                OwnerState::Ended | OwnerState::Ending => {}
                _ if (o.gfid, o.owner, o.flock) == (gfid, owner, false) => {
                    caller.waits()?;
                    (o.state, asked) = (OwnerState::Ended, true);
                }
                _ if of == handle => o.state = OwnerState::MayEnd(Instant::now()),
                _ => {}
            }
        }
        drop(handles);
        if asked {
            self.end(caller, gfid, owner, false);
        }
        Ok(())
    }

    /// An open file was closed for the last time.
    ///
    /// # Errors
    /// `ELSEWHERE` for a non-blocking caller.
    pub(super) fn release(&self, caller: &Caller, handle: u64) -> Result<(), Errno> {
        let mut handles = self.handles();
        let Some(owners) = handles.get_mut(&handle) else { return Ok(()) };
        caller.waits()?;
        owners.retain(|o| o.state != OwnerState::Ended);
        owners.iter_mut().for_each(|o| o.state = OwnerState::Ending);
        let owners = owners.clone();
        drop(handles);
        for o in owners {
            self.end(caller, o.gfid, o.owner, o.flock);
        }
        self.handles().remove(&handle);
        self.journal.set(OWNERS, handle, || None);
        self.released.notify_all();
        Ok(())
    }

    fn end(&self, caller: &Caller, gfid: Gfid, owner: u64, flock: bool) {
        let whole = Lock { owner, flock, exclusive: false, start: 0, end: WHOLE_FILE, pid: 0 };
        if let Err(e) = self.give_up(caller, gfid, whole) {
            tracing::warn!(%gfid, %e, "cannot release the locks of a closed file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::{Fop, Reply};
    use brickraft_vocabulary::volume::Volume;
    use bytes::Bytes;
    use std::sync::atomic::AtomicU64;

    /// Gives every lock, in the hold of the moment.
    struct Generous(AtomicU64);

    impl Volume for Generous {
        fn call(&self, _: &Fop, _: &[u8]) -> Result<(Reply, Bytes), Errno> {
            Err(Errno::ENOSYS)
        }

        fn lock(&self, _: Gfid, _: Lock, how: LockHow) -> Result<Locked, Errno> {
            Ok(if how == LockHow::GiveUp { Locked::None } else { Locked::In(self.0.load(Ordering::Relaxed)) })
        }

        fn keeps(&self, hold: u64) -> bool {
            self.0.load(Ordering::Relaxed) == hold
        }
    }

    #[test]
    fn who_lost_a_lock_gets_no_other_through_the_same_open_file() {
        let volume = Arc::new(Generous(AtomicU64::new(5)));
        let locks = Locks::new(volume.clone().into_translator(), WAITERS_MAX);
        let (gfid, caller) = (Gfid([3; 16]), &Caller::process());
        let wanted =
            |handle| Wanted { gfid, handle, owner: 9, start: 0, end: 9, kind: F_WRLCK, pid: 0, thread: 0, flock: false, unique: 0 };
        let lock = wanted(1).lock().expect("a lock");
        assert_eq!((locks.take(caller, &wanted(1), lock, LockHow::Try), locks.hold_of(1), locks.hold_of(2)), (Ok(()), 5, 0));
        locks.give_up(caller, gfid, lock).expect("given up");
        assert_eq!(locks.hold_of(1), 0, "it counts on nothing");
        locks.take(caller, &wanted(1), lock, LockHow::Try).expect("taken");
        volume.0.store(6, Ordering::Relaxed);
        locks.give_up(caller, gfid, lock).expect("given up");
        assert_eq!(locks.hold_of(1), 5, "what it still has to write counts on the lock that it had");
        assert_eq!(locks.take(caller, &wanted(1), lock, LockHow::Try), Err(Errno::EIO));
        locks.take(caller, &wanted(2), lock, LockHow::Try).expect("opened anew");
        locks.release(caller, 1).expect("it may wait");
        assert_eq!((locks.hold_of(1), locks.hold_of(2)), (0, 0));
    }

    /// Locks of this mount that are released, by owner.
    #[derive(Default)]
    struct Released(Mutex<Vec<u64>>);

    impl Volume for Released {
        fn call(&self, _: &Fop, _: &[u8]) -> Result<(Reply, Bytes), Errno> {
            Err(Errno::ENOSYS)
        }

        fn lock(&self, _: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
            self.0.lock().expect("no panic").extend((how == LockHow::GiveUp).then_some(lock.owner));
            Ok(if how == LockHow::GiveUp { Locked::None } else { Locked::In(1) })
        }
    }

    #[test]
    fn a_late_release_leaves_the_locks_that_a_process_took_after_its_close() {
        let (volume, gfid, caller) = (Arc::new(Released::default()), Gfid([3; 16]), &Caller::process());
        let locks = Arc::new(Locks::new(volume.clone().into_translator(), WAITERS_MAX));
        let wanted =
            |handle| Wanted { gfid, handle, owner: 9, start: 0, end: 9, kind: F_WRLCK, pid: 0, thread: 0, flock: false, unique: 0 };
        locks.set(caller, wanted(1), false, |outcome| outcome.expect("locked"));
        locks.flush(caller, gfid, 1, 9).expect("closed");
        locks.set(caller, wanted(2), false, |outcome| outcome.expect("locked"));
        locks.release(caller, 1).expect("released");
        assert_eq!(*volume.0.lock().expect("no panic"), [9]);
    }
}
