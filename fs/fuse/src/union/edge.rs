//! The state of a mounted union, and what its operations (`operations`) share.

use super::UnionMountOptions;
use super::cache::{Kernel, drop_attributes};
use super::lifetime::Lifetimes;
use super::opens::{Candidate, Looked, Opens, PASSED_BYTES_MIN};
use super::owners::Owners;
use super::relief::Relief;
use super::running::runs;
use crate::filesystem::Open;
use brickraft_engine::io::uring::fuse::FuseBacking;
use brickraft_union::{Front, ROOT_INO, Res, Standing, Udba, Union, asker, without_set_id};
use brickraft_vocabulary::caller::{ELSEWHERE, may_wait};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, SetAttr};
use fuser::{FileHandle, FopenFlags};
use rustix::fs::{AtFlags, OFlags, StatxAttributes, StatxFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, Weak};

/// Attributes of a union as a whole, on its root: read them with getfattr(1).
const XATTR: &str = "user.brickraft.";

/// OPEN.
pub(super) struct OpenCall {
    pub(super) node: u64,
    /// open(2)'s.
    pub(super) flags: u32,
    /// A truncation takes set-id bits away.
    pub(super) kill_priv: bool,
}

impl OpenCall {
    const fn write(&self) -> bool {
        self.flags & OFlags::ACCMODE.bits() != OFlags::RDONLY.bits()
    }

    const fn truncate(&self) -> bool {
        self.flags & OFlags::TRUNC.bits() != 0
    }
}

/// A union at its mount.
pub(super) struct Edge {
    pub(super) union: Arc<Union>,
    pub(super) options: UnionMountOptions,
    pub(super) kernel: Arc<Kernel>,
    /// How long names and attributes may live in the kernel.
    pub(super) life: Lifetimes,
    pub(super) relief: Arc<Relief>,
    /// Open files, with `passthrough` alone.
    pub(super) opens: Arc<Opens>,
    pub(super) owners: Owners,
    /// The kernel passes files through.
    pub(super) passes: OnceLock<bool>,
    /// Requests come by rings.
    pub(super) ring: bool,
    /// The number of the mounted file system, once it is.
    pub(super) mounted: OnceLock<u64>,
    /// The connection, for notifications and backing files.
    pub(super) device: Arc<OwnedFd>,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge").field("options", &self.options).finish_non_exhaustive()
    }
}

/// What the union tells of beyond its answers.
pub(super) struct News(pub(super) Weak<Edge>);

impl Front for News {
    fn attributes_changed(&self, ino: u64) {
        if let Some(edge) = self.0.upgrade() {
            [ino].into_iter().chain(edge.opens.moved(ino)).for_each(|node| drop_attributes(&edge.device, node));
        }
    }

    fn synced(&self, ino: u64, synced: Res<()>) -> Res<()> {
        let Some(edge) = self.0.upgrade() else { return synced };
        edge.opens.losses.tell((edge.mounted.get().copied().unwrap_or_default(), ino), asker(), synced)
    }
}

impl Edge {
    /// Open files, if files are opened here.
    pub(super) fn opens(&self) -> Option<&Opens> {
        self.passes.get().is_some_and(|p| *p).then_some(&*self.opens)
    }

    /// The inode number of a node: the same, but for moved files.
    pub(super) fn ino(&self, node: u64) -> u64 {
        self.opens().map_or(node, |o| o.inode(node))
    }

    /// The node of an inode.
    pub(super) fn node(&self, ino: u64) -> u64 {
        self.opens().map_or(ino, |o| o.node(ino))
    }

    /// OPEN, where files are opened.
    pub(super) fn open_file(&self, call: &OpenCall) -> Res<Open> {
        let opens = self.opens().ok_or(Errno::ENOSYS)?;
        let (node, write) = (call.node, call.write());
        let small = if write || call.truncate() { None } else { opens.open_small(node) };
        let answer = match small {
            Some(answer) => answer,
            None => {
                let ino = self.ino(node);
                self.prepare(ino, call)?;
                let (looked, known) = (self.look(ino, opens.is_passed(node), write)?, opens.is_written_past(ino));
                let answer = opens.open(node, write, &looked, |file| FuseBacking::new(Arc::clone(&self.device), file));
                if !known && opens.is_written_past(ino) {
                    // From here on they are short-lived.
                    drop_attributes(&self.device, node);
                }
                answer
            }
        };
        answer.opened().ok_or(Errno::ESTALE)
    }

    /// Opens a file that was just created.
    pub(super) fn open_made(&self, ino: u64) -> Res<Open> {
        let Some(opens) = self.opens() else { return Ok(Open::new(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE)) };
        opens.open(self.node(ino), true, &Looked::Unfit, |_| Err(io::ErrorKind::Unsupported.into())).opened().ok_or(Errno::ESTALE)
    }

