//! A directory tree as a value: what the model expects, or what a mount shows.

use crate::checks::require;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, SEEK_DATA, SEEK_HOLE, TimeSpec, XATTR_SPREAD};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// The holes of larger files are skipped.
const READ_BYTES_MAX: u64 = 256 << 10;

/// A file's bytes, run-length encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    pub size: u64,
    /// Each byte that differs from the one before it. Outside the file all are zero.
    runs: BTreeMap<u64, u8>,
}

impl Content {
    fn byte_before(&self, offset: u64) -> u8 {
        self.runs.range(..offset).next_back().map_or(0, |(_, byte)| *byte)
    }

    /// The range must not be empty. The size stays as it is.
    pub fn fill(&mut self, Range { start, end }: Range<u64>, byte: u8) {
        let (before, after) = (self.byte_before(start), self.byte_before(end + 1));
        while let Some((&offset, _)) = self.runs.range(start..=end).next() {
            self.runs.remove(&offset);
        }
        self.runs.extend((before != byte).then_some((start, byte)));
        self.runs.extend((after != byte).then_some((end, after)));
    }

    pub fn truncate(&mut self, size: u64) {
        self.fill(size..self.size.max(size) + 1, 0);
        self.size = size;
    }

    fn add(&mut self, mut offset: u64, mut data: &[u8]) {
        while let Some(&byte) = data.first() {
            let pattern = [byte; 256];
            let whole: usize = data.chunks(pattern.len()).take_while(|chunk| **chunk == pattern).map(<[u8]>::len).sum();
            let len = whole + data[whole..].iter().take_while(|other| **other == byte).count();
            self.fill(offset..offset + len as u64, byte);
            (offset, data) = (offset + len as u64, &data[len..]);
        }
    }

    fn read(mount: &Mount, file: &Descriptor) -> Result<Self> {
        let Attr { gfid, size, .. } = file.attr;
        let seek = |offset, whence| match mount.call(&Fop::Lseek { gfid, offset, whence }, &[]) {
            Ok((Reply::Offset(found), _)) => Ok(found),
            Err(Errno::ENXIO) => Ok(size),
            other => other.and(Err(Errno::EIO)),
        };
        let (mut content, mut start) = (Self { size, ..Self::default() }, 0);
        while start < size {
            let mut end = size;
            if size > READ_BYTES_MAX {
                start = seek(start, SEEK_DATA)?;
                end = seek(start, SEEK_HOLE)?.min(start + READ_BYTES_MAX);
            }
            let data = mount.read_uncached(file, start, (end - start) as usize)?;
            require!(data.len() as u64 == end - start, "{gfid} has {size} bytes, but only {} in {start}..{end}", data.len());
            content.add(start, &data);
            start = end;
        }
        Ok(content)
    }
}

/// An object without its names and times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub xattrs: BTreeMap<Bytes, Bytes>,
    pub target: Bytes,
    pub content: Content,
}

impl Node {
    pub fn new(kind: FileKind, mode: u32) -> Self {
        Self { kind, mode, uid: 0, xattrs: BTreeMap::new(), target: Bytes::new(), content: Content::default() }
    }

    fn read(mount: &Mount, &Attr { gfid, kind, mode, uid, .. }: &Attr) -> Result<Self> {
        let data = |fop| if let Reply::Data(data) = mount.call(&fop, &[])?.0 { Ok(data) } else { Err(Errno::EIO) };
        let (mut node, names) = (Self { uid, ..Self::new(kind, mode) }, data(Fop::ListXattr { gfid })?);
        for name in names.split(|byte| *byte == 0).filter(|name| name.starts_with(b"user.") && *name != XATTR_SPREAD) {
            node.xattrs.insert(names.slice_ref(name), data(Fop::GetXattr { gfid, name: names.slice_ref(name) })?);
        }
        if kind == FileKind::Symlink {
            node.target = data(Fop::ReadLink { gfid })?;
        } else if kind == FileKind::File {
            let file = mount.open(gfid, 0)?;
            let content = Content::read(mount, &file);
            mount.close(file);
            node.content = content?;
        }
        Ok(node)
    }
}

/// What a path leads to.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The same for all hard links. It means nothing in another tree.
    pub id: Gfid,
    pub node: Rc<Node>,
    /// The model does not know it.
    pub mtime: Option<TimeSpec>,
}

/// Entries by their absolute paths. The root's is empty.
#[derive(Clone, Debug, Default)]
pub struct Tree(pub BTreeMap<String, Entry>);

/// Whether `path` is `dir` or lies below it.
pub fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Tree {
    /// Reads the directory `from`, which nobody changes, as if its path were `top`. An error comes with its path.
    pub fn read(mount: &Mount, from: &str, top: &str) -> std::result::Result<Self, (String, Errno)> {
        let root = mount.resolve(from).and_then(|dir| mount.fstat(dir)).map_err(|e| (from.to_owned(), e))?;
        let (mut tree, mut pending, mut links) = (Self::default(), vec![(top.to_owned(), root)], Vec::new());
        while let Some((path, attr)) = pending.pop() {
            let (is_dir, failed) = (attr.kind == FileKind::Dir, |e| (format!("{path} ({})", attr.gfid), e));
            for entry in if is_dir { mount.list(attr.gfid).map_err(failed)? } else { Vec::new() } {
                let name = String::from_utf8_lossy(&entry.name);
                let found = mount.lookup(attr.gfid, &name).map_err(|e| (format!("{path}/{name}, listed as {}", entry.gfid), e))?;
                pending.push((format!("{path}/{name}"), found));
            }
            let entry = Entry { id: attr.gfid, node: Rc::new(Node::read(mount, &attr).map_err(failed)?), mtime: Some(attr.mtime) };
            require!(tree.0.insert(path.clone(), entry).is_none(), "{path} is listed twice");
            links.push((attr.gfid, if is_dir { 1 } else { attr.nlink as usize }));
        }
        for (id, count) in links {
            require!(tree.paths_of(id).len() == count, "{id} should have {count} names, but has {:?}", tree.paths_of(id));
        }
        Ok(tree)
    }

    pub fn paths_of(&self, id: Gfid) -> Vec<&String> {
        self.0.iter().filter(|(_, entry)| entry.id == id).map(|(path, _)| path).collect()
    }

    pub fn subtree(&self, dir: &str) -> Self {
        Self(self.0.iter().filter(|(path, _)| is_within(path, dir)).map(|(path, entry)| (path.clone(), entry.clone())).collect())
    }

    /// The paths at which the trees differ.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a String> {
        let is_equal = |a: &Entry, b: &Entry| {
            a.node == b.node && a.mtime.zip(b.mtime).is_none_or(|(a, b)| a == b) && self.paths_of(a.id) == other.paths_of(b.id)
        };
        let changed = self.0.iter().filter(move |(path, a)| other.0.get(*path).is_none_or(|b| !is_equal(a, b)));
        changed.map(|(path, _)| path).chain(other.0.keys().filter(|path| !self.0.contains_key(*path)))
    }

    /// Describes how it differs, if it does.
    pub fn compare(&self, expected: &Self) -> Option<String> {
        let paths: Vec<_> = self.differences(expected).collect();
        paths.last().map(|path| format!("{paths:?} differ; the last is {:?} instead of {:?}", self.0.get(*path), expected.0.get(*path)))
    }
}
