//! The volume behind a mount, with typed replies.

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Sends operations to the volume, and counts the changes among them.
pub(super) struct Backend {
    pub(super) volume: Arc<dyn Translator>,
    changes: AtomicU64,
}

impl Backend {
    pub(super) fn new(volume: Arc<dyn Translator>) -> Self {
        Self { volume, changes: AtomicU64::new(0) }
    }

    /// To be called after each change, before the kernel gets the reply. The kernel itself discards attributes that race with a reply.
    pub(super) fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// The number of changes that this mount has completed.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    pub(super) fn call(&self, caller: &Caller, fop: &Fop) -> Result<Reply, Errno> {
        self.volume.call_as(caller, fop, &[]).map(|(reply, _)| reply)
    }

    pub(super) fn done(&self, caller: &Caller, fop: &Fop) -> Result<(), Errno> {
        self.call(caller, fop).map(drop)
    }

    pub(super) fn call_attr(&self, caller: &Caller, fop: &Fop) -> Result<Attr, Errno> {
        attr_of(fop, self.call(caller, fop)?)
    }

    pub(super) fn call_data(&self, caller: &Caller, fop: &Fop) -> Result<Bytes, Errno> {
        match self.call(caller, fop)? {
            Reply::Data(data) => Ok(data),
            other => Err(unexpected(fop, &other)),
        }
    }

    /// Makes a change through a handle. `sheds`: it takes set-id bits away first, and whether set-group-id without group execute stays.
    ///
    /// All changes go through here or through [`Self::make`], so that open listings learn of them.
    pub(super) fn change(&self, caller: &Caller, fop: &Fop, data: &[u8], through: Through, sheds: Option<(Gfid, bool)>) -> Outcome {
        let bytes = u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?;
        let outcome = match sheds {
            None => self.volume.call_through_as(caller, fop, data, through),
            Some((gfid, by_root)) => {
                self.volume.in_order_as(caller, &[Step::DropSetId { gfid, by_root }, Step::Do { fop: fop.clone(), through, bytes }], data)
            }
        };
        self.note_change();
        outcome
    }

    /// Makes a change that needs no handle.
    pub(super) fn apply(&self, caller: &Caller, fop: &Fop, payload: &[u8]) -> Result<Reply, Errno> {
        self.change(caller, fop, payload, Through::default(), None).map(|(reply, _)| reply)
    }

    /// Makes what `fop` says, with what it inherits from its directory.
    pub(super) fn make(&self, caller: &Caller, fop: Fop, umask: u32) -> Result<Attr, Errno> {
        let making = [Step::Make { fop, umask }];
        let outcome = self.volume.in_order_as(caller, &making, &[]);
        self.note_change();
        match outcome? {
            (Reply::Attr(attr), _) => Ok(attr),
            (other, _) => Err(unexpected(&making, &other)),
        }
    }

    /// The error cursor of a descriptor that is opened now.
    pub(super) fn errors(&self, gfid: Gfid) -> Cursor {
        self.volume.write_errors().map(|errors| errors.open(gfid)).unwrap_or_default()
    }

    /// A descriptor gets an error also if another one has got it first.
    pub(super) fn after_fsync(&self, gfid: Gfid, synced: Result<(), Errno>, cursor: &mut Cursor) -> Result<(), Errno> {
        self.volume.write_errors().map_or(Ok(()), |errors| errors.at_fsync(gfid, cursor)).and(synced)
    }
}

/// The attributes in the reply to `fop`.
pub(super) fn attr_of(fop: &Fop, reply: Reply) -> Result<Attr, Errno> {
    match reply {
        Reply::Attr(attr) => Ok(attr),
        other => Err(unexpected(fop, &other)),
    }
}

pub(super) fn unexpected(fop: &impl std::fmt::Debug, reply: &Reply) -> Errno {
    tracing::error!(?fop, ?reply, "the server answered with the wrong kind of reply");
    Errno::EIO
}
