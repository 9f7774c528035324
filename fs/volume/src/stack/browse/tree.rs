//! Answers read-only operations on `.snaps` and on the objects of snapshots.

use super::aliases::{Aliases, Node, Origin};
use super::ancestors;
use super::files::Files;
use super::listings::Listings;
use super::pins::Pins;
use super::reader::Reader;
use crate::shared::view::View;
use crate::support::timeouts::OPTIONAL;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, FileKind, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::steps::{Outcome, without_set_id};
use bytes::Bytes;
use std::sync::Arc;

/// Hidden below `.snaps`, like the set-id bits: a privileged program that was fixed or removed must not remain a way in.
const XATTR_CAPABILITY: &[u8] = b"security.capability";

/// See the module's text.
pub(super) struct Tree {
    pub view: Arc<View>,
    pub aliases: Arc<Aliases>,
    pub pins: Pins,
    pub files: Files,
    pub listings: Listings,
}

const fn parent_reply(to: Gfid) -> Reply {
    Reply::Pointer { pointer: to, to, kind: FileKind::Dir }
}

/// The node of an object in `dir`.
fn child(dir: Node, gfid: Gfid, kind: FileKind, attr: Option<&Attr>) -> Node {
    let origin = match (dir.origin, attr) {
        (Origin::Index | Origin::Saved(_), _) => Origin::Saved((kind == FileKind::Dir).then(|| dir.id())),
        (Origin::Target, Some(attr)) if kind != FileKind::Dir => Origin::received(attr),
        (origin, _) => origin,
    };
    Node { cut: dir.cut, gfid, origin }
}

impl Tree {
    /// `reader` has the cut of `node`, which is the subject of `fop`.
    pub fn answer(&self, reader: &Reader, node: Node, fop: &Fop) -> Outcome {
        let gfid = node.gfid;
        let reply = match (fop, node.origin) {
            (Fop::Fsync { .. }, _) => Reply::Done,
            (_, Origin::Index) => self.answer_index(reader, node, fop)?,
            (Fop::Lookup { name, .. }, Origin::Saved(Some(parent))) if name == ".." => parent_reply(parent),
            (Fop::Lookup { name, .. }, _) if name != ".." => {
                let attr = reader.lookup(gfid, name)?;
                Reply::Attr(self.show(reader, child(node, attr.gfid, attr.kind, Some(&attr)), attr)?)
            }
            (Fop::GetAttr { .. }, _) => Reply::Attr(self.show(reader, node, reader.attr(gfid)?)?),
            // The name was looked up before the volume became a target. The next lookup ties the file to a snapshot.
            (Fop::Open { .. } | Fop::Read { .. } | Fop::Lseek { .. }, Origin::Target) => return Err(Errno::ESTALE),
            (&Fop::Open { flags, .. }, _) => {
                reader.call(Fop::Open { gfid, flags })?;
                self.aliases.count_open(self.aliases.register(node)?, 1);
                Reply::Done
            }
            (&Fop::Read { offset, len, .. }, _) => return Ok((Reply::Payload, self.files.read(reader, gfid, offset, len)?)),
            (&Fop::Lseek { offset, whence, .. }, _) => Reply::Offset(self.files.seek(reader, gfid, offset, whence)?),
            (&Fop::ReadDir { cookie, bytes, plus, .. }, origin) => {
                let (mut entries, end) = self.listings.page(reader, gfid, cookie, bytes, plus || origin == Origin::Target)?;
                for entry in &mut entries {
                    let node = child(node, entry.gfid, entry.kind, entry.attr.as_ref());
                    entry.gfid = self.aliases.register(node)?;
                    let attr = entry.attr.take().filter(|_| plus);
                    entry.attr = attr.and_then(|attr| reader.caller.within(OPTIONAL, || self.show(reader, node, attr)).ok());
                }
                Reply::Entries { entries, end }
            }
            (Fop::GetXattr { name, .. }, Origin::Saved(_)) if name == XATTR_CAPABILITY => return Err(Errno::ENODATA),
            (Fop::ListXattr { .. }, Origin::Saved(_)) => {
                let (Reply::Data(names), _) = reader.call(Fop::ListXattr { gfid })? else { return Err(Errno::EIO) };
                let names = names.split_inclusive(|byte| *byte == 0).filter(|name| name.strip_suffix(b"\0") != Some(XATTR_CAPABILITY));
                Reply::Data(names.flatten().copied().collect())
            }
            (Fop::Lookup { name, .. }, _) => reader.call(Fop::Lookup { parent: gfid, name: name.clone() })?.0,
            (Fop::GetXattr { name, .. }, _) => reader.call(Fop::GetXattr { gfid, name: name.clone() })?.0,
            (Fop::ListXattr { .. }, _) => reader.call(Fop::ListXattr { gfid })?.0,
            (Fop::ReadLink { .. }, _) => reader.call(Fop::ReadLink { gfid })?.0,
            _ => return Err(Errno::EOPNOTSUPP),
        };
        Ok((reply, Bytes::new()))
    }

