//! Random changes to a tree, and all that a restore or clone has to keep of it.

use rustix::fs::{FallocateFlags, FileType, Mode, XattrFlags};
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// An ACL in the kernel's format: u::rwx, u:7:r-x, g::r-x, m::r-x, o::---.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x05\0\x07\0\0\0\x04\0\x05\0\xff\xff\xff\xff\
    \x10\0\x05\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

/// All paths from `top` down, sorted, each with its type.
pub fn paths(top: &Path) -> Vec<(PathBuf, fs::FileType)> {
    let (mut all, mut next) = (vec![(top.to_owned(), top.metadata().expect("stat").file_type())], 0);
    while let Some((path, kind)) = all.get(next).cloned() {
        let entries = kind.is_dir().then(|| path.read_dir().expect("list")).into_iter().flatten().map(|entry| entry.expect("an entry"));
        all.extend(entries.map(|entry| (entry.path(), entry.file_type().expect("a type"))));
        next += 1;
    }
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

/// The attributes and content of each path.
pub struct State(BTreeMap<PathBuf, (String, Vec<u8>)>);

impl State {
    pub fn of(top: &Path) -> Self {
        let (mut first_links, mut state) = (BTreeMap::new(), BTreeMap::new());
        for (path, kind) in paths(top) {
            let (meta, relative) = (path.symlink_metadata().expect("stat"), path.strip_prefix(top).expect("below").to_owned());
            let xattrs = ["user.a", "trusted.b", "system.posix_acl_access", "system.posix_acl_default"].map(|name| {
                let mut value = [0; 256];
                rustix::fs::lgetxattr(&path, name, &mut value).ok().map(|len| value[..len].to_vec())
            });
            let links = (!kind.is_dir()).then(|| (meta.nlink(), first_links.entry(meta.ino()).or_insert(relative.clone()).clone()));
            let attributes = (meta.mode(), meta.uid(), meta.gid(), meta.rdev(), meta.modified().ok(), path.read_link().ok(), links, xattrs);
            state.insert(relative, (format!("{attributes:?}"), if kind.is_file() { fs::read(&path).expect("read") } else { Vec::new() }));
        }
        Self(state)
    }

    #[track_caller]
    pub fn assert_at(&self, top: &Path) {
        // The kernel forgets names only when they expire.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let actual = Self::of(top).0;
        assert_eq!(Vec::from_iter(actual.keys()), Vec::from_iter(self.0.keys()));
        for (path, (attributes, content)) in &self.0 {
            assert_eq!(&actual[path].0, attributes, "{path:?}");
            assert!(actual[path].1 == *content, "the content of {path:?} differs");
        }
    }
}

pub struct Changer(u64);

impl Changer {
    pub fn new() -> Self {
        let seed = std::env::var("BRICKRAFT_SEED").map_or_else(|_| RandomState::new().hash_one(0), |seed| seed.parse().expect("a number"));
        eprintln!("BRICKRAFT_SEED={seed}");
        Self(seed)
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % end
    }

    /// Tries so many changes. Those that make no sense, like moving a directory into itself, are refused by the kernel.
    pub fn change(&mut self, top: &Path, count: usize) {
        for _ in 0..count / 10 {
            let all = paths(top);
            let dirs = Vec::from_iter(all.iter().filter(|(_, kind)| kind.is_dir()));
            for _ in 0..10 {
                let new = dirs[self.below(dirs.len())].0.join(format!("n{}", self.below(6)));
                let old = all.get(1 + self.below(all.len())).map_or(&new, |(path, _)| path);
                if let Err(e) = self.change_one(old, &new) {
                    use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, InvalidInput, IsADirectory, NotADirectory, NotFound};
                    let is_refusal = matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported);
                    let is_conflict =
                        matches!(e.kind(), AlreadyExists | DirectoryNotEmpty | InvalidInput | IsADirectory | NotADirectory | NotFound);
                    assert!(is_refusal || is_conflict, "{old:?}, {new:?}: {e}");
                }
            }
        }
        self.edit(&top.join("striped"), 7 << 20, 3).expect("edit the striped file");
    }

    fn change_one(&mut self, old: &Path, new: &Path) -> io::Result<()> {
        let set = |name, value: &[u8]| Ok(rustix::fs::lsetxattr(old, name, value, XattrFlags::empty())?);
        match self.below(26) {
            0..=4 => fs::create_dir(new),
            5..=8 => self.edit(new, 200_000, 1),
            9..=10 => self.edit(old, 200_000, 2),
            11..=14 => fs::rename(old, new),
            15..=16 => fs::hard_link(old, new),
            17 if old.is_dir() => fs::remove_dir_all(old),
            17..=18 => fs::remove_file(old),
            19 => symlink(format!("nowhere{}", self.0), new),
            20 => Ok(rustix::fs::mknodat(rustix::fs::CWD, new, [FileType::Fifo, FileType::Socket][self.below(2)], Mode::RUSR, 0)?),
            21 => lchown(old, Some(self.below(3) as u32), Some(self.below(3) as u32)),
            22 => fs::set_permissions(old, Permissions::from_mode(self.below(0o10000) as u32)),
            23 => set(["user.a", "trusted.b"][self.below(2)], &self.0.to_be_bytes()),
            _ => set(if old.is_dir() { "system.posix_acl_default" } else { "system.posix_acl_access" }, ACL),
        }
    }

    fn edit(&mut self, path: &Path, size: usize, edits: usize) -> io::Result<()> {
        if path.symlink_metadata().is_ok_and(|meta| !meta.is_file()) {
            return Ok(());
        }
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        (0..edits).try_for_each(|_| match (self.below(6), self.below(size) as u64, 1 + self.below(size / 16)) {
            (0, offset, _) => file.set_len(offset),
            (1, offset, len) => {
                Ok(rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len as u64)?)
            }
            (_, offset, len) => file.write_all_at(&self.0.to_be_bytes()[..7].repeat(len / 7), offset),
        })
    }
}
