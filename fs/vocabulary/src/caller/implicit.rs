//! The caller of a [`Volume`](crate::volume::Volume) operation, which has no argument for it: one [`Caller`] for each thread.

use super::{Alone, Caller, User};
use crate::fop::Errno;
use std::cell::RefCell;
use std::time::Duration;

thread_local! {
    static CURRENT: RefCell<Caller> = const { RefCell::new(Caller::process()) };
}

/// Runs `work` with this thread's caller as its argument.
pub(crate) fn with_current<T>(work: impl FnOnce(&Caller) -> T) -> T {
    let caller = CURRENT.with_borrow(Caller::clone);
    let result = work(&caller);
    CURRENT.with_borrow(|current| current.validity.set(caller.validity.get()));
    result
}

impl Caller {
    /// Runs `work` with `self` as this thread's caller.
    pub(crate) fn as_current<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(self.clone());
        let result = work();
        self.validity.set(CURRENT.replace(before).validity.get());
        result
    }
}

/// This thread turns to a new request, see [`Caller::new`].
pub fn begin(caller: u32, user: User) {
    CURRENT.with_borrow_mut(|now| *now = Caller { may_wait: now.may_wait, must_finish: now.must_finish, ..Caller::new(caller, user) });
}

/// Makes all further requests of this thread [`Caller::non_blocking`].
pub fn hurry() {
    CURRENT.with_borrow_mut(|caller| caller.may_wait = false);
}

/// See [`Caller::may_wait`].
#[must_use]
pub fn may_wait() -> bool {
    CURRENT.with_borrow(Caller::may_wait)
}

/// See [`Caller::waits`].
///
/// # Errors
/// [`ELSEWHERE`](super::ELSEWHERE) if this thread may not wait.
pub fn waits() -> Result<(), Errno> {
    CURRENT.with_borrow(Caller::waits)
}

/// The rest of this thread's request has the rights of `user`.
pub fn acts_for(user: User) {
    CURRENT.with_borrow_mut(|caller| caller.user = Some(user));
}

/// See [`Caller::user`].
pub fn user() -> User {
    CURRENT.with_borrow(Caller::user)
}

/// See [`Caller::can_cache`].
#[must_use]
pub fn could_keep() -> bool {
    CURRENT.with_borrow(Caller::can_cache)
}

/// See [`Caller::answered_under`].
pub fn learns(alone: Option<Alone>) {
    CURRENT.with_borrow(|caller| caller.answered_under(alone));
}

/// See [`Caller::exclusive_lease`].
pub fn alone() -> Option<Alone> {
    CURRENT.with_borrow(Caller::exclusive_lease)
}

/// See [`Caller::cache_timeout`].
pub fn keeps(limit: Duration) -> Duration {
    CURRENT.with_borrow(|caller| caller.cache_timeout(limit))
}

/// See [`Caller::is_killed`].
#[must_use]
pub fn is_killed() -> bool {
    CURRENT.with_borrow(Caller::is_killed)
}

/// See [`Caller::is_interrupted`].
#[must_use]
pub fn is_interrupted(stalled: bool) -> bool {
    CURRENT.with_borrow(|caller| caller.is_interrupted(stalled))
}

/// Runs `work` as [`Caller::uninterruptible`].
pub fn uninterruptible<T>(work: impl FnOnce() -> T) -> T {
    let before = CURRENT.with_borrow_mut(|caller| std::mem::replace(&mut caller.must_finish, true));
    let result = work();
    CURRENT.with_borrow_mut(|caller| caller.must_finish = before);
    result
}
