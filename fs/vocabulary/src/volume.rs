//! The top of a translator stack as the FUSE session sees it.

use crate::caller::Alone;
use crate::errseq::WriteErrors;
use crate::fop::{Errno, Fop, Gfid, LockHow, Reply};
use crate::listing::Order;
use crate::locks::Lock;
use crate::steps::{Outcome, Step, one_by_one};
use crate::translator::{Adapter, Translator};
use crate::wire::NoAtime;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What an operation that changes a file relies on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Through {
    /// The fencing token of its handle; 0: none.
    pub fence: u64,
    /// The hold that its handle has locks in; 0: it has none.
    pub hold: u64,
}

/// What became of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locked {
    /// Its owner has locks on the file, in this hold.
    In(u64),
    /// Its owner has none on the file.
    None,
    /// Tested: this one is in its way, if any.
    BarredBy(Option<Lock>),
}

/// Something that carries out file operations: the client's view of a volume, or a stack of translators.
///
/// Calls come from several threads at once and may block. Errors are what the application shall see. The caller is that of the thread
/// ([`crate::caller::begin`]); a [`Translator`] takes it as an argument.
pub trait Volume: Send + Sync + 'static {
    /// Carries out `fop`. `payload` is the data of a write; the answer's [`Bytes`] are the data of a read.
    ///
    /// # Errors
    /// The operation's own refusal, or `ENOTCONN` when no server could be reached in time.
    fn call(&self, fop: &Fop, payload: &[u8]) -> Result<(Reply, Bytes), Errno>;

    /// As [`Self::call`], for a file handle with conditions: refused with `ESTALE` when its fence was overtaken by the time that the
    /// operation would be carried out, and with `EIO` when the locks that it counts on were lost.
    ///
    /// # Errors
    /// As `call`; `EOPNOTSUPP` where there are neither fences nor locks.
    fn call_through(&self, fop: &Fop, payload: &[u8], handle: Through) -> Result<(Reply, Bytes), Errno> {
        if handle == Through::default() { self.call(fop, payload) } else { Err(Errno::EOPNOTSUPP) }
    }

    /// Carries out several things in order, up to the first refusal, in one request where the servers know how. `payload` is the
    /// data of all writes, one behind the other. An outcome for each that was tried; there are at most
    /// [`STEPS_MAX`](crate::steps::STEPS_MAX).
    fn several(&self, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        one_by_one(steps, payload, |_, fop, data, handle| self.call_through(fop, data, handle))
    }

    /// The same for who wants to know only how it ended: the refusal, or the last step's answer.
    ///
    /// # Errors
    /// As `call`.
    fn in_order(&self, steps: &[Step], payload: &[u8]) -> Outcome {
        self.several(steps, payload).pop().unwrap_or(Err(Errno::EIO))
    }

    /// Reads from a brick straight into `into`: how many bytes. `None` where that cannot be done now: [`Fop::Read`] always can.
    fn read_direct(&self, _gfid: Gfid, _offset: u64, _into: &mut [u8]) -> Option<usize> {
        None
    }

    /// Whose cookies a listing of this directory has at present.
    fn order_of(&self, _dir: Gfid) -> Order {
        Order::default()
    }

    /// Whether [`Self::lock`] works.
    fn has_locks(&self) -> bool {
        false
    }

    /// Takes, tests or gives up a lock.
    ///
    /// # Errors
    /// `EAGAIN`: somebody else has it. `EDEADLK`, `ENOLCK`. `ENOSYS` where there are none.
    fn lock(&self, _gfid: Gfid, _lock: Lock, _how: LockHow) -> Result<Locked, Errno> {
        Err(Errno::ENOSYS)
    }

    /// False once what was locked in `hold` was lost: the servers had not heard of this client for too long.
    fn keeps(&self, _hold: u64) -> bool {
        true
    }

    /// The time in which nobody else changes anything, where this client may count on that.
    fn undisturbed(&self) -> Option<Alone> {
        None
    }

    /// The same for the names in a directory.
    fn undisturbed_in(&self, _dir: Gfid) -> Option<Alone> {
        self.undisturbed()
    }

    /// A handle of a file is closed.
    ///
    /// # Errors
    /// Why something that was put off for the file was not done. It is told once.
    fn flush(&self, _gfid: Gfid) -> Result<(), Errno> {
        Ok(())
    }

    /// Errors of changes that had been acknowledged, for callers that report them to each descriptor. `None`: there are no such errors.
    fn write_errors(&self) -> Option<&WriteErrors> {
        None
    }

    /// As [`Self::flush`], but leaves errors in [`Self::write_errors`].
    ///
    /// # Errors
    /// The servers could not be asked.
    fn prepare_close(&self, gfid: Gfid) -> Result<(), Errno> {
        self.flush(gfid)
    }

    /// Which reads leave access times as they are, from now on.
    fn set_no_atime(&self, _no_atime: NoAtime) {}

    /// syncfs(2): makes all changes of this client durable.
    ///
    /// # Errors
    /// The servers did not answer, or a change has failed since the last call.
    fn sync_fs(&self) -> Result<(), Errno> {
        Ok(())
    }

    /// Delivers and syncs the client's changes, and tells the servers that it is leaving. Deferred changes are waited for without a
    /// time limit. A mount may call it several times at its end.
    fn close(&self) {}

    /// The same volume with the caller as an argument.
    fn into_translator(self: Arc<Self>) -> Arc<dyn Translator> {
        Arc::new(Adapter(self))
    }
}
