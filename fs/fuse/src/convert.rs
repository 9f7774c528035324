//! Between the kernel's types and ours.

use brickraft_vocabulary::fop::{Errno, FileKind, TimeSpec};
use std::time::{SystemTime, UNIX_EPOCH};

/// The greatest number that the kernel takes for an error. It drops an answer with a greater one, and the caller waits for ever.
const ERRNO_MAX: i32 = 511;

pub(super) fn errno(e: Errno) -> fuser::Errno {
    if (1..=ERRNO_MAX).contains(&e.0) { fuser::Errno::from_i32(e.0) } else { fuser::Errno::EIO }
}

pub(super) fn time_spec(t: SystemTime) -> TimeSpec {
    match t.duration_since(UNIX_EPOCH) {
        Ok(d) => TimeSpec { sec: d.as_secs().cast_signed(), nsec: d.subsec_nanos() },
        Err(before) => {
            let d = before.duration();
            let borrow = i64::from(d.subsec_nanos() > 0);
            TimeSpec { sec: -d.as_secs().cast_signed() - borrow, nsec: (1_000_000_000 - d.subsec_nanos()) % 1_000_000_000 }
        }
    }
}

/// The kind that mknod(2)'s mode names; `None` for a directory or nonsense.
pub(super) fn node_kind(mode: u32) -> Option<FileKind> {
    Some(match mode & 0o170_000 {
        0 | 0o100_000 => FileKind::File,
        0o010_000 => FileKind::Fifo,
        0o140_000 => FileKind::Socket,
        0o020_000 => FileKind::CharDevice,
        0o060_000 => FileKind::BlockDevice,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn the_kernel_gets_no_error_that_it_would_drop() {
        assert_eq!([1, 511].map(|e| errno(Errno(e)).code()), [1, 511]);
        // 512 and above are the kernel's own, as a file system below may let them slip out.
        for odd in [0, -5, 512, 524, i32::MAX] {
            assert_eq!(errno(Errno(odd)).code(), Errno::EIO.0, "{odd}");
        }
    }

    #[test]
    fn times_before_1970_count_their_nanoseconds_forwards() {
        assert_eq!(time_spec(UNIX_EPOCH - Duration::from_nanos(1)), TimeSpec { sec: -1, nsec: 999_999_999 });
        assert_eq!(time_spec(UNIX_EPOCH - Duration::from_secs(5)), TimeSpec { sec: -5, nsec: 0 });
        assert_eq!(time_spec(UNIX_EPOCH + Duration::new(1 << 33, 7)), TimeSpec { sec: 1 << 33, nsec: 7 });
    }
}
