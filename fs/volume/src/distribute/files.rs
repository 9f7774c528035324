//! Names of files in directories of other buckets: link, unlink and rename.

use super::look::{At, Entry, Named, Pointer};
use super::{Distribute, TRIES_MAX};
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{
    Attr, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, RENAME_KEEP_PARENT, RENAME_NOREPLACE, RENAME_OVER_POINTER, Reply,
};
use brickraft_vocabulary::pointer::{far_name, passing_name};
use brickraft_vocabulary::translator::Translator;

/// Within this layer: a name has changed since it was looked at, so begin anew.
pub(super) const CHANGED: Errno = Errno::EREMOTE;

/// Whether a file's name in `dir` is no pointer: both go with one bucket.
fn is_plain_in(file: Gfid, dir: Gfid) -> bool {
    file.bucket() == dir.bucket()
}

/// A gfid for a pointer in `parent`.
pub(super) fn new_pointer(parent: Gfid) -> Gfid {
    Gfid::in_bucket(parent.bucket(), driver::random())
}

pub(super) fn rename(from: At<'_>, to: At<'_>, flags: u32) -> Fop {
    Fop::Rename { parent: from.parent, name: from.name.clone(), new_parent: to.parent, new_name: to.name.clone(), flags }
}

impl<V: Translator> Distribute<V> {
    pub(super) fn unlink(&self, caller: &Caller, at: At<'_>) -> Result<(), Errno> {
        for _ in 0..TRIES_MAX {
            match self.ask(caller, at.parent, &Fop::Unlink { parent: at.parent, name: at.name.clone() }) {
                Err(Errno::EREMOTE) => {}
                other => return other.map(drop),
            }
            let Entry::Elsewhere(pointer) = self.entry(caller, at)? else { continue };
            if pointer.kind == FileKind::Dir {
                return Err(Errno::EISDIR);
            }
            match self.leave(caller, at, pointer.own) {
                Err(Errno::ENOENT) => {}
                other => return other.map(|()| self.drop_link(caller, pointer.to, pointer.own)),
            }
        }
        Err(Errno::ESTALE)
    }

    /// Takes away a file's link for a pointer that is gone.
    pub(super) fn drop_link(&self, caller: &Caller, file: Gfid, pointer: Gfid) {
        match self.ask(caller, file, &Fop::Unlink { parent: Gfid::FAR, name: far_name(file, pointer) }) {
            Ok(_) | Err(Errno::ENOENT) => {}
            Err(e) => tracing::warn!(%file, %e, "a file that has lost a name keeps the link for it"),
        }
    }

    pub(super) fn link(&self, caller: &Caller, gfid: Gfid, at: At<'_>) -> Result<Attr, Errno> {
        if is_plain_in(gfid, at.parent) {
            return self.ask_attr(caller, gfid, &Fop::Link { gfid, parent: at.parent, name: at.name.clone() });
        }
        self.point(caller, gfid, at, false).map(|(_, attr)| attr)
    }

    /// Gives a file of another bucket a name: the pointer's gfid, and the file's attributes with it.
    fn point(&self, caller: &Caller, gfid: Gfid, at: At<'_>, over: bool) -> Result<(Gfid, Attr), Errno> {
        let own = new_pointer(at.parent);
        let attr = self.ask_attr(caller, gfid, &Fop::Link { gfid, parent: Gfid::FAR, name: far_name(gfid, own) })?;
        let pointer = Pointer { own, to: gfid, kind: attr.kind };
        match self.enter(caller, at, over, own, |at| point(at, pointer)) {
            Ok(()) => {
                self.owe(caller, at.parent, gfid);
                Ok((own, attr))
            }
            Err(e) => {
                self.drop_link(caller, gfid, own);
                Err(e)
            }
        }
    }

