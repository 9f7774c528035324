//! Lists directories, and removes trees.

use crate::error::{Context, Result, ensure};
use crate::permissions::{has_access, may_access, may_remove};
use crate::session::Session;
use crate::walk::{Follow, locate};
use crate::{Metadata, names};
use brickraft_vocabulary::acl::{READ, SEARCH};
use brickraft_vocabulary::fop::{self, Attr, Errno, FileKind, Fop, if_any};
use brickraft_vocabulary::listing::Cursor;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A position in a directory. An error ends the listing.
#[derive(Debug)]
struct Listing {
    dir: Attr,
    /// `None` after the last page.
    cursor: Option<Cursor>,
    page: std::vec::IntoIter<fop::DirEntry>,
}

impl Listing {
    fn open(session: &Session, dir: Attr) -> Result<Self> {
        ensure(dir.kind == FileKind::Dir, Errno::ENOTDIR)?;
        may_access(session, &dir, READ)?;
        Ok(Self { dir, cursor: Some(Cursor::default()), page: Default::default() })
    }

    fn next(&mut self, session: &Session, with_attributes: bool) -> Result<Option<fop::DirEntry>> {
        if let Some(mut cursor) = self.cursor.take_if(|_| self.page.len() == 0) {
            let (entries, is_last) = cursor.page_as(&session.volume, &session.caller(), self.dir.gfid, with_attributes)?;
            (self.page, self.cursor) = (entries.into_iter(), (!is_last).then_some(cursor));
        }
        Ok(self.page.next())
    }
}

/// The entries of a directory, without `.` and `..`, in no particular order. An error ends it.
#[derive(Debug)]
pub struct ReadDir {
    session: Arc<Session>,
    path: Arc<Path>,
    listing: Listing,
    is_searchable: bool,
}

impl ReadDir {
    pub(crate) fn open(session: &Arc<Session>, path: &Path, dir: Attr) -> Result<Self> {
        let is_searchable = has_access(session, &dir, SEARCH)?;
        Ok(Self { session: Arc::clone(session), path: path.into(), listing: Listing::open(session, dir)?, is_searchable })
    }

    /// Whether the next entry needs a request.
    pub(crate) fn would_block(&self) -> bool {
        self.listing.page.len() == 0 && self.listing.cursor.is_some()
    }
}

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.listing.next(&self.session, self.is_searchable).at("list", &self.path).transpose()?;
        Some(next.map(|entry| DirEntry {
            dir: Arc::clone(&self.path),
            name: OsStr::from_bytes(&entry.name).into(),
            kind: entry.kind,
            metadata: entry.attr.filter(|_| self.is_searchable).map(Metadata),
        }))
    }
}

/// One name in a directory.
#[derive(Clone, Debug)]
pub struct DirEntry {
    dir: Arc<Path>,
    name: OsString,
    kind: FileKind,
    metadata: Option<Metadata>,
}

impl DirEntry {
    /// The name.
    pub fn file_name(&self) -> OsString {
        self.name.clone()
    }

    /// The path that was listed, joined with the name.
    pub fn path(&self) -> PathBuf {
        self.dir.join(&self.name)
    }

    /// The kind of object. Symbolic links are not followed.
    pub fn file_type(&self) -> FileKind {
        self.kind
    }

    /// The attributes at the time of the listing, if they came with it. Otherwise use
    /// [`Client::symlink_metadata`](crate::Client::symlink_metadata).
    pub fn metadata(&self) -> Option<&Metadata> {
        self.metadata.as_ref()
    }
}

/// Removes a tree. On an error, `path` is the entry that failed.
///
/// It descends by gfid, so it follows no symbolic link that appears meanwhile, and with a stack, so any depth works. What is listed may
/// be gone already: an interrupted rmdir leaves its name behind until the servers finish it.
pub(crate) fn remove_tree(session: &Session, path: &mut PathBuf) -> Result<()> {
    let top = locate(session, path, Follow::Never)?;
    if top.existing()?.kind == FileKind::Symlink {
        return names::remove(session, path, false);
    }
    let (parent, name) = names::removable(session, &top, true)?;
    let mut stack = vec![(Fop::RmDir { parent, name }, Listing::open(session, top.existing()?)?)];
    while let Some((rmdir, listing)) = stack.last_mut() {
        let Some(fop::DirEntry { name, gfid, kind, .. }) = if_any(listing.next(session, false))?.flatten() else {
            if_any(session.call(rmdir))?;
            stack.pop();
            path.pop();
            continue;
        };
        path.push(OsStr::from_bytes(&name));
        let (parent, is_dir) = (listing.dir.gfid, kind == FileKind::Dir);
        let remove = if is_dir { Fop::RmDir { parent, name } } else { Fop::Unlink { parent, name } };
        if if_any(may_remove(session, &listing.dir, || session.ownership(gfid)))?.is_some() {
            if is_dir && let Some(inner) = if_any(session.ownership(gfid).and_then(|dir| Listing::open(session, dir)))? {
                stack.push((remove, inner));
                continue;
            }
            if_any(session.call(&remove))?;
        }
        path.pop();
    }
    Ok(())
}
