//! This process: its limit of open files, and its figures, as Prometheus' client libraries give them.

use brickraft_net::prometheus::Page;
use std::path::Path;

/// Clock ticks in a second and bytes in a page, as Linux shows them to programs.
const TICKS_PER_S: f64 = 100.0;
/// The descriptor table starts with this many slots, of 8 bytes each. A brick keeps up to 3,072 files and directories open.
const DESCRIPTOR_SLOTS: u16 = 16_384;

/// Lets the process have as many open files as it may: each client and each brick's file takes one.
pub(super) fn raise_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let now = getrlimit(Resource::Nofile);
    let most = Rlimit { current: now.maximum, ..now };
    let limit = if setrlimit(Resource::Nofile, most).is_ok() { now.maximum } else { now.current };
    brickraft_net::places::set_descriptors(limit.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX)));
    preallocate_descriptor_table(limit.and_then(|limit| u16::try_from(limit).ok()).unwrap_or(u16::MAX).min(DESCRIPTOR_SLOTS));
}

/// Each time that the kernel doubles the table, every thread that opens a file waits for an RCU grace period, which takes 10 ms or more.
fn preallocate_descriptor_table(slots: u16) {
    if let Err(e) = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), i32::from(slots) - 1) {
        tracing::debug!(%e, "cannot preallocate the descriptor table");
    }
}

/// The figures in Prometheus' text format; those that cannot be read are left out.
#[must_use]
pub fn metrics() -> String {
    let mut page = Page::default();
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the name in brackets, which may hold anything.
    let fields: Vec<f64> =
        stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().map(|f| f.parse().unwrap_or(0.0)).collect();
    // Numbered from the third field, the state.
    let field = |number: usize| fields.get(number - 3).copied();
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS_PER_S);
    if let Some(cpu) = cpu {
        page.counter("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.", cpu);
    }
    let mut add = |name: &str, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            page.gauge(name, help, value);
        }
    };
    let resident = field(24).map(|pages| pages * rustix::param::page_size() as f64);
    add("process_resident_memory_bytes", "Resident memory size in bytes.", resident);
    add("process_virtual_memory_bytes", "Virtual memory size in bytes.", field(23));
    let most = rustix::process::getrlimit(rustix::process::Resource::As).current.unwrap_or(u64::MAX);
    add("process_virtual_memory_max_bytes", "Maximum amount of virtual memory available in bytes.", Some(most as f64));
    let start = boot_time().zip(field(22)).map(|(boot, ticks)| boot + ticks / TICKS_PER_S);
    add("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", start);
    let open = std::fs::read_dir(Path::new("/proc/self/fd")).ok().map(|dir| dir.count() as f64);
    add("process_open_fds", "Number of open file descriptors.", open);
    add("os_fd_used", "The number of used file descriptors.", open);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    add("process_max_fds", "Maximum number of open file descriptors.", limit.map(|n| n as f64));
    add("os_fd_limit", "The file descriptor limit.", limit.map(|n| n as f64));
    page.into_text() + &super::figures::page()
}

fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|l| l.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_figures_are_there() {
        let page = super::metrics();
        let value = |name: &str| page.lines().find_map(|l| l.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert!(value("os_fd_used ").is_some_and(|n| n > 0.0) && value("os_fd_limit ") == value("process_max_fds "));
        for name in ["cpu_seconds_total", "resident_memory_bytes", "virtual_memory_bytes", "start_time_seconds", "open_fds", "max_fds"] {
            let line = page.lines().find(|l| l.starts_with(&format!("process_{name} "))).unwrap_or_else(|| panic!("{name}: {page}"));
            let value: f64 = line.rsplit_once(' ').expect("a value").1.parse().expect("a number");
            assert!(value >= 0.0 && (name == "cpu_seconds_total" || value > 0.0), "{line}");
        }
    }
}
