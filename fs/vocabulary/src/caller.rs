//! What a thread that serves the kernel and the volume below it tell each other beside the operation: who waits for the
//! answer, and until when the answer holds.

use crate::fop::Errno;
use crate::killed;
use brickraft_driver as driver;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Longer than any time-out of the kernel's caches.
const LONG: Duration = Duration::from_secs(1 << 18);

/// A time in which nobody else changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alone {
    /// Its beginning; the same for as long as it goes on.
    pub since: Instant,
    /// It may go on, but that is not certain yet.
    pub until: Instant,
}

/// Who asks for something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct User {
    pub uid: u32,
    pub gid: u32,
}

impl User {
    /// The effective user of this process; root under a driver.
    #[must_use]
    pub fn of_process() -> Self {
        if driver::thread::is_simulated() {
            return Self::default();
        }
        Self { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }
}

/// What is answered by who would have to wait in a thread that may not: another thread tries again. No error of the kernel's.
pub const ELSEWHERE: Errno = Errno(i32::MAX);

/// How long a request has waited before umount(8)'s is given up, and before any other is.
const UMOUNT_PATIENCE: Duration = Duration::from_millis(150);
const PATIENCE: Duration = Duration::from_millis(600);

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
    static MUST_FINISH: Cell<bool> = const { Cell::new(false) };
    static HURRIES: Cell<bool> = const { Cell::new(false) };
    static USER: Cell<Option<User>> = const { Cell::new(None) };
    static CALLER: Cell<u32> = const { Cell::new(0) };
    static HOLDS: Cell<Option<Instant>> = const { Cell::new(None) };
    static ALONE: Cell<Option<Alone>> = const { Cell::new(None) };
}

/// This thread turns to a request of the thread `caller` (0: nobody's), which has the rights of `user`.
pub fn begin(caller: u32, user: User) {
    CALLER.set(caller);
    USER.set(Some(user));
    let now = driver::now();
    BEGAN.set(Some(now));
    HOLDS.set(Some(now + LONG));
    ALONE.set(None);
}

/// From now on this thread waits for nobody, see [`ELSEWHERE`].
pub fn hurry() {
    HURRIES.set(true);
}

/// Whether a request may wait in this thread, for the servers or for others to give something back.
#[must_use]
pub fn may_wait() -> bool {
    !HURRIES.get()
}

/// [`ELSEWHERE`], where this thread may not wait.
///
/// # Errors
/// That.
pub fn waits() -> Result<(), Errno> {
    if may_wait() { Ok(()) } else { Err(ELSEWHERE) }
}

/// What this thread does next it does for `user`: who opened a file, say, whoever reads it.
pub fn acts_for(user: User) {
    USER.set(Some(user));
}

/// For whom this thread asks: itself, unless it serves the kernel.
pub fn user() -> User {
    USER.get().unwrap_or_else(User::of_process)
}

/// True when this thread serves the kernel, which could keep what it is told.
#[must_use]
pub fn could_keep() -> bool {
    HOLDS.get().is_some()
}

/// What this thread learns now holds as long as `alone`; `None`: somebody else may change it at any moment.
pub fn learns(alone: Option<Alone>) {
    let until = alone.map_or_else(driver::now, |alone| alone.until);
    HOLDS.set(HOLDS.get().map(|other| other.min(until)));
    ALONE.set(alone);
}

/// What was told of the last operation.
pub fn alone() -> Option<Alone> {
    ALONE.get()
}

/// How long the kernel may keep what was learnt since [`begin`], and at most `limit`.
pub fn keeps(limit: Duration) -> Duration {
    HOLDS.get().map_or(Duration::ZERO, |until| until.saturating_duration_since(driver::now())).min(limit)
}

/// True when whoever waits for this thread's request was killed: it cannot end before it has an answer, whatever it is.
#[must_use]
pub fn is_killed() -> bool {
    let caller = CALLER.get();
    caller != 0 && killed::is_killed(caller)
}

/// True when this thread's request should end with EINTR instead of waiting on. Programs do not expect that of a disk, so a signal with a
/// handler counts only if the servers have `stalled`, and not if they are merely slow or failing over.
#[must_use]
pub fn is_interrupted(stalled: bool) -> bool {
    let (caller, waited) = (CALLER.get(), BEGAN.get().map_or(Duration::ZERO, driver::since));
    let signalled = || killed::is_killed(caller) || (stalled && !MUST_FINISH.get() && killed::wants_to_leave(caller));
    caller != 0 && ((waited >= UMOUNT_PATIENCE && killed::is_umount(caller)) || (waited >= PATIENCE && signalled()))
}

/// Runs work that no program would repeat after EINTR, such as releasing a lock. Only SIGKILL interrupts it.
pub fn uninterruptible<T>(work: impl FnOnce() -> T) -> T {
    let before = MUST_FINISH.replace(true);
    let result = work();
    MUST_FINISH.set(before);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_holds_as_long_as_its_shortest_part() {
        let limit = Duration::from_secs(1);
        begin(0, User::default());
        assert_eq!(keeps(limit), limit);
        let now = Instant::now();
        learns(Some(Alone { since: now, until: now + Duration::from_millis(500) }));
        learns(Some(Alone { since: now, until: now + Duration::from_secs(9) }));
        assert!(keeps(limit) <= Duration::from_millis(500));
        learns(None);
        assert_eq!(keeps(limit), Duration::ZERO);
        begin(0, User::default());
        assert_eq!(keeps(limit), limit);
    }
}
