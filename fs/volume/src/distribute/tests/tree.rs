//! Changes by path, as a program makes them, and what is to be seen afterwards.

use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, RENAME_NOREPLACE, Reply, SetAttr, XATTR_SPREAD};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Create(String),
    Write(String, Vec<u8>),
    Chmod(String, u32),
    Mkdir(String),
    Symlink(String),
    Link(String, String),
    Unlink(String),
    Rmdir(String),
    Rename(String, String, u32),
    /// Spreads the new files of a directory over all groups, which nobody shall notice.
    Widen(String),
}

/// A path of at most four components in a small world of names, so that they meet.
fn path(rng: &mut SmallRng) -> String {
    let depth = rng.random_range(1..=4);
    (0..depth).map(|_| format!("/{}", ["a", "b", "c"][rng.random_range(0..3)])).collect()
}

pub fn random_op(rng: &mut SmallRng) -> Op {
    let at = path(rng);
    match rng.random_range(0..25) {
        0..4 => Op::Create(at),
        4 => Op::Write(at, format!("text {}", rng.random_range(0..1000)).into_bytes()),
        5 => Op::Chmod(at, [0o600, 0o640, 0o755][rng.random_range(0..3)]),
        6..11 => Op::Mkdir(at),
        11 => Op::Symlink(at),
        12..14 => Op::Link(at, path(rng)),
        14 => Op::Unlink(at),
        15 => Op::Rmdir(at),
        16..22 => Op::Rename(at, path(rng), 0),
        22 => Op::Rename(at, path(rng), RENAME_NOREPLACE),
        23 => Op::Widen(at),
        _ => Op::Rename(at, path(rng), RENAME_EXCHANGE),
    }
}

fn call(volume: &dyn Volume, fop: &Fop) -> Result<Reply, Errno> {
    volume.call(fop, &[]).map(|(reply, _)| reply)
}

fn attr(volume: &dyn Volume, fop: &Fop) -> Result<Attr, Errno> {
    match call(volume, fop)? {
        Reply::Attr(attr) => Ok(attr),
        other => panic!("{fop:?}: {other:?}"),
    }
}

fn lookup(volume: &dyn Volume, parent: Gfid, name: &str) -> Result<Attr, Errno> {
    attr(volume, &Fop::Lookup { parent, name: Bytes::copy_from_slice(name.as_bytes()) })
}

/// The object at a path.
pub fn walk(volume: &dyn Volume, path: &str) -> Result<Attr, Errno> {
    let root = attr(volume, &Fop::GetAttr { gfid: Gfid::ROOT })?;
    path.split('/')
        .filter(|name| !name.is_empty())
        .try_fold(root, |dir, name| if dir.kind == FileKind::Dir { lookup(volume, dir.gfid, name) } else { Err(Errno::ENOTDIR) })
}

/// Its parent, and its name there.
fn place(volume: &dyn Volume, path: &str) -> Result<(Gfid, Bytes), Errno> {
    let (parent, name) = path.rsplit_once('/').expect("a path");
    match walk(volume, parent)? {
        dir if dir.kind == FileKind::Dir => Ok((dir.gfid, Bytes::copy_from_slice(name.as_bytes()))),
        _ => Err(Errno::ENOTDIR),
    }
}

