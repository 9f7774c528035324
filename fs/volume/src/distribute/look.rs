//! What stands behind a name.

use super::requests::if_any;
use super::{CHANGED, Distribute, unexpected};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct At<'a> {
    pub(super) parent: Gfid,
    pub(super) name: &'a Bytes,
}

impl At<'_> {
    pub(super) fn rename(self, to: At<'_>, flags: u32) -> Fop {
        Fop::Rename { parent: self.parent, name: self.name.clone(), new_parent: to.parent, new_name: to.name.clone(), flags }
    }

    /// Removes the name if it still is that of `gfid`.
    pub(super) fn leave(self, gfid: Gfid) -> Fop {
        Fop::Leave { parent: self.parent, name: self.name.clone(), gfid }
    }
}

/// What a name stands for.
#[derive(Clone, Debug)]
pub(super) struct Named {
    pub(super) attr: Attr,
    /// The name's own gfid, if it is a pointer.
    pub(super) pointer: Option<Gfid>,
}

impl Named {
    pub(super) fn is_dir(&self) -> bool {
        self.attr.kind == FileKind::Dir
    }
}

/// What a pointer says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pointer {
    pub(super) own: Gfid,
    pub(super) to: Gfid,
    pub(super) kind: FileKind,
}

impl Pointer {
    /// What names an object in `dir`: a pointer with the gfid `own`. A file of the same bucket stands for itself, as mounts' caches expect.
    pub(super) fn in_dir(dir: Gfid, own: Gfid, to: Gfid, kind: FileKind) -> Self {
        Self { own: if kind != FileKind::Dir && to.bucket() == dir.bucket() { to } else { own }, to, kind }
    }

    /// The second half of the object's name in `FAR` for this pointer in `dir`, if it needs one.
    pub(super) fn link_by(&self, dir: Gfid) -> Option<Gfid> {
        (self.own != self.to).then_some(if self.kind == FileKind::Dir { dir } else { self.own })
    }

    pub(super) fn create(&self, at: At<'_>) -> Fop {
        if self.own == self.to {
            return Fop::Link { gfid: self.to, parent: at.parent, name: at.name.clone() };
        }
        Fop::Point { parent: at.parent, name: at.name.clone(), gfid: self.own, to: self.to, kind: self.kind }
    }

    /// The name under which the object stands in [`Gfid::FAR`] at its home, for a pointer in `parent`.
    pub(super) fn stand(&self, parent: Gfid) -> Bytes {
        far_name(self.to, if self.kind == FileKind::Dir { parent } else { self.own })
    }
}

/// What a directory's group says of a name.
pub(super) enum Entry {
    Here(Attr),
    Elsewhere(Pointer),
}

impl<V: Translator> Distribute<V> {
    pub(super) fn entry(&self, caller: &Caller, at: At<'_>) -> Result<Entry, Errno> {
        let fop = Fop::Lookup { parent: at.parent, name: at.name.clone() };
        match self.ask(caller, at.parent, &fop)? {
            Reply::Attr(attr) => Ok(Entry::Here(attr)),
            Reply::Pointer { pointer, to, kind } => Ok(Entry::Elsewhere(Pointer { own: pointer, to, kind })),
            other => Err(unexpected(&fop, &other)),
        }
    }

    /// The object behind a name. A name that points to nothing is taken away first.
    pub(super) fn look(&self, caller: &Caller, at: At<'_>) -> Result<Named, Errno> {
        self.retry(caller, || {
            let pointer = match self.entry(caller, at)? {
                Entry::Here(attr) => return Ok(Named { attr, pointer: None }),
                Entry::Elsewhere(pointer) => pointer,
            };
            match self.stands(caller, pointer, at.parent) {
                Err(Errno::ENOENT) => self.mend(caller, at, pointer).and(Err(CHANGED)),
                found => found.map(|attr| Named { attr, pointer: Some(pointer.own) }),
            }
        })
    }

    /// The same for a name that may be free.
    pub(super) fn look_for(&self, caller: &Caller, at: At<'_>) -> Result<Option<Named>, Errno> {
        if_any(self.look(caller, at))
    }

    /// The object that a pointer in `parent` points to; `ENOENT` when its home does not agree.
    pub(super) fn stands(&self, caller: &Caller, pointer: Pointer, parent: Gfid) -> Result<Attr, Errno> {
        self.ask_attr(caller, pointer.to, &Fop::Lookup { parent: Gfid::FAR, name: pointer.stand(parent) })
    }
}
