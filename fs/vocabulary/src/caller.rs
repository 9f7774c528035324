//! Who waits for an operation, and how long its answer may be cached.
//!
//! A [`Caller`] is passed down with each operation of a [`Translator`](crate::translator::Translator). The free functions of this module
//! do the same through a thread-local, for users and implementations of [`Volume`](crate::volume::Volume).

mod implicit;

pub(crate) use implicit::with_current;
pub use implicit::{
    acts_for, alone, begin, could_keep, hurry, is_interrupted, is_killed, keeps, learns, may_wait, uninterruptible, user, waits,
};

use crate::fop::Errno;
use crate::killed;
use crate::leases::Records;
use brickraft_driver as driver;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::ops::Range;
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
/// See [`Caller::limit`].
const STALLED_LIMIT: Duration = Duration::from_millis(200);

/// The origin of one request, which may take several operations. It also collects how long their answers stay valid.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The id of the thread that waits in a system call; 0: none, so nothing interrupts the request.
    thread: u32,
    /// `None`: the user of this process.
    user: Option<User>,
    began: Option<Instant>,
    may_wait: bool,
    must_finish: bool,
    is_closing: bool,
    is_exclusive: bool,
    is_for_any_user: bool,
    /// See [`Caller::lock_scope`].
    lock_scope: Cell<Option<LockScope>>,
    replay_of: Option<usize>,
    purpose: Purpose,
    records: Option<Records>,
    /// See [`Caller::within`].
    limit: Cell<Option<Duration>>,
    validity: Cell<Validity>,
}

/// Processes that rely on each other's locks.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockScope {
    pub id: u32,
    /// How often they had lost a lock when the change began. It must not take effect after a further loss.
    pub losses: u32,
}

/// What a caller needs of an object's attributes.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Attributes,
    PathWalk,
    Reading,
    /// The start and the end of a range.
    Range(u64, u64),
    /// Only the owner, group and mode.
    Permissions,
}

#[derive(Clone, Copy, Debug)]
struct Validity {
    /// When the first of the answers so far may become stale; `None`: the caller has no cache.
    until: Option<Instant>,
    /// Only the name in an answer is valid, and not the attributes.
    is_name_only: bool,
    /// The exclusive lease that covered the last answer.
    lease: Option<Alone>,
}

impl Caller {
    /// A request that begins now, of the thread with this id (0: none). The caller can cache, so the client asks for leases.
    #[must_use]
    pub fn new(thread: u32, user: User) -> Self {
        let now = driver::now();
        let validity = Cell::new(Validity { until: Some(now + LONG), is_name_only: false, lease: None });
        Self { thread, user: Some(user), began: Some(now), validity, ..Self::process() }
    }

    /// This process itself, for background work. It may wait, is never interrupted and caches nothing.
    #[must_use]
    pub const fn process() -> Self {
        let validity = Cell::new(Validity { until: None, is_name_only: false, lease: None });
        Self {
            thread: 0,
            user: None,
            began: None,
            may_wait: true,
            must_finish: false,
            is_closing: false,
            is_exclusive: false,
            is_for_any_user: false,
            lock_scope: Cell::new(None),
            replay_of: None,
            purpose: Purpose::Attributes,
            records: None,
            limit: Cell::new(None),
            validity,
        }
    }

    /// A non-blocking caller gets [`ELSEWHERE`] where another one would wait.
    #[must_use]
    pub const fn non_blocking(self, non_blocking: bool) -> Self {
        Self { may_wait: !non_blocking, ..self }
    }

    /// A caller that closes a descriptor. Its system call is not looked up: execve(2) can close descriptors while it holds the lock that
    /// /proc/PID/syscall needs, which would be a deadlock.
    #[must_use]
    pub const fn closing(self) -> Self {
        Self { is_closing: true, ..self }
    }

    /// A caller that creates a file with `O_EXCL`, and so relies on being the only one to succeed.
    #[must_use]
    pub const fn exclusive(self, is_exclusive: bool) -> Self {
        Self { is_exclusive, ..self }
    }

