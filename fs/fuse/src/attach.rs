//! mount(2) itself. The type shows in /proc/mounts, so that mount(8) finds our helper again, and no fusermount is needed.

use super::farewell::Farewell;
use brickraft_engine::io::uring::bare;
use brickraft_engine::mountinfo::{self, Mount};
use fuser::MountOption;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, major, makedev, minor};
use rustix::mount::{FsPickFlags, MountFlags as Kernel, UnmountFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What the kernel reads ahead of a sequential reader, KiB: its default for FUSE is 128. Over loopback that does as well, and 4 MiB does
/// worse; 1 MiB is meant for networks with latency.
const READ_AHEAD_KB: u32 = 1024;

/// Flags of a mount, as mount(8) has words for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are mount(8)'s")]
pub struct MountFlags {
    pub read_only: bool,
    pub no_suid: bool,
    pub no_dev: bool,
    pub no_exec: bool,
    pub no_atime: bool,
    pub strict_atime: bool,
    pub no_dir_atime: bool,
    pub no_sym_follow: bool,
    pub sync: bool,
    pub dir_sync: bool,
}

/// What a word does to them.
pub type SetFlag = fn(&mut MountFlags);

/// mount(8)'s words.
const WORDS: [(&str, SetFlag); 21] = [
    ("ro", |f| f.read_only = true),
    ("rw", |f| f.read_only = false),
    ("nosuid", |f| f.no_suid = true),
    ("suid", |f| f.no_suid = false),
    ("nodev", |f| f.no_dev = true),
    ("dev", |f| f.no_dev = false),
    ("noexec", |f| f.no_exec = true),
    ("exec", |f| f.no_exec = false),
    ("noatime", |f| (f.no_atime, f.strict_atime) = (true, false)),
    ("atime", |f| f.no_atime = false),
    ("relatime", |f| (f.no_atime, f.strict_atime) = (false, false)),
    ("norelatime", |f| f.no_atime = false),
    ("strictatime", |f| (f.no_atime, f.strict_atime) = (false, true)),
    ("nostrictatime", |f| f.strict_atime = false),
    ("nodiratime", |f| f.no_dir_atime = true),
    ("diratime", |f| f.no_dir_atime = false),
    ("nosymfollow", |f| f.no_sym_follow = true),
    ("symfollow", |f| f.no_sym_follow = false),
    ("sync", |f| f.sync = true),
    ("async", |f| f.sync = false),
    ("dirsync", |f| f.dir_sync = true),
];

impl MountFlags {
    /// What a word does, if it is one for a flag.
    #[must_use]
    pub fn word(name: &str) -> Option<SetFlag> {
        WORDS.iter().find(|(word, _)| *word == name).map(|(_, set)| *set)
    }

    /// All such words.
    pub fn words() -> impl Iterator<Item = &'static str> {
        WORDS.iter().map(|(word, _)| *word)
    }

    /// For a mount that fusermount makes, which knows few of them.
    pub(super) fn options(self) -> Vec<MountOption> {
        let either = |on, yes, no| if on { yes } else { no };
        vec![
            either(self.read_only, MountOption::RO, MountOption::RW),
            either(self.no_exec, MountOption::NoExec, MountOption::Exec),
            either(self.no_atime, MountOption::NoAtime, MountOption::Atime),
            either(self.sync, MountOption::Sync, MountOption::Async),
        ]
    }

    fn kernel(self) -> Kernel {
        let words = [
            (self.read_only, Kernel::RDONLY),
            (self.no_suid, Kernel::NOSUID),
            (self.no_dev, Kernel::NODEV),
            (self.no_exec, Kernel::NOEXEC),
            (self.no_atime, Kernel::NOATIME),
            (self.strict_atime, Kernel::STRICTATIME),
            (!self.no_atime && !self.strict_atime, Kernel::RELATIME),
            (self.no_dir_atime, Kernel::NODIRATIME),
            (self.no_sym_follow, Kernel::NOSYMFOLLOW),
            (self.sync, Kernel::SYNCHRONOUS),
            (self.dir_sync, Kernel::DIRSYNC),
        ];
        words.into_iter().filter(|(wanted, _)| *wanted).fold(Kernel::empty(), |all, (_, flag)| all | flag)
    }
}

/// What is mounted, and how.
#[derive(Clone, Copy, Debug)]
pub(super) struct What<'a> {
    /// The type in /proc/mounts.
    pub(super) kind: &'a str,
    pub(super) source: &'a str,
    pub(super) flags: MountFlags,
    /// SELinux's options, `context=` and the like.
    pub(super) labels: &'a [String],
}

