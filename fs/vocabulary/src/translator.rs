//! One layer of a volume's client: distribute, write-behind, the client of a replica group.

use crate::caller::{Alone, Caller, with_current};
use crate::copy::{CopyRange, copy_range};
use crate::errseq::WriteErrors;
use crate::fop::{Errno, Fop, Gfid, LockHow};
use crate::invalidation::UpperCache;
use crate::listing::Order;
use crate::locks::Lock;
use crate::pipeline::{Pipeline, Serial};
use crate::steps::{Outcome, Step, one_by_one};
use crate::volume::{Locked, Through, Volume};
use crate::wire::NoAtime;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

/// The destination and the completion of a read that was submitted with [`Translator::submit_read`].
pub trait PendingRead: Send {
    /// Where the data goes. Its length is the length of the read.
    fn buffer(&mut self) -> &mut [u8];

    /// Ends the read with the number of bytes, which is short only at the end of the file. `None`: the buffer has no valid data, and the
    /// read must be repeated as a blocking [`Fop::Read`], which also reports any error.
    ///
    /// It must not block, because its thread receives other responses too.
    fn complete(self: Box<Self>, len: Option<usize>);
}

/// Carries out file operations for a [`Caller`] that is given as an argument. Calls come from several threads at once and may block.
///
/// Every translator is also a [`Volume`], which takes the caller from the thread; [`Volume::into_translator`] goes the other way. Import
/// only one of the two traits, because the methods that need no caller have the same names in both.
pub trait Translator: Send + Sync + 'static {
    /// See [`Volume::call`].
    ///
    /// # Errors
    /// As there.
    fn call_as(&self, caller: &Caller, fop: &Fop, payload: &[u8]) -> Outcome {
        self.call_through_as(caller, fop, payload, Through::default())
    }

    /// See [`Volume::call_through`].
    ///
    /// # Errors
    /// As there.
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome;

    /// See [`Volume::several`].
    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        one_by_one(steps, payload, |_, fop, data, handle| self.call_through_as(caller, fop, data, handle))
    }

    /// An empty pipeline for deferred operations of `caller`, who may wait.
    fn pipeline(&self, caller: Caller) -> Box<dyn Pipeline + '_> {
        Box::new(Serial { translator: self, caller, requests: VecDeque::new() })
    }

    /// See [`Volume::in_order`].
    ///
    /// # Errors
    /// As there.
    fn in_order_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Outcome {
        self.compound_as(caller, steps, payload).pop().unwrap_or(Err(Errno::EIO))
    }

    /// See [`Volume::read_direct`].
    fn read_direct_as(&self, _caller: &Caller, _gfid: Gfid, _offset: u64, _into: &mut [u8]) -> Option<usize> {
        None
    }

    /// Starts a read without waiting for a server. `read` is completed exactly once: by another thread, or before this returns.
    fn submit_read(&self, _caller: &Caller, _gfid: Gfid, _offset: u64, read: Box<dyn PendingRead>) {
        read.complete(None);
    }

    /// copy_file_range(2). Returns the bytes copied, which may be fewer than asked for, and 0 at the end of the source. Holes stay holes.
    /// Like [`Fop::Write`], it leaves set-id bits to a [`Step::DropSetId`] before it.
    ///
    /// # Errors
    /// `EINVAL` if the ranges overlap, or the error of a read or write if nothing was copied.
    fn copy_range_as(&self, caller: &Caller, range: CopyRange) -> Result<u64, Errno> {
        copy_range(self, caller, range, None)
    }

    /// See [`Volume::lock`].
    ///
    /// # Errors
    /// As there.
    fn lock_as(&self, _caller: &Caller, _gfid: Gfid, _lock: Lock, _how: LockHow) -> Result<Locked, Errno> {
        Err(Errno::ENOSYS)
    }

    /// See [`Volume::flush`].
    ///
    /// # Errors
    /// As there.
    fn flush_as(&self, _caller: &Caller, _gfid: Gfid) -> Result<(), Errno> {
        Ok(())
    }

    /// See [`Volume::prepare_close`].
    ///
    /// # Errors
    /// As there.
    fn prepare_close_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.flush_as(caller, gfid)
    }

    /// [`Fop::StatFs`] within the quotas that apply to an object.
    ///
    /// # Errors
    /// As [`Translator::call_as`].
    fn stat_fs_as(&self, caller: &Caller, _gfid: Gfid) -> Outcome {
        self.call_as(caller, &Fop::StatFs, &[])
    }

    /// Whether the servers last said that the volume has [projects](crate::project) or quotas.
    fn has_projects(&self) -> bool {
        false
    }

    /// See [`Volume::order_of`].
    fn order_of(&self, _dir: Gfid) -> Order {
        Order::default()
    }

    /// See [`Volume::has_locks`].
    fn has_locks(&self) -> bool {
        false
    }

    /// See [`Volume::keeps`].
    fn keeps(&self, _hold: u64) -> bool {
        true
    }

    /// See [`Volume::undisturbed`].
    fn undisturbed(&self) -> Option<Alone> {
        None
    }

    /// See [`Volume::undisturbed_in`].
    fn undisturbed_in(&self, _dir: Gfid) -> Option<Alone> {
        self.undisturbed()
    }

    /// See [`Volume::write_errors`].
    fn write_errors(&self) -> Option<&WriteErrors> {
        None
    }

    /// See [`Volume::set_no_atime`].
    fn set_no_atime(&self, _no_atime: NoAtime) {}

    /// Registers the cache that holds this translator's answers. Only the first call counts.
    fn set_upper_cache(&self, _cache: Weak<dyn UpperCache>) {}

    /// See [`Volume::sync_fs`].
    ///
    /// # Errors
    /// As there.
    fn sync_as(&self, _caller: &Caller) -> Result<(), Errno> {
        Ok(())
    }

    /// See [`Volume::close`].
    fn close(&self) {}
}

