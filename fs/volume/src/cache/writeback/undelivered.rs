//! A deferred operation that its group did not take.

use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};

/// A deferred operation to replay.
#[derive(Debug)]
pub(crate) struct Undelivered<'a> {
    pub(crate) fop: &'a Fop,
    pub(crate) data: &'a [u8],
    pub(crate) time: TimeSpec,
    /// Of a rename: the object that moves, and the one that it replaces.
    pub(crate) renamed: &'a [Gfid],
    /// Of an append: the file's size afterwards.
    pub(crate) end: u64,
    /// It may have been executed.
    pub(crate) is_in_doubt: bool,
    /// Its group has refused it as a conflict.
    pub(crate) is_conflict: bool,
}

impl Undelivered<'_> {
    /// The object that it creates, changes or moves.
    pub(crate) fn object(&self) -> Option<Gfid> {
        match self.fop {
            Fop::Fsync { gfid, .. } | Fop::Leave { gfid, .. } => Some(*gfid),
            fop => fop.effects().object().or(fop.creates().map(|(_, new)| new)).or(self.renamed.first().copied()),
        }
    }

    /// The file and the offset of its data.
    pub(crate) fn written(&self) -> Option<(Gfid, u64)> {
        match *self.fop {
            Fop::Write { gfid, offset } => Some((gfid, offset)),
            Fop::Append { gfid } => Some((gfid, self.end.saturating_sub(self.data.len() as u64))),
            _ => None,
        }
    }

    /// The object that loses a name.
    pub(crate) fn unlinked(&self) -> Option<Gfid> {
        if let Fop::Leave { gfid, .. } = self.fop { Some(*gfid) } else { self.renamed.get(1).copied() }
    }
}
