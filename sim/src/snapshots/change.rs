//! Random atomic changes, and their effect on a [`Tree`] and on a mount.

use super::tree::{Entry, Node, Tree, is_within};
use crate::os::{chance, pick, random};
use crate::workload::syscalls::{Descriptor, Mount, Result};
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, RENAME_EXCHANGE, SetAttr};
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::stripe::UNIT;
use bytes::Bytes;
use std::ops::Range;
use std::rc::Rc;

/// So few that they are often used again, for other kinds of objects too.
const NAMES: [&str; 4] = ["k", "l", "m", "n"];
const XATTRS: [&str; 2] = ["user.a", "user.b"];
/// Nothing is added to a tree with so many entries.
const ENTRIES_MAX: usize = 12;
/// Where striping begins by default.
const STRIPED: u64 = 8 * UNIT;
/// A change that spans chunks is not atomic. So the striped part of a file changes in single aligned cells.
const CELL_BYTES: u64 = 2048;
const O_WRONLY: u32 = 1;

#[derive(Debug)]
pub enum Action {
    Create,
    MkDir,
    Symlink(Bytes),
    Remove,
    /// These three have the other path.
    Link(String),
    Rename(String),
    Exchange(String),
    Chmod(u32),
    Chown(u32),
    SetXattr(&'static str, usize),
    RemoveXattr(&'static str),
    Write(Range<u64>, u8),
    Append(u64, u8),
    Punch(Range<u64>),
    Truncate(u64),
    Fsync,
}

#[derive(Debug)]
pub struct Change {
    pub path: String,
    /// Of the object at `path`, unless it is created.
    pub kind: FileKind,
    pub action: Action,
}

/// Near the boundary of a saved block, or of a stripe unit.
fn some_range(is_striped: bool) -> Range<u64> {
    if is_striped {
        let start = STRIPED + random(1..=3) * UNIT - random(0..2) * CELL_BYTES;
        return start..start + CELL_BYTES;
    }
    let start = (random(0..=2) * BLOCK_BYTES + random(0..6_000)).saturating_sub(4_000);
    start..start + if chance(0.05) { BLOCK_BYTES + 5_000 } else { random(1..6_000) }
}

fn data_action(size: u64) -> Action {
    let (range, byte) = (some_range(chance(if size > STRIPED { 0.7 } else { 0.06 })), random(1..=255));
    match random(0..16) {
        0 => Action::Fsync,
        1 | 2 => Action::Truncate(range.start),
        3 | 4 => Action::Punch(range),
        5..=7 => Action::Append(if size > STRIPED { CELL_BYTES } else { range.end - range.start }, byte),
        _ => Action::Write(range, byte),
    }
}

impl Change {
    /// The changes of `rm -r`.
    pub fn remove_all(tree: &Tree) -> Vec<Self> {
        tree.0.iter().rev().map(|(path, entry)| Self { path: path.clone(), kind: entry.node.kind, action: Action::Remove }).collect()
    }

    /// Changes that are valid in this order, and leave the top of the tree in place.
    pub fn draw(tree: &Tree) -> Vec<Self> {
        let all: Vec<_> = tree.0.iter().collect();
        let dirs: Vec<_> = all.iter().filter(|(_, entry)| entry.node.kind == FileKind::Dir).collect();
        loop {
            let ((path, Entry { id, node, .. }), other) = (*pick(&all), format!("{}/{}", pick(&dirs).0, pick(&NAMES)));
            let (kind, is_dir, existing, xattr) = (node.kind, node.kind == FileKind::Dir, tree.0.get(&other), *pick(&XATTRS));
            let may_add = existing.is_none() && all.len() < ENTRIES_MAX;
            let may_move = !is_within(&other, path) && !is_within(path, &other) && existing.is_none_or(|old| old.id != *id);
            let may_replace = |old: &Entry| (old.node.kind == FileKind::Dir) == is_dir && tree.subtree(&other).0.len() == 1;
            let (path, action) = match random(0..64) {
                0..=4 if may_add => (&other, Action::Create),
                5 | 6 if may_add => (&other, Action::MkDir),
                7 if may_add => (&other, Action::Symlink(path.clone().into())),
                8..=10 if may_add && !is_dir => (path, Action::Link(other)),
                11 | 12 if path != all[0].0 => return Self::remove_all(&tree.subtree(path)),
                13..=19 if may_move && existing.is_none_or(may_replace) => (path, Action::Rename(other)),
                20 | 21 if may_move && existing.is_some() => (path, Action::Exchange(other)),
                22 => (path, Action::Chown(random(0..1_000))),
                _ if kind == FileKind::Symlink => continue,
                23 => (path, Action::Chmod(random(0..=0o777))),
                24 => (path, Action::SetXattr(xattr, *pick(&[1, 2, 3, 1_100]))),
                25 | 26 if node.xattrs.contains_key(xattr.as_bytes()) => (path, Action::RemoveXattr(xattr)),
                27.. if !is_dir => (path, data_action(node.content.size)),
                _ => continue,
            };
            return vec![Self { path: path.clone(), kind, action }];
        }
    }

    pub fn apply(&self, Tree(entries): &mut Tree) {
        let (path, new) = (&self.path, |node| Entry { id: Gfid(brickraft_driver::random()), node: Rc::new(node), mtime: None });
        match &self.action {
            Action::Create => _ = entries.insert(path.clone(), new(Node::new(FileKind::File, 0))),
            Action::MkDir => _ = entries.insert(path.clone(), new(Node::new(FileKind::Dir, 0o755))),
            Action::Symlink(text) => {
                _ = entries.insert(path.clone(), new(Node { target: text.clone(), ..Node::new(FileKind::Symlink, 0o777) }))
            }
            Action::Remove => _ = entries.remove(path),
            Action::Link(other) => _ = entries.insert(other.clone(), entries[path].clone()),
            Action::Rename(other) | Action::Exchange(other) => {
                if matches!(self.action, Action::Rename(_)) {
                    entries.remove(other);
                }
                let swap = |old: String| match [(path, other), (other, path)].into_iter().find(|(from, _)| is_within(&old, from)) {
                    Some((from, to)) => old.replacen(from, to, 1),
                    None => old,
                };
                *entries = std::mem::take(entries).into_iter().map(|(old, entry)| (swap(old), entry)).collect();
            }
            _ => {
                let id = entries[path].id;
                entries.values_mut().filter(|entry| entry.id == id).for_each(|entry| self.update(Rc::make_mut(&mut entry.node)));
            }
        }
    }

    fn update(&self, Node { mode, uid, xattrs, content, .. }: &mut Node) {
        match self.action {
            Action::Chmod(new) => *mode = new,
            Action::Chown(new) => *uid = new,
            Action::SetXattr(name, len) => _ = xattrs.insert(name.into(), vec![b'x'; len].into()),
            Action::RemoveXattr(name) => _ = xattrs.remove(name.as_bytes()),
            Action::Write(ref range, byte) => {
                content.fill(range.clone(), byte);
                content.size = content.size.max(range.end);
            }
            Action::Append(len, byte) => {
                content.fill(content.size..content.size + len, byte);
                content.size += len;
            }
            Action::Punch(ref range) => content.fill(range.clone(), 0),
            Action::Truncate(size) => content.truncate(size),
            _ => {}
        }
    }

    /// After a loss the path may lead to another kind of object, for which the kernel would refuse the call.
    fn object(&self, mount: &Mount) -> Result<Gfid> {
        let (dir, name) = place(mount, &self.path)?;
        mount.lookup(dir, name).and_then(|attr| if attr.kind == self.kind { Ok(attr.gfid) } else { Err(Errno::EINVAL) })
    }

    pub fn open(&self, mount: &Mount) -> Result<Descriptor> {
        mount.open(self.object(mount)?, O_WRONLY)
    }

    pub fn execute(&self, mount: &Mount) -> Result<()> {
        let ((dir, name), call) = (place(mount, &self.path)?, |fop| mount.call(&fop, &[]).map(drop));
        let set_attr = |set| call(Fop::SetAttr { gfid: self.object(mount)?, set });
        match self.action {
            Action::Create => mount.create(dir, name).map(|file| mount.close(file)),
            Action::MkDir => mount.mkdir(dir, name).map(drop),
            Action::Symlink(ref text) => mount.symlink(dir, name, text.clone()),
            Action::Remove if self.kind == FileKind::Dir => self.object(mount).and_then(|_| mount.rmdir(dir, name)),
            Action::Remove => self.object(mount).and_then(|_| mount.unlink(dir, name)),
            Action::Link(ref other) => place(mount, other).and_then(|(dir, name)| mount.link(self.object(mount)?, dir, name)),
            Action::Rename(ref other) => mount.rename((dir, name), place(mount, other)?, 0),
            Action::Exchange(ref other) => mount.rename((dir, name), place(mount, other)?, RENAME_EXCHANGE),
            Action::Chmod(mode) => set_attr(SetAttr { mode: Some(mode), ..SetAttr::default() }),
            Action::Chown(uid) => set_attr(SetAttr { uid: Some(uid), ..SetAttr::default() }),
            Action::SetXattr(name, len) => {
                call(Fop::SetXattr { gfid: self.object(mount)?, name: name.into(), value: vec![b'x'; len].into(), flags: 0 })
            }
            Action::RemoveXattr(name) => call(Fop::RemoveXattr { gfid: self.object(mount)?, name: name.into() }),
            ref action => change_and_close(mount, self.open(mount)?, action),
        }
    }
}

fn place<'a>(mount: &Mount, path: &'a str) -> Result<(Gfid, &'a str)> {
    let (dir, name) = path.rsplit_once('/').expect("an absolute path");
    let step = |dir, name| mount.lookup(dir, name).and_then(|attr| (attr.kind == FileKind::Dir).then_some(attr.gfid).ok_or(Errno::ENOTDIR));
    Ok((dir.split('/').skip(1).try_fold(Gfid::ROOT, step)?, name))
}

fn change_and_close(mount: &Mount, mut file: Descriptor, action: &Action) -> Result<()> {
    let (gfid, mode) = (file.attr.gfid, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE);
    let result = match *action {
        Action::Write(Range { start, end }, byte) => mount.write(&file, Some(start), &vec![byte; (end - start) as usize]),
        Action::Append(len, byte) => mount.write(&file, None, &vec![byte; len as usize]),
        Action::Punch(Range { start, end }) => mount.call(&Fop::Fallocate { gfid, offset: start, len: end - start, mode }, &[]).map(drop),
        Action::Truncate(size) => mount.truncate(&file, size),
        _ => mount.fsync(&mut file),
    };
    mount.close(file);
    result
}

/// Changes a file that has no name any more, and closes it. Any fault may have taken the file away.
pub fn finish_unlinked(mount: &Mount, file: Descriptor) {
    let action = data_action(file.attr.size);
    let _ = change_and_close(mount, file, &action);
}
