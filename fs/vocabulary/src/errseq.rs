//! Errors of changes that had already been acknowledged to the application, reported the way Linux's `errseq_t` does it.
//!
//! Each open descriptor has a [`Cursor`]. An error is reported once to the fsync of every descriptor that was open when it was recorded. An
//! error that no fsync has reported yet also goes to descriptors that are opened later. close(2) reports errors without consuming them.

use crate::fop::{Bucket, Errno, Gfid};
use crate::journal::{Journal, Saved, Table};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Objects whose last error is remembered. Beyond that, one error stands for all objects.
const OBJECTS_MAX: usize = 100_000;

/// The key `None` stands for all objects.
const ERRORS: Table<Option<Gfid>, Error> = Table::new("error");

/// The errors of one mount.
#[derive(Debug, Default)]
pub struct WriteErrors(Mutex<State>);

/// How far a descriptor has been told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Cursor {
    /// The last error's number at the time of the open.
    opened: u64,
    /// Errors up to this number are not reported any more.
    reported: u64,
}

#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
struct Error {
    number: u64,
    errno: Errno,
    /// An fsync has reported it.
    seen: bool,
}

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// Errors up to this number were reported to a syncfs.
    synced: u64,
    by_object: HashMap<Gfid, Error>,
    /// An error that applies to every object.
    all: Option<Error>,
    journal: Journal,
}

/// A file keeps its errors when it moves to another bucket.
const fn key(gfid: Gfid) -> Gfid {
    gfid.moved_to(Bucket(0))
}

impl State {
    fn next(&mut self, errno: Errno) -> Error {
        self.last += 1;
        Error { number: self.last, errno, seen: false }
    }

    fn of(&mut self, gfid: Gfid) -> impl Iterator<Item = &mut Error> {
        self.by_object.get_mut(&key(gfid)).into_iter().chain(&mut self.all)
    }

    fn first(&self, wanted: impl Fn(&Error) -> bool) -> Result<(), Errno> {
        let errors = self.by_object.values().chain(&self.all).filter(|error| wanted(error));
        errors.min_by_key(|error| error.number).map_or(Ok(()), |error| Err(error.errno))
    }

    /// Marks the errors that `wanted` selects as seen, and returns the first.
    fn report(&mut self, gfid: Gfid, wanted: impl Fn(&Error) -> bool) -> Result<(), Errno> {
        let mut result = Ok(());
        for error in self.of(gfid).filter(|error| wanted(error)) {
            error.seen = true;
            result = result.and(Err(error.errno));
        }
        if result.is_err() {
            self.save(gfid);
        }
        result
    }

    fn save(&self, gfid: Gfid) {
        self.journal.set(ERRORS, None, || self.all);
        self.journal.set(ERRORS, Some(key(gfid)), || self.by_object.get(&key(gfid)).copied());
    }
}

impl WriteErrors {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A change of `gfid` failed or was lost. An unreported earlier errno is kept, because later failures tend to follow from it.
    pub fn record(&self, gfid: Gfid, errno: Errno) {
        let mut state = self.state();
        if state.by_object.len() >= OBJECTS_MAX {
            state.all = Some(state.next(Errno::EIO));
            std::mem::take(&mut state.by_object).into_keys().for_each(|gfid| state.save(gfid));
        }
        let errno = state.by_object.get(&key(gfid)).filter(|error| !error.seen).map_or(errno, |error| error.errno);
        let error = state.next(errno);
        state.by_object.insert(key(gfid), error);
        state.save(gfid);
    }

    /// Changes may have been lost, and it is not known of which objects.
    pub fn record_for_all(&self, errno: Errno) {
        let mut state = self.state();
        state.all = Some(state.next(errno));
        state.save(Gfid::ROOT);
    }

    /// Writes all errors to `journal`, and later ones too.
    pub fn save(&self, journal: &Journal) {
        let mut state = self.state();
        state.journal = journal.clone();
        state.by_object.keys().chain([&Gfid::ROOT]).for_each(|gfid| state.save(*gfid));
    }