impl<T: Translator> Volume for T {
    fn call(&self, fop: &Fop, payload: &[u8]) -> Outcome {
        with_current(|caller| self.call_as(caller, fop, payload))
    }

    fn call_through(&self, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        with_current(|caller| self.call_through_as(caller, fop, payload, handle))
    }

    fn several(&self, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        with_current(|caller| self.compound_as(caller, steps, payload))
    }

    fn in_order(&self, steps: &[Step], payload: &[u8]) -> Outcome {
        with_current(|caller| self.in_order_as(caller, steps, payload))
    }

    fn read_direct(&self, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        with_current(|caller| self.read_direct_as(caller, gfid, offset, into))
    }

    fn lock(&self, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        with_current(|caller| self.lock_as(caller, gfid, lock, how))
    }

    fn flush(&self, gfid: Gfid) -> Result<(), Errno> {
        with_current(|caller| self.flush_as(caller, gfid))
    }

    fn prepare_close(&self, gfid: Gfid) -> Result<(), Errno> {
        with_current(|caller| self.prepare_close_as(caller, gfid))
    }

    fn order_of(&self, dir: Gfid) -> Order {
        Translator::order_of(self, dir)
    }

    fn has_locks(&self) -> bool {
        Translator::has_locks(self)
    }

    fn keeps(&self, hold: u64) -> bool {
        Translator::keeps(self, hold)
    }

    fn undisturbed(&self) -> Option<Alone> {
        Translator::undisturbed(self)
    }

    fn undisturbed_in(&self, dir: Gfid) -> Option<Alone> {
        Translator::undisturbed_in(self, dir)
    }

    fn write_errors(&self) -> Option<&WriteErrors> {
        Translator::write_errors(self)
    }

    fn set_no_atime(&self, no_atime: NoAtime) {
        Translator::set_no_atime(self, no_atime);
    }

    fn sync_fs(&self) -> Result<(), Errno> {
        with_current(|caller| self.sync_as(caller))
    }

    fn close(&self) {
        Translator::close(self);
    }

    fn into_translator(self: Arc<Self>) -> Arc<dyn Translator> {
        self
    }
}

/// A volume that expects its caller in the thread.
pub(crate) struct Adapter<V: ?Sized>(pub(crate) Arc<V>);

impl<V: Volume + ?Sized> Translator for Adapter<V> {
    fn call_as(&self, caller: &Caller, fop: &Fop, payload: &[u8]) -> Outcome {
        caller.as_current(|| self.0.call(fop, payload))
    }

    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        caller.as_current(|| self.0.call_through(fop, payload, handle))
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        caller.as_current(|| self.0.several(steps, payload))
    }

    fn in_order_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Outcome {
        caller.as_current(|| self.0.in_order(steps, payload))
    }

    fn read_direct_as(&self, caller: &Caller, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        caller.as_current(|| self.0.read_direct(gfid, offset, into))
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        caller.as_current(|| self.0.lock(gfid, lock, how))
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        caller.as_current(|| self.0.flush(gfid))
    }

    fn prepare_close_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        caller.as_current(|| self.0.prepare_close(gfid))
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.0.order_of(dir)
    }

    fn has_locks(&self) -> bool {
        self.0.has_locks()
    }

    fn keeps(&self, hold: u64) -> bool {
        self.0.keeps(hold)
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.0.undisturbed()
    }

    fn undisturbed_in(&self, dir: Gfid) -> Option<Alone> {
        self.0.undisturbed_in(dir)
    }

    fn write_errors(&self) -> Option<&WriteErrors> {
        self.0.write_errors()
    }

    fn set_no_atime(&self, no_atime: NoAtime) {
        self.0.set_no_atime(no_atime);
    }

    fn sync_as(&self, caller: &Caller) -> Result<(), Errno> {
        caller.as_current(|| self.0.sync_fs())
    }

    fn close(&self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caller::{self, ELSEWHERE, User};
    use crate::fop::Reply;
    use std::time::Duration;

    const USER: User = User { uid: 7, gid: 8 };
    const LIMIT: Duration = Duration::from_secs(9);

    /// Answers with the caller's uid, which must not be cached.
    struct WhoAmI;

    impl Volume for WhoAmI {
        fn call(&self, _: &Fop, _: &[u8]) -> Outcome {
            caller::waits()?;
            caller::learns(None);
            Ok((Reply::Offset(caller::user().uid.into()), Default::default()))
        }
    }

    #[test]
    fn the_caller_and_the_validity_pass_between_both_traits() {
        let (translator, answer) = (Arc::new(WhoAmI).into_translator(), Ok((Reply::Offset(7), Default::default())));
        let explicit = Caller::new(0, USER);
        assert_eq!(explicit.cache_timeout(LIMIT), LIMIT);
        assert_eq!(translator.call_as(&explicit, &Fop::StatFs, &[]), answer);
        assert_eq!(explicit.cache_timeout(LIMIT), Duration::ZERO);
        assert_eq!(translator.call_as(&explicit.non_blocking(true), &Fop::StatFs, &[]), Err(ELSEWHERE));
        assert!(caller::may_wait() && !caller::could_keep(), "the thread's own caller is restored");

        caller::begin(0, USER);
        assert_eq!(Adapter(Arc::new(WhoAmI)).call(&Fop::StatFs, &[]), answer);
        assert_eq!(caller::keeps(LIMIT), Duration::ZERO);
    }
}
