//! Pointers, and the links in `FAR` that must match them.

mod mend;

use super::lock_migration::Locks;
use super::routing::Router;
use super::unexpected;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer;
use brickraft_vocabulary::pointer::{far_name, parse_far_name};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The deepest directory that another one can be moved into.
const DEPTH_MAX: usize = 65_536;

/// A name in a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct At<'a> {
    pub(crate) parent: Gfid,
    pub(crate) name: &'a Bytes,
}

impl At<'_> {
    pub(super) fn rename(self, to: At<'_>, flags: u32) -> Fop {
        Fop::Rename { parent: self.parent, name: self.name.clone(), new_parent: to.parent, new_name: to.name.clone(), flags }
    }

    /// Removes the name if it still is that of `gfid`.
    pub(crate) fn leave(self, gfid: Gfid) -> Fop {
        Fop::Leave { parent: self.parent, name: self.name.clone(), gfid }
    }
}

/// What a name stands for.
#[derive(Clone, Debug)]
pub(crate) struct Named {
    pub(crate) attr: Attr,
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
pub(crate) struct Pointer {
    pub(crate) own: Gfid,
    pub(crate) to: Gfid,
    pub(crate) kind: FileKind,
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
pub(crate) enum Entry {
    Here(Attr),
    Elsewhere(Pointer),
}

/// Reads, verifies and mends pointers.
pub(crate) struct Pointers<V> {
    router: Arc<Router<V>>,
    locks: Arc<Locks<V>>,
    /// Gives each request for the tree lock an owner of its own.
    lockers: AtomicU64,
}

impl<V: Translator> Pointers<V> {
    pub(crate) fn new(router: Arc<Router<V>>, locks: Arc<Locks<V>>) -> Self {
        Self { lockers: AtomicU64::default(), router, locks }
    }

    pub(crate) fn entry(&self, caller: &Caller, at: At<'_>) -> Result<Entry, Errno> {
        let fop = Fop::Lookup { parent: at.parent, name: at.name.clone() };
        match self.router.ask(caller, at.parent, &fop)? {
            Reply::Attr(attr) => Ok(Entry::Here(attr)),
            Reply::Pointer { pointer, to, kind } => Ok(Entry::Elsewhere(Pointer { own: pointer, to, kind })),
            other => Err(unexpected(&fop, &other)),
        }
    }

    /// The object that a pointer in `parent` points to; `ENOENT` when its home does not agree.
    pub(crate) fn stands(&self, caller: &Caller, pointer: Pointer, parent: Gfid) -> Result<Attr, Errno> {
        self.router.ask_attr(caller, pointer.to, &Fop::Lookup { parent: Gfid::FAR, name: pointer.stand(parent) })
    }

    /// Refuses a new parent that lies in `dir` or is it.
    pub(super) fn check_outside(&self, caller: &Caller, dir: Gfid, parent: Gfid, token: u64) -> Result<(), Errno> {
        let mut at = parent;
        for _ in 0..DEPTH_MAX {
            if at == dir {
                return Err(Errno::EINVAL);
            }
            if at == Gfid::ROOT {
                return Ok(());
            }
            let fop = Fop::Lookup { parent: at, name: Bytes::from_static(b"..") };
            at = match self.router.send(caller, at, (fop.clone(), token)) {
                Ok(Reply::Pointer { to, .. }) => to,
                // The top of what a confined mount may use.
                Err(Errno::EXDEV) => return Ok(()),
                other => return Err(unexpected(&fop, &other?)),
            };
        }
        Err(Errno::EMLINK)
    }

    /// Those of the objects that look like pointers. A user's symbolic link can too, so a suspect is looked up by its name later.
    pub(crate) fn pointers_among(&self, caller: &Caller, objects: &[(Gfid, FileKind, bool)]) -> Result<Vec<Pointer>, Errno> {
        let links: Vec<Gfid> = objects.iter().filter(|(_, kind, _)| *kind == FileKind::Symlink).map(|(gfid, ..)| *gfid).collect();
        let texts = self.router.send_each(caller, links.iter().map(|&gfid| (gfid, (Fop::ReadLink { gfid }, UNCACHED))).collect());
        let mut pointers = Vec::new();
        for (own, text) in links.into_iter().zip(texts) {
            // `EINVAL`: it is no symbolic link.
            if text != Err(Errno::EINVAL)
                && let Some(Reply::Data(text)) = if_any(text)?
            {
                pointers.extend(pointer::Pointer::parse(&text).map(|pointer::Pointer { to, kind }| Pointer { own, to, kind }));
            }
        }
        Ok(pointers)
    }

    /// Whether a pointer leads to the name `link` in `FAR`.
    pub(crate) fn has_pointer(&self, caller: &Caller, link: &Bytes, kind: FileKind) -> Result<bool, Errno> {
        let Some((object, by)) = parse_far_name(link) else { return Ok(false) };
        // A pointer keeps its gfid when it is renamed within its bucket, whereas a listing could miss it.
        if kind != FileKind::Dir {
            return self.any_points_to(caller, &[(by, FileKind::Symlink, false)], object);
        }
        let mut found = self.router.object_pages(caller, by.bucket()).map(|page| self.any_points_to(caller, &page?, object));
        found.find(|found| *found != Ok(false)).unwrap_or(Ok(false))
    }

    fn any_points_to(&self, caller: &Caller, candidates: &[(Gfid, FileKind, bool)], object: Gfid) -> Result<bool, Errno> {
        for Pointer { own, .. } in self.pointers_among(caller, candidates)?.into_iter().filter(|pointer| pointer.to == object) {
            if self.router.holder(caller, own, (Gfid::FAR, pointer::passing_name(own)), UNCACHED)? != Some(own) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