/// Whether this kernel runs with SELinux.
pub(super) fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

fn c_string(bytes: &[u8]) -> io::Result<CString> {
    CString::new(bytes).map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "a path or mount option contains a NUL byte"))
}

/// Opens /dev/fuse and mounts it on `dir`; the kernel's first request waits on the device.
pub(super) fn attach(dir: &Path, what: What<'_>) -> io::Result<OwnedFd> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(|e| {
        let e = io::Error::from(e);
        let advice = "load the kernel's module (modprobe fuse), or give the container the device (--device /dev/fuse)";
        io::Error::new(e.kind(), format!("/dev/fuse: {e}: {advice}"))
    })?;
    let (uid, gid) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    let mut data = format!("fd={},rootmode=40000,user_id={uid},group_id={gid},allow_other,default_permissions", device.as_raw_fd());
    // mount(8) leaves them out too where the kernel has no SELinux.
    if has_selinux() {
        what.labels.iter().for_each(|label| data.extend([",", label]));
    }
    let (source, data, kind) = (c_string(what.source.as_bytes())?, c_string(data.as_bytes())?, c_string(what.kind.as_bytes())?);
    rustix::mount::mount(source.as_c_str(), dir, kind.as_c_str(), what.flags.kernel(), Some(data.as_c_str())).map_err(|e| match e {
        rustix::io::Errno::PERM => io::Error::new(io::ErrorKind::PermissionDenied, "mount(2) needs root (CAP_SYS_ADMIN)"),
        e => e.into(),
    })?;
    Ok(device)
}

/// Unmounts `dir`; a busy mount goes as soon as its last user does.
///
/// # Errors
/// What umount2(2) says.
pub fn detach(dir: &Path) -> io::Result<()> {
    // It may be this process's own mount.
    bare::carry_out(|| Ok(rustix::mount::unmount(dir, UnmountFlags::DETACH)?))
}

/// Unmounts `dir`, unless it is busy.
///
/// # Errors
/// What umount2(2) says.
pub(super) fn unmount(dir: &Path) -> io::Result<()> {
    bare::carry_out(|| Ok(rustix::mount::unmount(dir, UnmountFlags::empty())?))
}

/// Whether `dir` is on a FUSE mount whose process is gone. `ENOTCONN` from other calls does not show that: a live mount returns it for a
/// stopped volume. This request is neither cached by the kernel nor sent to a server.
#[must_use]
pub fn is_disconnected(dir: &Path) -> bool {
    use rustix::io::Errno;
    matches!(rustix::fs::getxattr(dir, super::FILLER_XATTR, &mut [0_u8; 0]), Err(Errno::NOTCONN | Errno::CONNABORTED))
}

/// Gives a live mount other flags, and its file system too, as `mount -o remount` does.
///
/// # Errors
/// What mount(2) says.
pub fn set_flags(dir: &Path, flags: MountFlags) -> io::Result<()> {
    let target = c_string(dir.as_os_str().as_bytes())?;
    Ok(rustix::mount::mount_remount(target.as_c_str(), flags.kernel(), c"")?)
}

/// Gives a mount point other flags, and leaves the file system as it is, as `mount -o remount,bind` does.
///
/// # Errors
/// What mount(2) says.
pub fn set_point_flags(dir: &Path, flags: MountFlags) -> io::Result<()> {
    let target = c_string(dir.as_os_str().as_bytes())?;
    Ok(rustix::mount::mount_remount(target.as_c_str(), flags.kernel() | Kernel::BIND, c"")?)
}

/// A line of /proc/self/mountinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// The number of the file system.
    pub device: u64,
    /// Where it is mounted.
    pub point: PathBuf,
    /// Its type.
    pub kind: String,
    /// What is mounted, as whoever mounted it named that.
    pub source: String,
    /// Flags of this mount point, with those of the file system.
    pub flags: MountFlags,
    /// The file system itself is read-only, wherever it is mounted.
    pub read_only: bool,
}

impl Mounted {
    fn new(Mount { device, point, kind, source, options, super_options, .. }: Mount) -> Self {
        // Without a word for it, strictatime is meant.
        let mut flags = MountFlags { strict_atime: true, ..MountFlags::default() };
        // Whichever of both says `ro` is right.
        let words = options.iter().chain(&super_options).map(String::as_str).filter(|word| *word != "rw");
        words.filter_map(MountFlags::word).for_each(|set| set(&mut flags));
        Self { device, point, kind, source: source.to_string_lossy().into_owned(), flags, read_only: super_options.contains("ro") }
    }
}