    /// What has to be done before a file can be opened: what is opened for writing is copied up first, so that this is where errors show.
    fn prepare(&self, ino: u64, call: &OpenCall) -> Res<()> {
        let changes = call.write() || call.truncate();
        // A program that runs is not to be cut off. Of who opens it for writing the kernel has seen to that.
        let may_run = call.truncate() && !call.write();
        if !may_wait() {
            match self.union.standing(ino, false) {
                Standing::Busy => return Err(ELSEWHERE),
                Standing::Settled { writable } if may_run || changes && !writable => return Err(ELSEWHERE),
                Standing::Settled { .. } => {}
            }
        }
        if call.truncate() {
            if may_run && self.mounted.get().is_some_and(|device| runs((*device, ino))) {
                return Err(Errno::ETXTBSY);
            }
            let set = SetAttr { size: Some(0), ..SetAttr::default() };
            return self.relief.patiently(|| self.set_attr(ino, &set, call.kill_priv)).map(drop);
        }
        if changes { self.relief.patiently(|| self.union.open_for_writing(ino)) } else { Ok(()) }
    }

    /// SETATTR; `kill_priv`: set-id bits go for another reason than a new owner.
    pub(super) fn set_attr(&self, ino: u64, set: &SetAttr, kill_priv: bool) -> Res<Attr> {
        // Who writes past us keeps the bits.
        if set.mode.is_some_and(|mode| without_set_id(mode).is_some()) && self.opens().is_some_and(|opens| opens.has_passed_writers(ino)) {
            return Err(Errno::ETXTBSY);
        }
        let owner = set.mode.is_none() && (set.uid.is_some() || set.gid.is_some());
        let attr = self.union.setattr(ino, set, kill_priv || owner);
        if set.size.is_some()
            && let Some(opens) = self.opens()
        {
            opens.resized(opens.node(ino));
        }
        attr
    }

    /// Whether a file is one to pass through; `passed`: it is, and has to be for others too, even if it was cut off since.
    fn look(&self, ino: u64, passed: bool, write: bool) -> Res<Looked> {
        let attr = self.union.getattr(ino)?;
        // Set-id bits fall when somebody writes; what the kernel writes by itself it writes as this process, which may keep them.
        if attr.kind != FileKind::File || write && without_set_id(attr.mode).is_some() {
            return Ok(Looked::Unfit);
        }
        if attr.size < PASSED_BYTES_MIN && !passed {
            return Ok(Looked::Small);
        }
        let Some((file, writable)) = self.relief.patiently(|| self.union.backing(ino))? else { return Ok(Looked::Unfit) };
        let found = rustix::fs::statx(&*file, c"", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
        // The kernel does not ask what lies below whether it can be written to but at its end.
        if found.stx_attributes.contains(StatxAttributes::APPEND) {
            return Ok(Looked::Unfit);
        }
        let device = rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor);
        Ok(Looked::Fit(Candidate { file, id: (device, found.stx_ino), writable }))
    }

    /// What the mount's root tells about the union; `None` for a name that is not ours.
    pub(super) fn own_xattr(&self, ino: u64, name: &[u8]) -> Option<Res<Vec<u8>>> {
        let name = std::str::from_utf8(name).ok()?.strip_prefix(XATTR)?;
        if ino != ROOT_INO {
            return None;
        }
        let config = self.union.config();
        Some(Ok(match name {
            "branches" => {
                let all: Vec<String> = self.union.branches().iter().map(|b| format!("{}={}", b.label, b.perm)).collect();
                all.join("\n").into_bytes()
            }
            "create" => config.create.to_string().into_bytes(),
            "cpup" => config.copyup.to_string().into_bytes(),
            "udba" if config.udba != Udba::None && !self.options.caching.notify => Udba::Reval.to_string().into_bytes(),
            "watched" => self.union.watched().to_string().into_bytes(),
            "scouted" => self.union.scouted().to_string().into_bytes(),
            "invalidated" => {
                let (sent, everything) = self.kernel.counts();
                format!("{sent} {everything}").into_bytes()
            }
            "udba" => config.udba.to_string().into_bytes(),
            "lazy_cpup" => config.lazy.cpup.map_or_else(|| "off".to_owned(), |bytes| bytes.to_string()).into_bytes(),
            "layout" => config.layout.to_string().into_bytes(),
            "pid" => std::process::id().to_string().into_bytes(),
            "version" => env!("CARGO_PKG_VERSION").as_bytes().to_vec(),
            _ => return Some(Err(Errno::ENODATA)),
        }))
    }
}
