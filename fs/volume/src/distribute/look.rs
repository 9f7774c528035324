//! What stands behind a name, and the mending of names that point to nothing.

use super::{Distribute, TRIES_MAX, unexpected};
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

/// What a name stands for.
#[derive(Clone, Debug)]
pub(super) struct Named {
    pub(super) attr: Attr,
    /// The name's own gfid, if it is a pointer.
    pub(super) pointer: Option<Gfid>,
}

impl Named {
    /// What the directory's group knows the name by.
    pub(super) fn own(&self) -> Gfid {
        self.pointer.unwrap_or(self.attr.gfid)
    }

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
        self.look_and_mend(caller, at, |pointer| self.mend(caller, at, pointer))
    }

    /// The same for a name that may be free.
    pub(super) fn look_for(&self, caller: &Caller, at: At<'_>) -> Result<Option<Named>, Errno> {
        if_any(self.look(caller, at))
    }

    pub(super) fn look_and_mend(&self, caller: &Caller, at: At<'_>, mend: impl Fn(Pointer) -> Result<(), Errno>) -> Result<Named, Errno> {
        for _ in 0..TRIES_MAX {
            let pointer = match self.entry(caller, at)? {
                Entry::Here(attr) => return Ok(Named { attr, pointer: None }),
                Entry::Elsewhere(pointer) => pointer,
            };
            match self.stands(caller, pointer, at.parent) {
                Err(Errno::ENOENT) => mend(pointer)?,
                found => return found.map(|attr| Named { attr, pointer: Some(pointer.own) }),
            }
        }
        Err(Errno::ESTALE)
    }

    /// The object that a pointer in `parent` points to; `ENOENT` when its home does not agree.
    pub(super) fn stands(&self, caller: &Caller, pointer: Pointer, parent: Gfid) -> Result<Attr, Errno> {
        self.ask_attr(caller, pointer.to, &Fop::Lookup { parent: Gfid::FAR, name: pointer.stand(parent) })
    }

    fn mend(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        if pointer.kind == FileKind::Dir { self.mend_dir(caller, at, pointer) } else { self.mend_link(caller, at, pointer) }
    }

    /// The file has gone, or its home has lost this link of it with its power, while others are left.
    pub(super) fn mend_link(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        match self.ask(caller, pointer.to, &Fop::Link { gfid: pointer.to, parent: Gfid::FAR, name: pointer.stand(at.parent) }) {
            Ok(_) => {}
            Err(Errno::ENOENT) => return self.leave_if_there(caller, at, pointer.own),
            Err(e) => return Err(e),
        }
        // Whoever has just taken the name away has looked for the link already.
        match self.entry(caller, at) {
            Ok(Entry::Elsewhere(now)) if now == pointer => {}
            Ok(_) | Err(Errno::ENOENT) => self.drop_link(caller, pointer.to, pointer.own),
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Takes a name away if it still is the one that has the gfid `own`; else `ENOENT`.
    pub(super) fn leave(&self, caller: &Caller, at: At<'_>, own: Gfid) -> Result<(), Errno> {
        self.ask(caller, at.parent, &Fop::Leave { parent: at.parent, name: at.name.clone(), gfid: own }).map(drop)
    }

    pub(super) fn leave_if_there(&self, caller: &Caller, at: At<'_>, own: Gfid) -> Result<(), Errno> {
        if_any(self.leave(caller, at, own)).map(drop)
    }
}

pub(super) fn if_any<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::ENOENT) => Ok(None),
        other => other.map(Some),
    }
}
