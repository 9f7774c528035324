//! Union mounts: directories stacked as branches, AUFS in user space. No FUSE in here.
//!
//! A [`Union`] answers a FUSE-like face by inode number: the front end looks names up, which counts references, and forgets them. There
//! are no open files: reads and writes go by number, so a reader sees what is written after a copy-up, and what was
//! unlinked stays readable and writable until the last reference is forgotten.
//!
//! Who may do what is the front end's to check (the kernel does with `default_permissions`); the union acts as root. The process's umask
//! is set to 0 by [`Union::open`].
//!
//! - `core` puts the branches together and finds objects, `node` is what is held of them, `slot` a branch in its place;
//! - `search` resolves names, `listing` lists them, `numbers` numbers objects;
//! - `create`, `remove`, `rename`, `copyup`, `attrs` and `data` are the operations, `whiteout` their common steps;
//! - `lazy` copies huge files up block by block;
//! - `ahead` fetches what somebody who walks a tree will want next;
//! - `handles` finds objects by number alone, `room` waits for what removed files still take, `asker` knows who waits for a copy;
//! - `policy` chooses branches, `live` changes them; `watch` hears of what others change in them, and `outside` says what that means here.
//!
//! # Why it is so
//!
//! **Branches** (`branch/`) are a trait of some thirty calls relative to directory handles, with three implementations and
//! one conformance suite: descriptors and *at calls, gfids of a volume, and a tree in memory that remembers every state it
//! was in, so that a test can cut the power after each. Branches know nothing of whiteouts. A local branch is opened as a
//! private clone of its mount (`LocalBranch::open`), so that the union never meets what is mounted in it, itself least of
//! all.
//!
//! **Nodes** (`node.rs`): a directory is a stack of layers (branch, handle, what its attributes say). Anything else is a
//! branch and a spot: a name in a directory's handle, or a handle. Since handles follow renames, a rename of a directory
//! changes nothing for what is in it. A node holds its parent; nothing holds its children.
//!
//! **Search** (`search.rs`) is the only place that resolves a name; removals, creations and renames ask it again under the
//! lock. Rule: *an object wins over a whiteout beside it.* The order of steps of every change (`whiteout.rs`, FORMAT.md)
//! follows from that rule, and none needs a journal. We rejected AUFS's order (whiteout away first, object second), which
//! shows the lower object after a crash.
//!
//! **Locks**: one per directory, taken for reading by lookups, for writing by changes of its names, ancestors first; one
//! per file, so that it does not move while it is being looked at. Renames between directories are one at a time.
//!
//! **Copy-up** holds neither of these locks while it copies data, but whoever changes a file holds it where it is, so that
//! nothing is written to what was copied already. The copy is made without a name (O_TMPFILE: one directory less for its
//! fsync to write), else in the work directory. Only its link or rename into place takes the parent's lock.
//!
//! **Renamed directories** carry the path that they merge with (overlayfs's idea). AUFS answers EXDEV and lets `mv` copy. A
//! redirect lies in the highest branch concerned, and no layer can be added below it.
//!
//! **Inode numbers** are the objects' own with the file system's index above bit 56; a copied-up object carries the one
//! that it had. The attribute names its carrier as well, so `cp -a` within a branch makes no twins. Should two live objects
//! have one number all the same, the second gets another. A directory marked impure tells listings that its entries'
//! numbers must be asked for; all others list as fast as the file system does.
//!
//! **Cookies** are hashes of names, and listings are in that order. With neither OPENDIR nor handles, readers at different
//! positions share one listing; any of them finds its place in a newer one too, and after a remount. Numbering the names of
//! a snapshot would need to remember names for as long as somebody might come back.
//!
//! **Hard links** of lower branches (`plinks.rs`): the first copy-up of one puts a link of the copy into `.wh..wh.plnk`,
//! and lookups of the others find it there. Every lookup of a lower file with several names asks for it, in each writable
//! branch above: another union, or another host, may have made one. Records stay. Counting hidden names, so that a record
//! could go with the last, is not safe: names show again when branches come and go or somebody removes a whiteout, and a
//! record that goes too early brings lower data back.
//!
//! **Descriptors** of files are kept for the next call, since nobody tells of an open or a close, the least recently used
//! going first. Those that can write go after three to six seconds without use (`closer.rs`; its thread sleeps while there
//! are none): with one of them open a file system cannot be remounted read-only.

