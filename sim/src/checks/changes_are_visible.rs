//! A read through any mount returns exactly what the last completed change left, whichever mount made it.
//!
//! Reads run beside changes too, since that is how a cache becomes stale. Only their own results are not checked.

use super::require;
use std::cell::{Cell, RefCell, RefMut};
use std::fmt::{Debug, Display};
use std::ops::{Deref, DerefMut};

thread_local! {
    static CLOCK: Cell<u64> = const { Cell::new(1) };
}

/// Orders events, also those at the same simulated time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(u64);

impl Moment {
    pub fn now() -> Self {
        Self(CLOCK.replace(CLOCK.get() + 1))
    }
}

/// The model of something in a volume that any thread may change, one at a time.
#[derive(Default)]
pub struct Tracked<T> {
    value: RefCell<T>,
    changed: Cell<Moment>,
}

/// A change in progress. It is complete when this is dropped.
pub struct Change<'a, T>(RefMut<'a, T>, &'a Cell<Moment>);

impl<T: Clone + Debug + PartialEq> Tracked<T> {
    pub fn new(value: T) -> Self {
        Self { value: RefCell::new(value), changed: Cell::new(Moment::now()) }
    }

    /// `None`: another thread is changing it.
    pub fn change(&self) -> Option<Change<'_, T>> {
        Some(Change(self.value.try_borrow_mut().ok()?, &self.changed))
    }

    /// The value, if no change has been in progress since then.
    pub fn stable_since(&self, began: Moment) -> Option<T> {
        self.value.try_borrow().ok().filter(|_| self.changed.get() < began).map(|value| value.clone())
    }

    /// Checks the result of a read that `began` then.
    pub fn check(&self, what: impl Display, began: Moment, found: &T) {
        self.check_part(what, began, found, |value| value);
    }

    /// The same for a read that shows only a `part` of the value.
    pub fn check_part<P: Debug + PartialEq>(&self, what: impl Display, began: Moment, found: &P, part: impl FnOnce(T) -> P) {
        if let Some(expected) = self.stable_since(began).map(part) {
            require!(*found == expected, "{what} is {found:?} instead of {expected:?}");
        }
    }
}

impl Tracked<Vec<u8>> {
    /// As [`Tracked::check`]. It reports each run of equal bytes as its value and length.
    pub fn check_data(&self, what: impl Display, began: Moment, found: &[u8]) {
        let runs = |data: &[u8]| data.chunk_by(u8::eq).map(|run| (run[0], run.len())).collect::<Vec<_>>();
        if let Some(expected) = self.stable_since(began) {
            require!(found == expected, "{what} is {:?} instead of {:?}", runs(found), runs(&expected));
        }
    }
}

impl<T> Deref for Change<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Change<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T> Drop for Change<'_, T> {
    fn drop(&mut self) {
        self.1.set(Moment::now());
    }
}