/// All that is mounted where this process sees it; of several on one directory the topmost comes last.
///
/// # Errors
/// Where there is no /proc.
pub fn mounts() -> io::Result<Vec<Mounted>> {
    Ok(mountinfo::read("self")?.into_iter().map(Mounted::new).collect())
}

/// A mounted file system of ours.
#[derive(Debug)]
pub(super) struct Place {
    device: u64,
    farewell: Farewell,
}

impl Place {
    /// What was just mounted on `dir`.
    pub(super) fn new(dir: &Path, farewell: Farewell) -> io::Result<Self> {
        Ok(Self { device: device_of(dir)?, farewell })
    }

    /// The number of the file system.
    pub(super) const fn device(&self) -> u64 {
        self.device
    }

    /// Where it is mounted.
    fn points(&self) -> io::Result<Vec<Mounted>> {
        let mut all = mounts()?;
        all.retain(|m| m.device == self.device);
        Ok(all)
    }

    /// Its root by any mount point that nothing else lies over.
    fn root(&self) -> io::Result<OwnedFd> {
        for Mounted { point, .. } in self.points()? {
            if let Ok(root) = rustix::fs::open(&point, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
                && device_at(&root, Path::new(""))? == self.device
            {
                return Ok(root);
            }
        }
        Err(io::Error::other("the mount point is no longer visible to the mount's process, or another file system is mounted over it"))
    }
}

/// The number of the file system at `dir`, without a question to who serves it. That may be this process: if it were killed meanwhile, it would
/// wait for its own answer, and never end.
pub(super) fn device_of(dir: &Path) -> io::Result<u64> {
    device_at(rustix::fs::CWD, dir)
}

fn device_at(at: impl AsFd, path: &Path) -> io::Result<u64> {
    let known = rustix::fs::statx(at, path, AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH, StatxFlags::empty())?;
    Ok(makedev(known.stx_dev_major, known.stx_dev_minor))
}

/// Whether nothing can be written to the file system, wherever it is mounted.
pub(super) fn is_read_only(place: &Place) -> io::Result<bool> {
    place.points()?.first().map(|m| m.read_only).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// A remount of the file system that changes no flag but this one, and none of its mount points. The kernel drops all names that nobody uses.
pub(super) fn remount(place: &Place, read_only: Option<bool>) -> io::Result<()> {
    let _pause = place.farewell.pause();
    // It has to write what is left to write first: to this process.
    bare::carry_out(|| {
        let system = fspick(place.root()?, c"", FsPickFlags::FSPICK_CLOEXEC | FsPickFlags::FSPICK_EMPTY_PATH)?;
        if let Some(read_only) = read_only {
            fsconfig_set_flag(&system, if read_only { c"ro" } else { c"rw" })?;
        }
        Ok(fsconfig_reconfigure(&system)?)
    })
}

/// Lets the kernel read further ahead; without the right to, it does not.
pub(super) fn read_ahead(device: u64) {
    let file = format!("/sys/class/bdi/{}:{}/read_ahead_kb", major(device), minor(device));
    if let Err(e) = std::fs::write(file, READ_AHEAD_KB.to_string()) {
        tracing::info!(%e, "cannot set the kernel's read-ahead size");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_mounts_is_read() {
        let read = |line: &str| mountinfo::parse(line.as_bytes()).pop().map(Mounted::new);
        let line = r"36 35 0:300 / /a\040b\134c ro,nosuid,relatime,nosymfollow shared:1 master:2 - fuse.aufs none rw,user_id=0,dirsync";
        let flags = MountFlags { read_only: true, no_suid: true, no_sym_follow: true, dir_sync: true, ..MountFlags::default() };
        let (kind, source) = ("fuse.aufs".to_owned(), "none".to_owned());
        let wanted = Mounted { device: makedev(0, 300), point: r"/a b\c".into(), kind, source, flags, read_only: false };
        assert_eq!(read(line), Some(wanted));
        let plain = read("1 2 8:1 / / rw - ext4 /dev/sda1 ro").expect("reads");
        assert!(plain.flags.strict_atime && plain.flags.read_only && plain.read_only);
        for bad in ["", "1 2 8:1 / /", "1 2 8 / / rw - ext4 x rw"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert!(mounts().expect("read").iter().any(|m| m.point == Path::new("/")));
    }
}
