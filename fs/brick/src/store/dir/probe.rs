//! Measures the [`Limits`] of a brick's file system by trying them out in `.brickraft/tmp`. They depend on how it was formatted,
//! not only on its type.

use crate::store::{Limits, XATTR_GFID, xattr_cost};
use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::{Errno, Result};
use std::fs::File;

const FILE: &str = "tmp/probe";
const SYMLINK: &str = "tmp/probe-link";
/// With less free space, a full disk could be mistaken for a limit.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// Linux's own bounds.
const SYMLINK_BYTES_MAX: u64 = 4095;
const XATTR_VALUE_BYTES_MAX: u64 = 65_536;

/// `private` is the directory `.brickraft`. What a crash leaves in `tmp` is removed at the next start.
pub(super) fn limits(private: &File) -> Result<Limits> {
    let vfs = fs::fstatvfs(private)?;
    if vfs.f_blocks != 0 && vfs.f_bfree.saturating_mul(vfs.f_frsize) < FREE_BYTES_MIN {
        return Err(Errno::NOSPC);
    }
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = File::from(fs::openat(private, FILE, flags, Mode::from_raw_mode(0o600))?);
    fs::unlinkat(private, FILE, AtFlags::empty())?;
    let (xattr_bytes, xattrs_bytes) = xattr_limits(&file)?;
    let has_mode = |mode| fits(fs::fallocate(&file, mode, 0, 4096), &[Errno::OPNOTSUPP]);
    Ok(Limits {
        name_bytes: vfs.f_namemax,
        symlink_bytes: largest(SYMLINK_BYTES_MAX, |bytes| symlink_fits(private, bytes))?,
        // lseek refuses offsets beyond the largest file.
        file_bytes: largest(i64::MAX.cast_unsigned(), |at| fits(fs::seek(&file, SeekFrom::Start(at)).map(drop), &[Errno::INVAL]))?,
        links: links(&file)?,
        xattr_bytes,
        xattrs_bytes,
        time_min: stored_time(&file, i64::MIN, 0)?.0,
        time_max: stored_time(&file, i64::MAX, 0)?.0,
        time_step_ns: 1_000_000_000 - stored_time(&file, 1_000_000_000, 999_999_999)?.1,
        reserves: has_mode(FallocateFlags::empty())?,
        punches: has_mode(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE)?,
        zeroes: has_mode(FallocateFlags::ZERO_RANGE)?,
    })
}

/// Whether a call succeeded. Errors other than `refusals` say nothing about a limit, and end the probe.
fn fits(result: Result<()>, refusals: &[Errno]) -> Result<bool> {
    match result {
        Err(e) if refusals.contains(&e) => Ok(false),
        other => other.map(|()| true),
    }
}

/// The largest number up to `max` that fits, by bisection.
fn largest(max: u64, fits: impl Fn(u64) -> Result<bool>) -> Result<u64> {
    if fits(max)? {
        return Ok(max);
    }
    let (mut good, mut bad) = (0, max);
    while bad - good > 1 {
        let middle = good + (bad - good) / 2;
        *(if fits(middle)? { &mut good } else { &mut bad }) = middle;
    }
    Ok(good)
}

fn symlink_fits(private: &File, bytes: u64) -> Result<bool> {
    let made = fs::symlinkat(vec![b'x'; bytes as usize], private, SYMLINK);
    fits(made.and_then(|()| fs::unlinkat(private, SYMLINK, AtFlags::empty())), &[Errno::NAMETOOLONG])
}

/// The limit for one extended attribute, and for all of an object.
fn xattr_limits(file: &File) -> Result<(u64, u64)> {
    const NAMES: [&str; 2] = ["trusted.a", "trusted.b"];
    let set = |name: &str, bytes: u64| {
        fits(fs::fsetxattr(file, name, &vec![1; bytes as usize], XattrFlags::empty()), &[Errno::NOSPC, Errno::TOOBIG, Errno::RANGE])
    };
    // Every object has this one.
    fs::fsetxattr(file, XATTR_GFID, &[0; super::seal::record::RECORD_BYTES], XattrFlags::empty())?;
    let value_bytes = largest(XATTR_VALUE_BYTES_MAX, |bytes| set(NAMES[0], bytes))?;
    let one = if value_bytes == XATTR_VALUE_BYTES_MAX { u64::MAX } else { xattr_cost(NAMES[0].as_bytes(), value_bytes as usize) };
    // Where a second one of that size does not fit, they all share the space.
    Ok((one, if set(NAMES[1], value_bytes)? { u64::MAX } else { one }))
}

/// Too many to try out, so this goes by the file system's type, as pathconf(3) does. One link is the index's.
fn links(file: &File) -> Result<u64> {
    const EXT4: u32 = 0xef53;
    const BTRFS: u32 = 0x9123_683e;
    #[allow(clippy::unnecessary_cast, reason = "the field's type differs between architectures")]
    let kind = fs::fstatfs(file)?.f_type as u32;
    Ok(match kind {
        EXT4 => 65_000 - 1,
        BTRFS => 65_535 - 1,
        _ => u64::MAX,
    })
}

/// The seconds and nanoseconds that the file system makes of an mtime.
#[allow(clippy::unnecessary_cast, reason = "the types of stat's fields differ between architectures")]
fn stored_time(file: &File, tv_sec: i64, nsec: u32) -> Result<(i64, u32)> {
    let time = Timespec { tv_sec, tv_nsec: nsec.into() };
    fs::futimens(file, &Timestamps { last_access: time, last_modification: time })?;
    let stat = fs::fstat(file)?;
    Ok((stat.st_mtime as i64, stat.st_mtime_nsec as u32))
}