mod ahead;
mod asker;
mod attrs;
pub mod branch;
mod closer;
pub mod config;
mod copyup;
mod core;
mod create;
mod data;
mod error;
mod figures;
mod handles;
mod lazy;
mod listing;
mod live;
mod names;
mod node;
mod numbers;
mod outside;
mod overlay;
mod plinks;
mod policy;
mod remove;
mod rename;
mod room;
mod search;
mod slot;
#[cfg(test)]
mod tests;
mod watch;
mod whiteout;

pub use self::core::{Front, Standing, Union};
pub use asker::{asked_by, asker};
pub use config::{
    Access, BRANCHES_MAX, BadValue, BranchConfig, BranchSource, CopyUpPolicy, CreatePolicy, Layout, LazyConfig, Perm, Udba, UnionConfig,
    bytes,
};
pub use error::UnionError;
pub use figures::CopyUps;
pub use outside::Stale;
pub use overlay::{IdMap, OverlayConfig};
pub use watch::{Change, Changes, READ_BYTES, Watcher};

pub use attrs::without_set_id;

use brickraft_vocabulary::fop::{Attr, Errno, FileKind};

/// What the union's methods return.
pub type Res<T> = Result<T, Errno>;

/// The number of the root directory.
pub const ROOT_INO: u64 = 1;

/// Who asks, where owner and mode of what is made depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// File system user id.
    pub uid: u32,
    /// File system group id.
    pub gid: u32,
    /// Process id, for messages only.
    pub pid: u32,
    /// The process's umask. Give it where the kernel did not apply it (`FUSE_DONT_MASK`), else 0: a directory with a
    /// default ACL takes that instead.
    pub umask: u32,
}

/// An object as the front end knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its inode number: stable over copy-up and remount.
    pub ino: u64,
    /// With `ino`, unique over the life of the mount.
    pub generation: u64,
    /// Its attributes. `gfid` has no meaning here.
    pub attr: Attr,
}

/// One name of a directory.
#[derive(Debug)]
pub struct DirEntry<'a> {
    /// Where to go on after this entry; never 0, stable while the directory changes and over remounts.
    pub cookie: u64,
    /// The name; `.` and `..` come first.
    pub name: &'a [u8],
    /// The number that stat(2) will give.
    pub ino: u64,
    /// Its kind.
    pub kind: FileKind,
    /// With `plus`: the object, one reference counted. `None` for `.` and `..`, and for what cannot be looked up.
    pub entry: Option<Entry>,
}

/// A branch as [`Union::branches`] lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchInfo {
    /// The path, or `HOST:VOL/subdir`.
    pub label: String,
    /// What may be done with it.
    pub perm: Perm,
}

/// A change of the branches of a live union (`mount -o remount,...`).
#[derive(Clone, Debug)]
pub enum BranchChange {
    /// `append:`: at the bottom.
    Append(BranchConfig),
    /// `prepend:`: at the top.
    Prepend(BranchConfig),
    /// `add:N:`, `ins:N:`: before the N-th, counted from 0.
    Insert(usize, BranchConfig),
    /// `mod:`: another permission.
    Modify {
        /// The branch's label.
        label: String,
        /// What it becomes.
        perm: Perm,
    },
    /// `del:`.
    Delete {
        /// The branch's label.
        label: String,
    },
    /// `lazy-cpup=SIZE`, `nolazy-cpup`: no branch, but how files are copied up from now on.
    LazyCopyUp(Option<u64>),
}
