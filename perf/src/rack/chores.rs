//! The `chores` scene: work that spans subtrees, and a disk image that grows.

use super::apps::Selection;
use super::hosts::{sh, sh_within};
use super::work::{SCRIPT_MAX, record, timed_script};
use crate::fs::system::Packages;
use anyhow::{Result, ensure};
use std::time::Instant;

pub(super) const PACKAGES: Packages =
    &[("/usr/bin/qemu-img", "qemu-utils"), ("/usr/include/rdma", "linux-libc-dev"), ("/usr/include/scsi/sg.h", "libc6-dev")];

/// The tree, below /usr/include.
const HEADERS: &str = "linux/net* rdma scsi sound";
/// The directories that files are moved to, in turns.
const TARGETS: usize = 8;

/// Finds `count` files in the inbox, and moves them. Returns files per second.
fn move_files(mount: &str, count: usize) -> Result<f64> {
    let began = Instant::now();
    let listing = sh_within(&format!("find {mount}/inbox -name '*.h'"), SCRIPT_MAX)?;
    ensure!(listing.lines().count() >= count, "the inbox has fewer than {count} files");
    for (number, path) in listing.lines().take(count).enumerate() {
        std::fs::rename(path, format!("{mount}/target{}/{number}", number % TARGETS))?;
    }
    Ok(count as f64 / began.elapsed().as_secs_f64())
}

/// The first mount works, after the second has listed everything.
pub(super) fn run([a, b]: &[String; 2], selection: &Selection) -> Result<()> {
    let image_mib = selection.scale(128);
    sh(&format!("mkdir /run/tree; cd /usr/include; cp -a {HEADERS} /run/tree; head -c {image_mib}M /dev/urandom >/run/raw"))?;
    let entries = sh_within("find /run/tree", SCRIPT_MAX)?.lines().count();
    (0..TARGETS).try_for_each(|number| std::fs::create_dir(format!("{a}/target{number}")))?;
    sh(&format!("for copy in backup inbox; do cp -a /run/tree {a}/$copy; done; find {b}/"))?;
    let rate = |amount: usize, script: String| timed_script(&script).map(|took| amount as f64 / took.as_secs_f64());
    record("hard-link-backup", rate(entries, format!("cp -al {a}/backup {a}/next-backup")))?;
    record("move-files-between-trees", move_files(a, selection.scale(200)))?;
    record("qcow2-convert-MiB", rate(image_mib, format!("qemu-img convert -O qcow2 -t writeback /run/raw {a}/image.qcow2")))
}