    /// Makes a name by `how`. `over`: something has it, whose place it takes in one step.
    fn enter(&self, caller: &Caller, at: At<'_>, over: bool, own: Gfid, how: impl Fn(At<'_>) -> Fop) -> Result<(), Errno> {
        if !over {
            return self.ask(caller, at.parent, &how(at)).map(drop);
        }
        let passing = At { parent: Gfid::FAR, name: &passing_name(new_pointer(at.parent)) };
        self.ask(caller, at.parent, &how(passing))?;
        match self.ask(caller, at.parent, &rename(passing, at, RENAME_OVER_POINTER)) {
            Ok(replaced) => {
                self.forget(caller, &replaced);
                Ok(())
            }
            Err(e) => {
                let _ = self.ask(caller, at.parent, &Fop::Leave { parent: Gfid::FAR, name: passing.name.clone(), gfid: own });
                Err(e)
            }
        }
    }

    /// What was replaced loses its link at its home.
    fn forget(&self, caller: &Caller, replaced: &Reply) {
        match *replaced {
            // A directory was removed before its name was replaced.
            Reply::Pointer { pointer, to, kind } if kind != FileKind::Dir => self.drop_link(caller, to, pointer),
            _ => {}
        }
    }

    pub(super) fn rename(&self, caller: &Caller, from: At<'_>, to: At<'_>, flags: u32) -> Result<(), Errno> {
        let within = from.parent.bucket() == to.parent.bucket();
        for _ in 0..TRIES_MAX {
            if within {
                match self.ask(caller, from.parent, &rename(from, to, flags | RENAME_KEEP_PARENT)) {
                    Err(Errno::EREMOTE) => {}
                    other => return other.map(drop),
                }
            }
            if flags & RENAME_EXCHANGE != 0 {
                return if within { self.exchange(caller, from, to) } else { Err(Errno::EINVAL) };
            }
            let source = self.look(caller, from)?;
            let moved =
                if source.is_dir() { self.move_dir(caller, from, to, flags) } else { self.move_file(caller, &source, from, to, flags) };
            if moved != Err(CHANGED) {
                return moved;
            }
        }
        Err(Errno::ESTALE)
    }

    /// Moves a file to a directory of another bucket, or over a name that points elsewhere.
    fn move_file(&self, caller: &Caller, source: &Named, from: At<'_>, to: At<'_>, flags: u32) -> Result<(), Errno> {
        let file = source.attr.gfid;
        let target = self.look_for(caller, to)?;
        match &target {
            Some(_) if flags & RENAME_NOREPLACE != 0 => return Err(Errno::EEXIST),
            Some(target) if target.is_dir() => return Err(Errno::EISDIR),
            // Two names of one file both stay (rename(2)).
            Some(target) if target.attr.gfid == file => return Ok(()),
            _ => {}
        }
        if from.parent.bucket() == to.parent.bucket() {
            let step = rename(from, to, flags | RENAME_OVER_POINTER | RENAME_KEEP_PARENT);
            return self.ask(caller, from.parent, &step).map(|replaced| self.forget(caller, &replaced));
        }
        let own = self.name_again(caller, file, to, target.is_some())?;
        match self.leave(caller, from, source.own()) {
            Ok(()) => {}
            // Somebody else has moved it or taken it away, and only one of us may say so.
            Err(Errno::ENOENT) if target.is_none() => {
                self.leave_if_there(caller, to, own)?;
                if own != file {
                    self.drop_link(caller, file, own);
                }
                return Err(Errno::ENOENT);
            }
            Err(Errno::ENOENT) => {}
            Err(e) => return Err(e),
        }
        if let Some(pointer) = source.pointer {
            self.drop_link(caller, file, pointer);
        }
        Ok(())
    }

    /// Gives a file a further name, wherever its home is: what the name's group knows it by.
    fn name_again(&self, caller: &Caller, file: Gfid, at: At<'_>, over: bool) -> Result<Gfid, Errno> {
        let named = if is_plain_in(file, at.parent) {
            self.enter(caller, at, over, file, |at| Fop::Link { gfid: file, parent: at.parent, name: at.name.clone() }).map(|()| file)
        } else {
            self.point(caller, file, at, over).map(|(own, _)| own)
        };
        named.map_err(changed)
    }

    /// Swaps two names of one bucket, of which one is a directory's that gets another parent.
    fn exchange(&self, caller: &Caller, from: At<'_>, to: At<'_>) -> Result<(), Errno> {
        let _lock = self.lock_tree(caller)?;
        for (at, parent) in [(from, to.parent), (to, from.parent)] {
            match self.entry(caller, at)? {
                Entry::Here(attr) if attr.kind == FileKind::Dir => self.check_outside(caller, attr.gfid, parent)?,
                _ => {}
            }
        }
        match self.ask(caller, from.parent, &rename(from, to, RENAME_EXCHANGE)) {
            // Not supported yet, for a directory that is at home elsewhere.
            Err(Errno::EREMOTE) => Err(Errno::EINVAL),
            other => other.map(drop),
        }
    }
}

/// The operation that makes a pointer.
pub(super) fn point(at: At<'_>, pointer: Pointer) -> Fop {
    Fop::Point { parent: at.parent, name: at.name.clone(), gfid: pointer.own, to: pointer.to, kind: pointer.kind }
}

/// A name that was free is not any more: whoever allows that begins anew.
pub(super) fn changed(e: Errno) -> Errno {
    if e == Errno::EEXIST { CHANGED } else { e }
}