    /// Takes over the errors of the mount's previous process, whose cursors stay valid.
    ///
    /// # Errors
    /// The journal cannot be decoded.
    pub fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        let mut state = self.state();
        for (object, error) in saved.rows(ERRORS)? {
            state.last = state.last.max(error.number);
            match object {
                Some(gfid) => _ = state.by_object.insert(gfid, error),
                None => state.all = Some(error),
            }
        }
        Ok(())
    }

    /// The cursor of a descriptor that is opened now.
    pub fn open(&self, gfid: Gfid) -> Cursor {
        let mut state = self.state();
        let opened = state.last;
        Cursor { opened, reported: state.of(gfid).filter(|error| !error.seen).map(|error| error.number - 1).min().unwrap_or(opened) }
    }

    /// For fsync: advances the cursor.
    ///
    /// # Errors
    /// The error that this descriptor has not been told yet.
    pub fn at_fsync(&self, gfid: Gfid, cursor: &mut Cursor) -> Result<(), Errno> {
        let mut state = self.state();
        let reported = std::mem::replace(&mut cursor.reported, state.last);
        state.report(gfid, |error| error.number > reported)
    }

    /// For close, which happens once for each duplicate of a descriptor and therefore changes nothing.
    ///
    /// # Errors
    /// An error since the open that no fsync of this descriptor has reported.
    pub fn at_close(&self, gfid: Gfid, cursor: Cursor) -> Result<(), Errno> {
        self.state().of(gfid).find(|error| error.number > cursor.opened.max(cursor.reported)).map_or(Ok(()), |error| Err(error.errno))
    }

    /// For syncfs. The objects' own fsyncs still get the errors.
    ///
    /// # Errors
    /// The first error of any object since the last call.
    pub fn at_syncfs(&self) -> Result<(), Errno> {
        let state = &mut *self.state();
        let synced = std::mem::replace(&mut state.synced, state.last);
        state.first(|error| error.number > synced)
    }

    /// For the unmount.
    ///
    /// # Errors
    /// The first error of any object that no fsync has reported.
    pub fn at_unmount(&self) -> Result<(), Errno> {
        self.state().first(|error| !error.seen)
    }

    /// For callers without a descriptor. Descriptors that are open still get the error.
    ///
    /// # Errors
    /// An error that has not been reported to anybody.
    pub fn take(&self, gfid: Gfid) -> Result<(), Errno> {
        self.state().report(gfid, |error| !error.seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([7; 16]);

    #[test]
    fn each_open_descriptor_gets_an_error_once() {
        let errors = WriteErrors::default();
        let (mut first, mut second, mut other) = (errors.open(FILE), errors.open(FILE), errors.open(Gfid::ROOT));
        errors.record(FILE, Errno::ENOSPC);
        errors.record(FILE.moved_to(Bucket(3)), Errno::ENOENT);
        assert_eq!([errors.at_close(FILE, first), errors.at_close(FILE, first)], [Err(Errno::ENOSPC); 2]);
        assert_eq!([errors.take(FILE), errors.take(FILE)], [Err(Errno::ENOSPC), Ok(())]);
        for cursor in [&mut first, &mut second] {
            assert_eq!([errors.at_fsync(FILE, cursor), errors.at_fsync(FILE, cursor)], [Err(Errno::ENOSPC), Ok(())]);
            assert_eq!(errors.at_close(FILE, *cursor), Ok(()));
        }
        assert_eq!(errors.at_fsync(Gfid::ROOT, &mut other), Ok(()));
    }

    #[test]
    fn an_unreported_error_goes_to_the_fsync_of_a_later_descriptor() {
        let errors = WriteErrors::default();
        errors.record(FILE, Errno::EIO);
        let mut later = errors.open(FILE);
        assert_eq!((errors.at_close(FILE, later), errors.at_fsync(FILE, &mut later)), (Ok(()), Err(Errno::EIO)));
        assert_eq!(errors.at_fsync(FILE, &mut errors.open(FILE)), Ok(()));
    }

    #[test]
    fn syncfs_reports_an_error_once_and_leaves_it_for_fsync_and_the_unmount() {
        let errors = WriteErrors::default();
        errors.record(FILE, Errno::ENOSPC);
        assert_eq!([errors.at_syncfs(), errors.at_syncfs(), errors.at_unmount()], [Err(Errno::ENOSPC), Ok(()), Err(Errno::ENOSPC)]);
        assert_eq!([errors.take(FILE), errors.at_unmount()], [Err(Errno::ENOSPC), Ok(())]);
    }

    #[test]
    fn no_error_is_lost_when_there_are_too_many() {
        let errors = WriteErrors::default();
        let mut cursor = errors.open(FILE);
        errors.record(FILE, Errno::ENOSPC);
        (0..=OBJECTS_MAX as u128).for_each(|n| errors.record(Gfid(n.to_be_bytes()), Errno::ENOSPC));
        assert_eq!(errors.at_fsync(FILE, &mut cursor), Err(Errno::EIO));
    }
}
