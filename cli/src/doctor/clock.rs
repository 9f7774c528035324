//! Who keeps the clock right.

use std::path::Path;
use std::process::Command;

/// Programs that do.
const KEEPERS: [&str; 7] = ["chronyd", "ntpd", "systemd-timesyn", "openntpd", "ntp-daemon", "ptp4l", "phc2sys"];

/// See the module's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Clock {
    /// The kernel says that it is synchronised.
    Synchronised,
    /// A program is there to do that.
    Kept(String),
    /// It is not synchronised.
    Alone,
}

pub(super) fn look() -> Clock {
    // The kernel's own flag, where systemd shows it.
    let asked = Command::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]).output();
    if asked.is_ok_and(|o| o.status.success() && o.stdout.starts_with(b"yes")) || Path::new("/run/systemd/timesync/synchronized").exists() {
        return Clock::Synchronised;
    }
    let processes = std::fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok);
    let names = processes.filter_map(|p| std::fs::read_to_string(p.path().join("comm")).ok());
    names.map(|name| name.trim().to_owned()).find(|name| KEEPERS.contains(&name.as_str())).map_or(Clock::Alone, Clock::Kept)
}
