//! A volume client and its user: typed operations on gfids, without permission checks.

use crate::error::Result;
use crate::identity::Identity;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use brickraft_volume::VolumeClient;
use bytes::Bytes;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

/// What a client's clones, files and listings share.
pub(crate) struct Session {
    pub(crate) volume: VolumeClient,
    pub(crate) identity: Identity,
    /// See [`crate::Builder::timeout`].
    pub(crate) timeout: Duration,
    pub(crate) umask: u32,
    pub(crate) follows_symlinks: bool,
    /// Held while a directory changes its parent, like the kernel's rename mutex, so that two moves cannot make a cycle.
    pub(crate) directory_moves: Mutex<()>,
}

impl fmt::Debug for Session {
    /// Leaves out the caches and the session key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("volume", &self.volume.volume().volume.name).field("user", &self.identity.user).finish()
    }
}

pub(crate) fn attr_of(outcome: Outcome) -> Result<Attr> {
    match outcome?.0 {
        Reply::Attr(attr) | Reply::Written { attr, .. } => Ok(attr),
        _ => Err(Errno::EIO),
    }
}

impl Session {
    pub(crate) fn caller(&self) -> Caller {
        Caller::new(0, self.identity.user)
    }

    pub(crate) fn errors(&self) -> &WriteErrors {
        self.volume.write_errors().expect("a volume client records its errors")
    }

    pub(crate) fn call(&self, fop: &Fop) -> Outcome {
        self.volume.call_as(&self.caller(), fop, &[])
    }

    pub(crate) fn data(&self, fop: &Fop) -> Result<Bytes> {
        match self.call(fop)?.0 {
            Reply::Data(data) => Ok(data),
            _ => Err(Errno::EIO),
        }
    }

    pub(crate) fn attr(&self, gfid: Gfid) -> Result<Attr> {
        attr_of(self.call(&Fop::GetAttr { gfid }))
    }

    /// Attributes of which only the kind, mode and owner are current. They need no recall of other clients' deferred writes.
    pub(crate) fn ownership(&self, gfid: Gfid) -> Result<Attr> {
        attr_of(self.volume.call_as(&self.caller().checking_permissions(), &Fop::GetAttr { gfid }, &[]))
    }

    /// Creates an object, with the umask and with what it inherits from its directory.
    pub(crate) fn make(&self, fop: Fop, is_exclusive: bool) -> Result<Attr> {
        attr_of(self.volume.in_order_as(&self.caller().exclusive(is_exclusive), &[Step::Make { fop, umask: self.umask }], &[]))
    }

    /// The step that precedes a change of a file's content or owner.
    pub(crate) fn drop_set_id(&self, file: &Attr) -> Step {
        Step::DropSetId { gfid: file.gfid, by_root: self.identity.acts_as_member(file.gid) }
    }

    /// Makes a change, in one request with the step `before`. `payload` must fit into a request.
    pub(crate) fn change(&self, before: Option<Step>, fop: Fop, payload: &[u8], through: Through) -> Outcome {
        let Some(before) = before else { return self.volume.call_through_as(&self.caller(), &fop, payload, through) };
        self.volume.in_order_as(&self.caller(), &[before, Step::Do { fop, through, bytes: payload.len() as u32 }], payload)
    }
}
