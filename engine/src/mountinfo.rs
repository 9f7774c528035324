//! The kernel's table of mounts, /proc/PID/mountinfo. Reading it touches no mounted file system.

use procfs_core::process::MountInfo;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of the table.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Mount {
    /// The mount's ID, as in /proc/PID/fdinfo.
    pub id: i32,
    /// The file system's device number.
    pub device: u64,
    /// The mount point.
    pub point: PathBuf,
    /// The file system's type.
    pub kind: String,
    /// What is mounted, or `none`.
    pub source: OsString,
    /// The options of this mount point, each `NAME` or `NAME=VALUE`.
    pub options: BTreeSet<String>,
    /// The options of the file system, in the same form.
    pub super_options: BTreeSet<String>,
}

/// The mounts that `process` (a PID, or `self`) sees. Of several on one directory, the topmost comes last.
///
/// # Errors
/// The process has exited, or /proc is not mounted.
pub fn read(process: impl std::fmt::Display) -> io::Result<Vec<Mount>> {
    let path = format!("/proc/{process}/mountinfo");
    std::fs::read(&path).map(|table| parse(&table)).map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))
}

/// Parses a table, and skips malformed lines.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<Mount> {
    let option = |(name, value): (String, Option<String>)| value.map(|value| format!("{name}={value}")).unwrap_or(name);
    let mount = |line| {
        let info = MountInfo::from_line(line).ok()?;
        let (major, minor) = info.majmin.split_once(':')?;
        Some(Mount {
            id: info.mnt_id,
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            point: decode(info.mount_point.to_str()?).into(),
            kind: info.fs_type,
            source: decode(info.mount_source.as_deref().unwrap_or("none")),
            options: info.mount_options.into_iter().map(option).collect(),
            super_options: info.super_options.into_iter().map(option).collect(),
        })
    };
    // The parser takes text, but paths are bytes. Latin-1 preserves them all.
    table.iter().copied().map(char::from).collect::<String>().lines().filter_map(mount).collect()
}

/// Undoes Latin-1, and the kernel's octal escapes of white space and backslashes, which the parser leaves in place.
fn decode(field: &str) -> OsString {
    let mut bytes = Vec::new();
    for (index, part) in field.split('\\').enumerate() {
        let escaped = part.get(..3).filter(|_| index > 0).and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.extend(escaped);
        bytes.extend(part.chars().skip(escaped.map_or(0, |_| 3)).map(|c| c as u8));
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_keep_every_byte() {
        let table =
            b"6 1 8:1 / /\xff\xa0\xc3\xa9\\040-\\040\\012\\134040 rw - ext4 127.0.0.1:a\\011b rw,barrier=0\nbad\n7 1 0:9 / /b ro - tmpfs  rw\n";
        let [odd, nameless] = &parse(table)[..] else { panic!("expected two mounts") };
        assert_eq!(odd.point.as_os_str().as_encoded_bytes(), b"/\xff\xa0\xc3\xa9 - \n\\040");
        assert_eq!([&odd.source, &nameless.source], ["127.0.0.1:a\tb", "none"]);
        assert!(odd.super_options.contains("barrier=0") && nameless.options.contains("ro"));
    }
}
