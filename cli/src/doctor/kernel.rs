//! What the kernel can do.

use brickraft_engine::io::uring::Driver;
use std::path::Path;
use std::process::Command;

/// See the module's text.
#[derive(Clone, Debug)]
pub(super) struct Kernel {
    /// `6.12.3-amd64`.
    pub(super) release: String,
    /// Why io_uring cannot be used.
    pub(super) io_uring: Result<(), String>,
    /// The sysctl `kernel.io_uring_disabled` is set.
    pub(super) io_uring_disabled: bool,
    /// There is FUSE.
    pub(super) fuse: bool,
    /// The switch of FUSE over io_uring; `None`: there is none.
    pub(super) fuse_uring: Option<bool>,
    /// FUSE passthrough was built in; `None`: the kernel does not tell.
    pub(super) passthrough: Option<bool>,
}

impl Kernel {
    /// `(6, 12)`.
    pub(super) fn version(&self) -> (u32, u32) {
        let mut numbers = self.release.split(['.', '-']).map_while(|n| n.parse().ok());
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }
}

pub(super) fn look() -> Kernel {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned();
    let switch = std::fs::read_to_string("/sys/module/fuse/parameters/enable_uring").ok();
    Kernel {
        io_uring: Driver::new(2).map(drop).map_err(|e| e.to_string()),
        io_uring_disabled: std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|value| value.trim() != "0"),
        fuse: Path::new("/dev/fuse").exists(),
        fuse_uring: switch.map(|s| s.starts_with('Y')),
        passthrough: config(&release).map(|config| config.lines().any(|l| l == "CONFIG_FUSE_PASSTHROUGH=y")),
        release,
    }
}

/// What the kernel was built with, where that can be found.
fn config(release: &str) -> Option<String> {
    std::fs::read_to_string(format!("/boot/config-{release}")).ok().or_else(|| {
        let unpacked = Command::new("zcat").arg("/proc/config.gz").output().ok().filter(|o| o.status.success())?;
        String::from_utf8(unpacked.stdout).ok()
    })
}
