//! The helper that umount(8) calls, `/sbin/umount.TYPE DIR [-flnrv] [-N NAMESPACE] [-t TYPE]`: it returns once the mount's process has
//! written everything.

use super::{lingering, mounted_on};
use anyhow::{Context, Result};
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};

/// Where umount(8) looks for the helper of a type.
const HELPER: &str = "/sbin/umount.";

/// The helper's command line as `brickraft mount --umount`.
pub(super) fn words(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().skip(1);
    let mut words = ["brickraft", "mount", "--umount", "none"].map(OsString::from).to_vec();
    words.extend(args.next());
    for flag in args {
        let mut word = OsString::from("--umount-flag=");
        word.push(flag);
        words.push(word);
    }
    words
}

/// Has umount(8) do its work without a helper, and waits for the mount's process unless the unmount is lazy.
pub(super) fn run(dir: &Path, flags: &[OsString]) -> Result<()> {
    let mounted = mounted_on(dir)?;
    let record = mounted.as_ref().and_then(|mounted| lingering::open_record(mounted.device));
    let mut umount = Command::new("/bin/umount");
    let status = umount.args(["--internal-only", "--no-canonicalize"]).args(flags).arg(dir).status().context("run umount")?;
    if !status.success() {
        // It has printed why.
        std::process::exit(status.code().unwrap_or(1));
    }
    match mounted {
        Some(mounted) if !flags.iter().any(|flag| flag == "-l") => lingering::wait_for_device(mounted.device, record),
        _ => Ok(()),
    }
}

/// Makes umount(8) find the helper for the mount on `dir`, if that is installed.
///
/// Unless mount(8)'s own table has an entry for a mount, umount(8) takes its type from statfs(2). That gives only "fuse", and waits for the
/// servers. With `network`, the entry also tells systemd to unmount it before it stops the network.
pub(super) fn register(dir: &Path, network: bool) {
    let Ok(Some(mounted)) = mounted_on(dir) else { return };
    if !Path::new(&format!("{HELPER}{}", mounted.kind)).exists() || !rustix::process::geteuid().is_root() {
        return;
    }
    let options = if network { "x-brickraft,_netdev" } else { "x-brickraft" };
    let mut mount = Command::new("/bin/mount");
    mount.args(["--fake", "--internal-only", "--no-canonicalize", "-t", &mounted.kind, "-o", options, "--source", &mounted.source]);
    match mount.arg("--target").arg(dir).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => {}
        failed => tracing::warn!("umount may not wait for this mount: mount --fake failed: {failed:?}"),
    }
}