    /// See [`Caller::exclusive`].
    #[must_use]
    pub const fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    /// A caller that writes back mapped pages, into which other users than its own may have stored.
    #[doc(hidden)]
    #[must_use]
    pub const fn for_any_user(self, is_for_any_user: bool) -> Self {
        Self { is_for_any_user, ..self }
    }

    /// See [`Caller::for_any_user`].
    #[doc(hidden)]
    #[must_use]
    pub const fn is_for_any_user(&self) -> bool {
        self.is_for_any_user
    }

    /// Identifies the locks on which the caller's changes rely, if there are any.
    #[doc(hidden)]
    pub const fn lock_scope(&self) -> Option<LockScope> {
        self.lock_scope.get()
    }

    #[doc(hidden)]
    pub fn set_lock_scope(&self, scope: Option<LockScope>) {
        self.lock_scope.set(scope);
    }

    /// A copy that replays changes which were deferred for this group.
    #[doc(hidden)]
    pub fn replaying(&self, group: usize) -> Self {
        Self { replay_of: Some(group), ..self.clone() }
    }

    #[doc(hidden)]
    pub const fn replay_of(&self) -> Option<usize> {
        self.replay_of
    }

    /// A caller that resolves a path, and asks again for attributes that it may not cache. It may get old times,
    /// sizes and link counts, with no validity. The mode and owner are current.
    #[must_use]
    pub const fn walking_a_path(self) -> Self {
        Self { purpose: Purpose::PathWalk, ..self }
    }

    /// Does nothing: a caller that may need exact attributes gets them.
    #[must_use]
    pub const fn perhaps_walking_a_path(self) -> Self {
        self
    }

    /// A caller that revalidates its cached pages before a read. It gets the current size. The mtime may be made up, and then has no
    /// validity: it only differs from earlier ones if data that this mount has read or written may have changed.
    #[must_use]
    pub const fn reading(self) -> Self {
        Self { purpose: Purpose::Reading, ..self }
    }

    /// See [`Caller::reading`].
    #[must_use]
    pub const fn is_reading(&self) -> bool {
        matches!(self.purpose, Purpose::Reading)
    }

    /// A caller that reads or writes only this range of a striped file. The size and times that it gets may lack other mounts' writes
    /// outside of it.
    #[must_use]
    pub const fn using_range(self, range: Range<u64>) -> Self {
        Self { purpose: Purpose::Range(range.start, range.end), ..self }
    }

    /// See [`Caller::using_range`].
    #[must_use]
    pub const fn range(&self) -> Option<Range<u64>> {
        match self.purpose {
            Purpose::Range(start, end) => Some(start..end),
            Purpose::Reading => Some(0..0),
            _ => None,
        }
    }

    /// A caller that writes these records of a striped file's head or chunk next, and asks for their leases if it has to wait anyway.
    #[doc(hidden)]
    #[must_use]
    pub const fn writing_records(self, records: Option<Records>) -> Self {
        Self { records, ..self }
    }

    #[doc(hidden)]
    pub const fn records(&self) -> Option<Records> {
        self.records
    }

    /// A caller that needs only the owner, group and mode of an object. Its `GetAttr` need not wait for deferred writes.
    #[must_use]
    pub const fn checking_permissions(self) -> Self {
        Self { purpose: Purpose::Permissions, ..self }
    }

    /// See [`Caller::checking_permissions`].
    #[must_use]
    pub const fn checks_permissions(&self) -> bool {
        matches!(self.purpose, Purpose::Permissions)
    }

    /// See [`Caller::walking_a_path`].
    #[must_use]
    pub fn is_path_walk(&self) -> bool {
        matches!(self.purpose, Purpose::PathWalk | Purpose::Permissions)
    }

    /// A copy with the rights of `user`, for example the one who opened the file. It collects its own validity.
    #[must_use]
    pub fn with_user(&self, user: User) -> Self {
        Self { user: Some(user), ..self.clone() }
    }

    /// A copy for work that no program would repeat after EINTR, such as releasing a lock. Only SIGKILL interrupts it.
    #[must_use]
    pub fn uninterruptible(&self) -> Self {
        Self { must_finish: true, ..self.clone() }
    }