/// Carries a change out, with the checks that the kernel makes first.
pub fn act(volume: &dyn Volume, op: &Op) -> Result<(), Errno> {
    let new = |parent: Gfid| Gfid::in_bucket(parent.bucket(), rand::random());
    let (uid, gid, mode) = (0, 0, 0o644);
    let fop = match op {
        Op::Create(path) => {
            let (parent, name) = place(volume, path)?;
            Fop::Create { parent, name, gfid: new(parent), mode, uid, gid, open: false }
        }
        Op::Write(path, data) => {
            let file = walk(volume, path)?;
            return volume.call(&Fop::Write { gfid: file.gfid, offset: 0 }, data).map(drop);
        }
        Op::Widen(path) => {
            let (name, value) = (Bytes::from_static(XATTR_SPREAD), Bytes::from_static(b"1"));
            let file = walk(volume, path)?;
            Fop::SetXattr { gfid: file.gfid, name, value, flags: 0 }
        }
        Op::Chmod(path, mode) => Fop::SetAttr { gfid: walk(volume, path)?.gfid, set: SetAttr { mode: Some(*mode), ..SetAttr::default() } },
        Op::Mkdir(path) => {
            let (parent, name) = place(volume, path)?;
            let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, &name), rand::random());
            Fop::MkDir { parent, name, gfid, mode: 0o755, uid, gid }
        }
        Op::Symlink(path) => {
            let (parent, name) = place(volume, path)?;
            Fop::Symlink { parent, name, gfid: new(parent), target: Bytes::from_static(b"some/where"), uid, gid }
        }
        Op::Link(from, path) => {
            let gfid = walk(volume, from)?.gfid;
            let (parent, name) = place(volume, path)?;
            if walk(volume, path).is_ok() {
                return Err(Errno::EEXIST);
            }
            Fop::Link { gfid, parent, name }
        }
        Op::Unlink(path) => {
            let (parent, name) = place(volume, path)?;
            Fop::Unlink { parent, name }
        }
        Op::Rmdir(path) => {
            let (parent, name) = place(volume, path)?;
            Fop::RmDir { parent, name }
        }
        Op::Rename(from, to, flags) => {
            let source = walk(volume, from)?;
            let ((parent, name), (new_parent, new_name)) = (place(volume, from)?, place(volume, to)?);
            if source.kind != FileKind::Dir && *flags == 0 && from.starts_with(&format!("{to}/")) {
                return Err(Errno::ENOTEMPTY);
            }
            Fop::Rename { parent, name, new_parent, new_name, flags: *flags }
        }
    };
    call(volume, &fop).map(drop)
}

/// What is to be seen of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    pub kind: FileKind,
    mode: u32,
    content: Bytes,
    /// The first path of the same object.
    first: String,
    pub links: u32,
}

pub type Dump = BTreeMap<String, Seen>;

/// The whole tree, as listings with attributes show it; lookups must say the same.
pub fn dump(volume: &dyn Volume) -> Dump {
    let (mut out, mut firsts) = (Dump::new(), BTreeMap::new());
    visit(volume, Gfid::ROOT, "", &mut out, &mut firsts);
    out
}

fn visit(volume: &dyn Volume, dir: Gfid, at: &str, out: &mut Dump, firsts: &mut BTreeMap<Gfid, String>) {
    assert!(at.len() < 100, "a directory lies within itself: {at}");
    let Ok(Reply::Entries { mut entries, end: true }) = call(volume, &Fop::ReadDir { gfid: dir, cookie: 0, bytes: 1 << 20, plus: true })
    else {
        panic!("{at} cannot be listed");
    };
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    for entry in entries {
        let name = std::str::from_utf8(&entry.name).expect("ours");
        let path = format!("{at}/{name}");
        let found = lookup(volume, dir, name);
        let Some(attr) = entry.attr else {
            assert_eq!(found, Err(Errno::ENOENT), "{path} is not listed");
            continue;
        };
        // Another name of it may have been read meanwhile.
        assert_eq!(found.map(|found| Attr { atime: attr.atime, ..found }), Ok(attr.clone()), "{path}");
        let content = match attr.kind {
            FileKind::File => volume.call(&Fop::Read { gfid: attr.gfid, offset: 0, len: 4096 }, &[]).expect("read").1,
            FileKind::Symlink => match call(volume, &Fop::ReadLink { gfid: attr.gfid }) {
                Ok(Reply::Data(target)) => target,
                other => panic!("{path}: {other:?}"),
            },
            _ => Bytes::new(),
        };
        let first = firsts.entry(attr.gfid).or_insert_with(|| path.clone()).clone();
        assert!(attr.kind != FileKind::Dir || first == path, "{path} is also {first}");
        // Those of directories count nothing on volumes of several groups.
        let links = if attr.kind == FileKind::Dir { 0 } else { attr.nlink };
        out.insert(path.clone(), Seen { kind: attr.kind, mode: attr.mode, content, first, links });
        if attr.kind == FileKind::Dir {
            visit(volume, attr.gfid, &path, out, firsts);
        }
    }
}