    /// The attributes as users see them.
    fn show(&self, reader: &Reader, node: Node, attr: Attr) -> Result<Attr, Errno> {
        let mode = without_set_id(&attr, true).filter(|_| matches!(node.origin, Origin::Saved(_))).unwrap_or(attr.mode);
        Ok(Attr { gfid: self.aliases.register(node)?, mode, ..self.files.correct(reader, attr)? })
    }

    /// The attributes of a directory's `.snaps`. It exists only while a snapshot has the directory.
    pub fn index_attr(&self, reader: &Reader, dir: Gfid) -> Result<Attr, Errno> {
        let snapshots = reader.snapshots(dir)?;
        let (time, nlink) = (TimeSpec { sec: snapshots.last().ok_or(Errno::ENOENT)?.2, nsec: 0 }, 2 + snapshots.len() as u32);
        let (gfid, kind) = (self.aliases.register(Node { cut: Cut::LIVE, gfid: dir, origin: Origin::Index })?, FileKind::Dir);
        Ok(Attr { gfid, kind, mode: 0o555, nlink, uid: 0, gid: 0, rdev: 0, size: 0, blocks: 0, atime: time, mtime: time, ctime: time })
    }

    fn answer_index(&self, reader: &Reader, index: Node, fop: &Fop) -> Result<Reply, Errno> {
        let (dir, kind) = (index.gfid, FileKind::Dir);
        let top = |cut| Node { cut, ..child(index, dir, kind, None) };
        Ok(match fop {
            Fop::GetAttr { .. } => Reply::Attr(self.index_attr(reader, dir)?),
            Fop::Lookup { name, .. } if name == ".." => parent_reply(dir),
            Fop::Lookup { name, .. } => {
                let reader = Reader { cut: reader.find_snapshot(dir, name)?.ok_or(Errno::ENOENT)?, ..reader.clone() };
                if reader.caller.user().uid != 0 || self.view.squashes() {
                    ancestors::check(&reader, dir)?;
                }
                Reply::Attr(self.show(&reader, top(reader.cut), reader.attr(dir)?)?)
            }
            Fop::ReadDir { cookie, .. } => {
                let mut entries = Vec::new();
                for (cut, name, _) in reader.snapshots(dir)?.into_iter().filter(|(cut, ..)| u64::from(cut.0) > *cookie) {
                    let gfid = self.aliases.register(top(cut))?;
                    entries.push(DirEntry { cookie: cut.0.into(), name: name.into(), gfid, kind, attr: None });
                }
                Reply::Entries { entries, end: true }
            }
            Fop::ListXattr { .. } => Reply::Data(Bytes::new()),
            Fop::GetXattr { .. } => return Err(Errno::ENODATA),
            _ => return Err(Errno::EISDIR),
        })
    }
}