    /// Runs `work`, of whose requests each fails with `ENOTCONN` after `limit`. For requests that the caller can do without.
    pub fn within<T>(&self, limit: Duration, work: impl FnOnce() -> T) -> T {
        let outer = self.limit.replace(Some(limit));
        let result = work();
        self.limit.set(outer);
        result
    }

    /// The limit of [`Caller::within`]. Servers that have `stalled` get only a short chance.
    #[must_use]
    pub fn limit(&self, stalled: impl FnOnce() -> bool) -> Option<Duration> {
        self.limit.get().map(|limit| if stalled() { limit.min(STALLED_LIMIT) } else { limit })
    }

    /// The id of the waiting thread; 0: none.
    #[must_use]
    pub const fn thread(&self) -> u32 {
        self.thread
    }

    /// The user whose rights apply.
    #[must_use]
    pub fn user(&self) -> User {
        self.user.unwrap_or_else(User::of_process)
    }

    /// Whether the request may block, on the servers or on a recall.
    #[must_use]
    pub const fn may_wait(&self) -> bool {
        self.may_wait
    }

    /// To be called before anything that blocks.
    ///
    /// # Errors
    /// [`ELSEWHERE`] for a non-blocking caller.
    pub const fn waits(&self) -> Result<(), Errno> {
        if self.may_wait { Ok(()) } else { Err(ELSEWHERE) }
    }

    /// Whether the caller would cache answers if it were allowed to.
    #[must_use]
    pub const fn can_cache(&self) -> bool {
        self.validity.get().until.is_some()
    }

    /// Records that an answer is valid for as long as `lease`; `None`: another client may change the object at any moment.
    pub fn answered_under(&self, lease: Option<Alone>) {
        let until = self.validity.get().until.map(|until| until.min(lease.map_or_else(driver::now, |lease| lease.until)));
        self.validity.set(Validity { until, lease, ..self.validity.get() });
    }

    /// Records that an answer is valid until then, without the exclusive lease.
    pub fn valid_until(&self, end: Instant) {
        self.validity.set(Validity { until: self.validity.get().until.map(|until| until.min(end)), lease: None, ..self.validity.get() });
    }

    /// The exclusive lease that covered the last answer.
    #[must_use]
    pub const fn exclusive_lease(&self) -> Option<Alone> {
        self.validity.get().lease
    }

    /// How long all answers so far may be cached, and at most `limit`.
    #[must_use]
    pub fn cache_timeout(&self, limit: Duration) -> Duration {
        if self.validity.get().is_name_only { Duration::ZERO } else { self.name_timeout(limit) }
    }

    /// Records that the attributes in an answer must not be cached. The name may be.
    pub fn expire_attributes(&self) {
        self.validity.set(Validity { is_name_only: true, ..self.validity.get() });
    }

    /// How long the name that was looked up or created may be cached, and at most `limit`.
    #[must_use]
    pub fn name_timeout(&self, limit: Duration) -> Duration {
        self.validity.get().until.map_or(Duration::ZERO, |until| until.saturating_duration_since(driver::now())).min(limit)
    }

    /// True when the waiting thread was killed. It cannot exit before it has an answer.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.thread != 0 && killed::is_killed(self.thread)
    }

    /// True when the request should end with EINTR. Programs do not expect that of a disk, so a signal with a handler counts only if the
    /// servers have `stalled`, and not if they are merely slow or failing over.
    #[must_use]
    pub fn is_interrupted(&self, stalled: bool) -> bool {
        let (thread, waited) = (self.thread, self.began.map_or(Duration::ZERO, driver::since));
        let wants_to_leave = if self.is_closing { killed::has_pending_interrupt } else { killed::wants_to_leave };
        let signalled = || killed::is_killed(thread) || (stalled && !self.must_finish && wants_to_leave(thread));
        thread != 0 && ((waited >= UMOUNT_PATIENCE && killed::is_umount(thread)) || (waited >= PATIENCE && signalled()))
    }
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
