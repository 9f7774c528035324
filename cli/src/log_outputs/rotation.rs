//! etcd's `--enable-log-rotation`: a log file that is put aside once it is large, and the old ones removed.
//!
//! No crate offers etcd's (lumberjack's) behaviour: rotation by size to `NAME-TIME.EXT`, pruned by both count and age.
//! `tracing-appender` rotates by time only, `log4rs` and `logroller` number their files, and `flexi_logger` prunes by count or by age
//! and joins with `_`. `file-rotate` appends its suffix after the extension; a custom scheme for it would be most of this file.

use anyhow::{Result, anyhow, bail, ensure};
use serde::Deserialize;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};
use time::OffsetDateTime;

/// `--log-rotation-config-json`, with etcd's names and defaults.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Rotation {
    /// In mebibytes.
    #[serde(rename = "maxsize")]
    size_max_mb: u64,
    /// Days after which an old file goes; 0: never.
    #[serde(rename = "maxage")]
    age_max_days: u64,
    /// How many old files are kept; 0: all.
    #[serde(rename = "maxbackups")]
    old_max: usize,
    localtime: bool,
    compress: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Self { size_max_mb: 100, age_max_days: 0, old_max: 0, localtime: false, compress: false }
    }
}

impl Rotation {
    /// # Errors
    /// What is wrong with the text.
    pub(super) fn parse(json: &str) -> Result<Self> {
        let parsed: Self = serde_json::from_str(json).map_err(|e| {
            let example = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "compress": false}"#;
            anyhow!("--log-rotation-config-json={json}: invalid at column {}; expected JSON such as {example}", e.column())
        })?;
        ensure!(parsed.size_max_mb > 0, "--log-rotation-config-json: maxsize must be at least 1 (megabyte)");
        if parsed.localtime {
            bail!("--log-rotation-config-json: localtime is not supported yet; rotated files are named in UTC");
        }
        Ok(parsed)
    }
}

/// A log file that is rotated.
#[derive(Debug)]
pub(super) struct Rotating {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Rotation,
}

pub(super) fn open(path: &Path) -> std::io::Result<File> {
    File::options().append(true).create(true).open(path)
}

impl Rotating {
    pub(super) fn new(path: &Path, rotation: Rotation) -> std::io::Result<Self> {
        let file = open(path)?;
        let bytes = file.metadata()?.len();
        Ok(Self { path: path.to_owned(), file, bytes, rotation })
    }

    /// Appends a line; a new file begins before one that would make this one too large. Where that fails, the old file grows on.
    pub(super) fn write(&mut self, line: &[u8]) -> std::io::Result<()> {
        let bytes_max = self.rotation.size_max_mb.saturating_mul(1 << 20);
        if self.bytes > 0 && self.bytes + line.len() as u64 > bytes_max {
            // Tried again after as much more.
            self.bytes = 0;
            self.put_aside(OffsetDateTime::now_utc())?;
        }
        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }

    /// The start and the end of old files' names: `etcd-` and `.log` of `etcd.log`.
    fn around(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        (format!("{stem}-"), self.path.extension().map(|e| format!(".{}", e.to_string_lossy())).unwrap_or_default())
    }

    fn put_aside(&mut self, now: OffsetDateTime) -> std::io::Result<()> {
        let (start, end) = self.around();
        let (date, ms) = (now.date(), now.millisecond());
        let time = format!("{date}T{:02}-{:02}-{:02}.{ms:03}", now.hour(), now.minute(), now.second());
        let old = self.path.with_file_name(format!("{start}{time}{end}"));
        fs::rename(&self.path, &old)?;
        self.file = open(&self.path)?;
        let mut kept = self.old()?;
        let too_many = if self.rotation.old_max == 0 { 0 } else { kept.len().saturating_sub(self.rotation.old_max) };
        for path in kept.drain(..too_many).chain(self.outdated()?) {
            let _ = fs::remove_file(path);
        }
        if self.rotation.compress {
            // Not in the way of who logs. Without gzip, the file stays as it is.
            std::thread::spawn(move || Command::new("gzip").arg(old).stdin(Stdio::null()).stderr(Stdio::null()).status());
        }
        Ok(())
    }

    /// The files that were put aside, the oldest first: their names are their times.
    fn old(&self) -> std::io::Result<Vec<PathBuf>> {
        let (start, end) = self.around();
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let is_old = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let name = name.strip_suffix(".gz").unwrap_or(&name);
            let time = name.strip_prefix(&start).and_then(|rest| rest.strip_suffix(&end));
            // 2026-01-31T23-59-59.999
            time.is_some_and(|t| t.len() == 23 && t.chars().all(|c| c.is_ascii_digit() || "-T.".contains(c)))
        };
        let mut old: Vec<PathBuf> = fs::read_dir(dir)?.flatten().map(|e| e.path()).filter(is_old).collect();
        old.sort();
        Ok(old)
    }

    fn outdated(&self) -> std::io::Result<Vec<PathBuf>> {
        let Some(age) = self.rotation.age_max_days.checked_mul(24 * 3600).filter(|s| *s > 0).map(Duration::from_secs) else {
            return Ok(Vec::new());
        };
        let is_outdated = |path: &PathBuf| {
            let written = path.metadata().and_then(|m| m.modified()).unwrap_or_else(|_| SystemTime::now());
            written.elapsed().is_ok_and(|elapsed| elapsed > age)
        };
        Ok(self.old()?.into_iter().filter(is_outdated).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_configuration_is_read() {
        let etcds = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        assert_eq!(Rotation::parse(etcds).expect("etcd's default"), Rotation::default());
        for bad in ["", "{", r#"{"maxsize": "x"}"#, r#"{"maxsize": 0}"#, r#"{"max-size": 1}"#, r#"{"localtime": true}"#] {
            assert!(Rotation::parse(bad).is_err_and(|e| format!("{e:#}").contains("--log-rotation-config-json")), "{bad}");
        }
    }

    #[test]
    fn a_large_file_is_put_aside_and_old_ones_go() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("server.log");
        let another = dir.path().join("server-notes.log");
        fs::write(&another, "").expect("write");
        let rotation = Rotation { size_max_mb: 1, old_max: 2, ..Rotation::default() };
        let mut log = Rotating::new(&path, rotation.clone()).expect("open");
        let line = |n: usize| [vec![b'a'; (1 << 20) - 9], format!("{n:08}\n").into_bytes()].concat();
        for n in 0..5 {
            log.write(&line(n)).expect("write");
            // Names have milliseconds.
            std::thread::sleep(Duration::from_millis(3));
        }
        let old = log.old().expect("list");
        let ends = |path: &PathBuf| fs::read(path).expect("read").ends_with(b"3\n");
        assert!(old.len() == 2 && old.last().is_some_and(ends) && another.exists(), "{old:?}");
        assert!(fs::read(&path).expect("read").ends_with(b"00000004\n"));
        // A server that starts again goes on with the file that it finds.
        let mut log = Rotating::new(&path, Rotation { compress: true, ..rotation }).expect("open");
        log.write(b"short\n").expect("write");
        assert_eq!(fs::read(&path).expect("read"), b"short\n");
    }
}
