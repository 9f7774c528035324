//! What a test needs from the machine. A test declares it as `#[ignore = "needs A, B"]`, so it can never pass without having run.

use anyhow::{Result, ensure};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Names the directory of the released programs, which are too large for the repository.
const RELEASED: &str = "BRICKRAFT_RELEASED";

/// The prerequisite of tests that are too heavy for the other commands.
const SOAK: &str = "soak";

/// Whether a test that is ignored for this reason runs only in `cargo xtask soak`.
pub(crate) fn needs_soak(reason: &str) -> bool {
    reason.strip_prefix("needs ").is_some_and(|needs| needs.split(", ").any(|need| need == SOAK))
}

/// Whether a test that is ignored for this reason can run here.
pub(crate) fn are_met(reason: &str, is_soak: bool) -> bool {
    reason.strip_prefix("needs ").is_some_and(|needs| needs.split(", ").all(|need| if need == SOAK { is_soak } else { is_met(need) }))
}

fn is_met(need: &str) -> bool {
    match need {
        "root" => is_root(),
        "FUSE over io_uring" => {
            let is_forbidden = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|value| value.trim() == "2");
            Path::new("/sys/module/fuse/parameters/enable_uring").exists() && !is_forbidden
        }
        "the released programs" => released().is_ok_and(|dir| dir.is_some()),
        "/var/tmp on a disk" => Command::new("stat").args(["-fc%T", "/var/tmp"]).output().is_ok_and(|kind| kind.stdout != b"tmpfs\n"),
        // An unknown phrase must not keep a test from ever running.
        program => program.contains(' ') || found(program),
    }
}

/// Whether this process runs as root.
pub(crate) fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
}

/// Whether a program is installed.
pub(crate) fn found(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let extra = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(extra).any(|dir| dir.join(program).is_file())
}

/// The directory of the released programs, if the variable names one.
pub(crate) fn released() -> Result<Option<PathBuf>> {
    let Some(dir) = std::env::var_os(RELEASED).filter(|dir| !dir.is_empty()).map(PathBuf::from) else { return Ok(None) };
    ensure!(dir.is_dir(), "{RELEASED}={}: not a directory; unset it to leave the upgrade tests out", dir.display());
    Ok(Some(dir))
}

#[cfg(test)]
mod tests {
    use super::{are_met, needs_soak};

    #[test]
    fn a_test_runs_only_if_all_of_its_needs_are_met() {
        assert!(are_met("needs soak, sh", true) && !are_met("needs soak, sh", false) && !are_met("needs soak, no-such-program", true));
        assert!(needs_soak("needs sh, soak") && !needs_soak("needs sh"));
        let are_met = |reason| are_met(reason, false);
        assert!(are_met("needs sh") && are_met("needs sh, something misspelled"));
        assert!(!are_met("needs sh, no-such-program") && !are_met("too slow") && !are_met(""));
    }
}
