//! What the findings of the other files cost, and the line that mends each.

use super::Machine;
use super::clock::Clock;
use super::disk::Place;
use super::features::{BY_VERSION, FUSE_RING, Feature, MINIMUM, PASSTHROUGH, TESTED};
use super::kernel::Kernel;
use super::ports::{Port, Use};
use brickraft_management::survey::{Remedy, Severity, Survey};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// An fsync that takes longer is slow.
const FSYNC_MAX: Duration = Duration::from_millis(10);
/// Open files that a server with many mounts may need.
const OPEN_FILES: u64 = 16_384;
/// Bytes that rings take in a kernel that counts them.
const LOCKED_BYTES: u64 = 64 << 20;
/// Clocks may differ by this.
const CLOCKS_US_MAX: u64 = 1_000_000;

/// One thing that was looked at.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Check {
    /// `note`: it is as it should be. `degraded`: it costs speed, or is not known. `danger`: it endangers data.
    pub(super) severity: Severity,
    /// What was looked at.
    pub(super) what: String,
    /// How it is.
    pub(super) found: String,
    /// What that costs.
    pub(super) costs: String,
    /// What mends it.
    pub(super) remedies: Vec<Remedy>,
}

fn good(what: &str, found: impl Into<String>) -> Check {
    Check { what: what.into(), found: found.into(), ..Check::default() }
}

fn bad(severity: Severity, what: &str, found: impl Into<String>, costs: &str, remedies: Vec<Remedy>) -> Check {
    Check { severity, costs: costs.into(), remedies, ..good(what, found) }
}

fn slow(what: &str, found: impl Into<String>, costs: &str, lines: &[&str]) -> Check {
    bad(Severity::Degraded, what, found, costs, lines.iter().map(|line| Remedy::anywhere(*line)).collect())
}

pub(super) fn checks(m: &Machine) -> Vec<Check> {
    let mut all = vec![server(m), linux(&m.kernel), io_uring(&m.kernel)];
    all.extend(fuse(&m.kernel));
    all.extend([open_files(m), locked_memory(m), clock(&m.clock)]);
    all.extend(m.places.iter().flat_map(|place| [cache(place), fsync(place, m.is_root)]));
    if let Ok(survey) = &m.server {
        all.extend(others(survey));
        all.extend(ports(&m.ports));
    }
    all
}

fn server(m: &Machine) -> Check {
    match &m.server {
        Err(_) if m.is_client_only => good("Server", "none; this machine is a client"),
        Err(why) => slow("Server", why.clone(), "Its limits, bricks, ports and clocks cannot be checked", &["brickraft server"]),
        Ok(survey) => {
            let ours = survey.servers.iter().find(|s| s.local).and_then(|s| s.machine.as_ref());
            if ours.is_some_and(|m| m.root) {
                return good("Server", "runs as root");
            }
            slow(
                "Server",
                "does not run as root",
                "It cannot host bricks, which need root to set file owners and trusted.* attributes",
                &["sudo brickraft server"],
            )
        }
    }
}

fn linux(kernel: &Kernel) -> Check {
    if kernel.version() >= MINIMUM {
        return good("Linux", format!("{} (tested: {TESTED})", kernel.release));
    }
    let upgrade = format!("apt search linux-image  # install Linux {}.{} or newer", MINIMUM.0, MINIMUM.1);
    slow("Linux", format!("{} is not supported", kernel.release), "Servers and mounts may not work correctly", &[&upgrade])
}

fn io_uring(kernel: &Kernel) -> Check {
    let Err(why) = &kernel.io_uring else { return good("io_uring", format!("works (Linux {})", kernel.release)) };
    let remedy = if kernel.io_uring_disabled {
        "sysctl -w kernel.io_uring_disabled=0"
    } else {
        "grep Seccomp: /proc/self/status  # if 2, allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile"
    };
    slow("io_uring", format!("unavailable: {why}"), "Disk I/O falls back to ordinary system calls, which is slower", &[remedy])
}

/// A supported kernel is not a fault of the machine, so what it lacks is only noted.
fn lacks(kernel: &Kernel, Feature { name, since, fallback }: Feature) -> Check {
    let found = if kernel.version() < since {
        format!("not supported by Linux {}; needs Linux {}.{}", kernel.release, since.0, since.1)
    } else {
        format!("not built into Linux {}", kernel.release)
    };
    bad(Severity::Note, name, found, fallback, Vec::new())
}

fn fuse(kernel: &Kernel) -> Vec<Check> {
    if !kernel.fuse {
        return vec![slow("FUSE", "/dev/fuse is missing", "Volumes and unions cannot be mounted on this machine", &["modprobe fuse"])];
    }
    let ring = match kernel.fuse_uring {
        Some(true) => good(FUSE_RING.name, "on"),
        Some(false) => slow(
            FUSE_RING.name,
            "off",
            FUSE_RING.fallback,
            &["echo Y > /sys/module/fuse/parameters/enable_uring", "echo 'options fuse enable_uring=1' > /etc/modprobe.d/fuse.conf"],
        ),
        None => lacks(kernel, FUSE_RING),
    };
    let pass = match kernel.passthrough {
        Some(true) => good(PASSTHROUGH.name, "built in"),
        None if kernel.version() >= PASSTHROUGH.since => {
            let found = "unknown: the kernel configuration is not available";
            slow(PASSTHROUGH.name, found, PASSTHROUGH.fallback, &["modprobe configs  # shows /proc/config.gz"])
        }
        _ => lacks(kernel, PASSTHROUGH),
    };
    let missing = BY_VERSION.into_iter().filter(|feature| kernel.version() < feature.since);
    [ring, pass].into_iter().chain(missing.map(|feature| lacks(kernel, feature))).collect()
}

fn open_files(m: &Machine) -> Check {
    match m.open_files_max {
        Some(n) if n < OPEN_FILES => slow(
            "Open files",
            format!("limit {n}"),
            "Further mounts are refused: each needs two descriptors per replica group, plus one per concurrent operation",
            &["ulimit -Hn 1048576 && ulimit -n 1048576  # before `brickraft server`; in a systemd unit: LimitNOFILE=1048576"],
        ),
        limit => good("Open files", limit.map_or_else(|| "no limit".into(), |n| format!("limit {n}"))),
    }
}

/// Kernels before 5.12 count rings as locked memory, but not root's.
fn locked_memory(m: &Machine) -> Check {
    let limit = m.locked_bytes_max.map_or_else(|| "no limit".into(), |n| format!("limit {} KiB", n >> 10));
    let is_counted = m.kernel.version() < (5, 12) && !m.is_root;
    if is_counted && m.locked_bytes_max.is_some_and(|n| n < LOCKED_BYTES) {
        let line = "ulimit -l unlimited  # before `brickraft server`; in a systemd unit: LimitMEMLOCK=infinity";
        return slow("Locked memory", limit, "This kernel counts io_uring rings as locked memory; bricks may fail to start", &[line]);
    }
    good("Locked memory", if is_counted { limit } else { format!("{limit}; does not apply to io_uring here") })
}

fn clock(clock: &Clock) -> Check {
    match clock {
        Clock::Synchronised => good("Clock", "synchronized"),
        Clock::Kept(by) => good("Clock", format!("synchronized by {by}")),
        Clock::Alone => slow(
            "Clock",
            "not synchronized",
            "File timestamps may jump at failover, and certificates may be treated as expired",
            &["apt install chrony"],
        ),
    }
}

/// `the store's log`, `h1:/data/brick`.
fn name(place: &Place) -> String {
    place.brick.as_ref().map_or_else(|| format!("store ({})", place.dir.display()), |(brick, _)| brick.clone())
}

fn cache(place: &Place) -> Check {
    let what = format!("Disk of {}", name(place));
    let on = format!("{} on {}", place.file_system, place.mount.display());
    match (place.file_system.as_str(), place.volatile_cache) {
        ("", _) => slow(&what, "unknown", "Write cache mode unknown", &[&format!("findmnt -T {}", place.dir.display())]),
        ("tmpfs" | "ramfs", _) => bad(Severity::Danger, &what, on, "Data is kept in memory and is lost at reboot", vec![elsewhere(place)]),
        ("overlay", _) => bad(
            Severity::Danger,
            &what,
            on,
            "Data is in the container's writable layer and is lost when the container is removed",
            vec![elsewhere(place)],
        ),
        (_, Some(true) | None) if !place.barriers => bad(
            Severity::Danger,
            &what,
            format!("{on}, without barriers"),
            "A power failure can lose synced data, unless the disk's write cache is battery-backed",
            vec![Remedy::anywhere(format!("mount -o remount,barrier {}  # and remove nobarrier from /etc/fstab", place.mount.display()))],
        ),
        (_, Some(true)) => good(&what, format!("{on}; write-back cache, flushed at each fsync")),
        (_, Some(false)) => good(&what, format!("{on}; no volatile write cache")),
        (_, None) => good(&what, format!("{on}; the write cache, if any, is flushed at each fsync")),
    }
}

/// Another disk.
fn elsewhere(place: &Place) -> Remedy {
    match &place.brick {
        Some((brick, volume)) => {
            let host = brick.split_once(":/").map_or("HOST", |(host, _)| host);
            Remedy::anywhere(format!("brickraft volume replace-brick {volume} {brick} {host}:/OTHER-DISK/brick commit force"))
        }
        None => Remedy::anywhere(format!(
            "mv {} /OTHER-DISK/brickraft && brickraft server --data-dir /OTHER-DISK/brickraft",
            place.dir.display()
        ))
        .when("the server is stopped"),
    }
}

fn fsync(place: &Place, is_root: bool) -> Check {
    let what = format!("fsync of {}", name(place));
    let ms = |t: Duration| format!("{:.1} ms", t.as_secs_f64() * 1e3);
    match &place.fsync {
        Err(why) => {
            let line = if is_root { format!("ls -ld {}", place.dir.display()) } else { "sudo brickraft doctor".into() };
            slow(&what, format!("not measured: {why}"), "Disk latency unknown", &[&line])
        }
        Ok((median, longest)) => {
            let found = format!("median {}, max {}", ms(*median), ms(*longest));
            if *median <= FSYNC_MAX {
                return good(&what, found);
            }
            let costs = match place.brick {
                None => "Every write to the store waits for an fsync on a majority of the servers",
                Some(_) => "Every fsync by an application waits for all replicas",
            };
            bad(Severity::Degraded, &what, found, costs, vec![elsewhere(place)])
        }
    }
}

/// Clocks and releases of the other servers, by way of ours.
fn others(survey: &Survey) -> Vec<Check> {
    let mut all = Vec::new();
    for server in survey.servers.iter().filter(|s| !s.local) {
        let Some(clock) = server.clock else { continue };
        let what = format!("Clock of {}", server.host);
        let ms = |us: u64| us as f64 / 1e3;
        let way = if clock.ahead_us < 0 { "behind" } else { "ahead" };
        let found = format!("{:.1} ms {way} (+/- {:.1} ms)", ms(clock.ahead_us.unsigned_abs()), ms(clock.error_us));
        all.push(if clock.at_least_us() > CLOCKS_US_MAX {
            let costs = "File timestamps jump at failover, which confuses programs such as make";
            bad(Severity::Degraded, &what, found, costs, vec![Remedy::on(&server.host, "apt install chrony")])
        } else {
            good(&what, found)
        });
    }
    let mut releases: BTreeMap<&str, Vec<&str>> = BTreeMap::from([(env!("CARGO_PKG_VERSION"), vec!["this command"])]);
    for server in &survey.servers {
        let release = server.machine.as_ref().map(|m| m.version.as_str());
        // Who is away is told by the ports, and by `status`.
        if let Some(release) = release.or(server.answers.then_some("an older version")) {
            releases.entry(release).or_default().push(&server.host);
        }
    }
    let each: Vec<String> = releases.iter().map(|(release, who)| format!("{release}: {}", who.join(", "))).collect();
    all.push(if releases.len() == 1 {
        good("Releases", format!("all the same: {}", env!("CARGO_PKG_VERSION")))
    } else {
        slow(
            "Releases",
            each.join("; "),
            "New features are available only after all servers are upgraded",
            &["brickraft --version  # on each server; upgrade the older ones"],
        )
    });
    all
}

fn ports(ports: &[Port]) -> Vec<Check> {
    let mut by_host: BTreeMap<&str, Vec<&Port>> = BTreeMap::new();
    ports.iter().for_each(|port| by_host.entry(&port.host).or_default().push(port));
    by_host.into_iter().flat_map(|(host, ports)| ports_of(host, &ports)).collect()
}

fn ports_of(host: &str, ports: &[&Port]) -> Vec<Check> {
    let what = format!("Ports of {host}");
    let closed: Vec<(&&Port, &String)> = ports.iter().filter_map(|p| Some((p, p.why.as_ref()?))).collect();
    if closed.is_empty() {
        return vec![good(&what, ports.iter().map(|p| p.address.as_str()).collect::<Vec<_>>().join(", "))];
    }
    if closed.len() == ports.len() {
        let start = Remedy::on(host, "brickraft server");
        let costs = "The server is down or unreachable, which reduces redundancy and fault tolerance";
        return vec![bad(Severity::Degraded, &what, format!("all unreachable: {}", closed[0].1), costs, vec![start])];
    }
    let one = |(port, why): (&&Port, &String)| {
        let (severity, costs) = match port.of {
            Use::Bricks => (Severity::Danger, "Its bricks fall out of sync, and mounts cannot reach them"),
            Use::Members => (Severity::Danger, "It cannot take part in the store's quorum"),
            Use::Clients => (Severity::Degraded, "Clients of the store cannot use it"),
        };
        let number = port.address.rsplit_once(':').map_or("", |(_, number)| number);
        let iptables = if port.address.starts_with('[') { "ip6tables" } else { "iptables" };
        let open = Remedy::on(host, format!("{iptables} -I INPUT -p tcp --dport {number} -j ACCEPT"));
        bad(severity, &what, format!("{} is unreachable: {why}", port.address), costs, vec![open])
    };
    closed.into_iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_management::survey::{ClockDifference, Host, Server};

    fn well() -> Machine {
        let fast = Ok((Duration::from_micros(300), Duration::from_millis(2)));
        let machine = Host { root: true, version: env!("CARGO_PKG_VERSION").into(), ..Host::default() };
        let server =
            |host: &str, local| Server { host: host.into(), local, answers: true, machine: Some(machine.clone()), ..Server::default() };
        let other = Server { clock: Some(ClockDifference { ahead_us: 40, error_us: 300 }), ..server("h2", false) };
        let port = |of, address: &str| Port { host: "h2".into(), address: address.into(), of, why: None };
        let disk = Place {
            brick: None,
            dir: "/var/lib/brickraft".into(),
            file_system: "xfs".into(),
            mount: "/".into(),
            volatile_cache: Some(true),
            barriers: true,
            fsync: fast,
        };
        Machine {
            kernel: Kernel {
                release: "7.3.0".into(),
                io_uring: Ok(()),
                io_uring_disabled: false,
                fuse: true,
                fuse_uring: Some(true),
                passthrough: Some(true),
            },
            clock: Clock::Synchronised,
            is_root: true,
            is_client_only: false,
            server: Ok(Survey { servers: vec![server("h1", true), other], ..Survey::default() }),
            open_files_max: Some(1 << 20),
            locked_bytes_max: Some(8 << 20),
            places: vec![Place { brick: Some(("h1:/data/brick".into(), "rep".into())), ..disk.clone() }, disk],
            ports: vec![port(Use::Bricks, "h2:24007"), port(Use::Members, "h2:2380"), port(Use::Clients, "h2:2379")],
        }
    }

    /// What is wrong with the machine; how bad, what it is about, and what the first line to type begins with.
    type Case = (fn(&mut Machine), Severity, &'static str, &'static str);

    const CASES: &[Case] = &[
        (|m| m.kernel.release = "5.10.0-32-amd64".into(), Severity::Degraded, "Linux", "apt search"),
        (|m| m.kernel.io_uring = Err("EPERM".into()), Severity::Degraded, "io_uring", "grep Seccomp"),
        (
            |m| (m.kernel.io_uring, m.kernel.io_uring_disabled) = (Err("EPERM".into()), true),
            Severity::Degraded,
            "io_uring",
            "sysctl -w kernel.io_uring_disabled=0",
        ),
        (|m| m.kernel.fuse = false, Severity::Degraded, "FUSE", "modprobe fuse"),
        (|m| m.kernel.fuse_uring = Some(false), Severity::Degraded, "FUSE over io_uring", "echo Y > /sys/module/fuse"),
        (|m| m.kernel.passthrough = None, Severity::Degraded, "FUSE passthrough", "modprobe configs"),
        (|m| m.open_files_max = Some(1024), Severity::Degraded, "Open files", "ulimit -Hn"),
        (|m| (m.kernel.release, m.is_root) = ("5.11.2".into(), false), Severity::Degraded, "Locked memory", "ulimit -l"),
        (|m| m.clock = Clock::Alone, Severity::Degraded, "Clock", "apt install chrony"),
        (|m| m.places[0].barriers = false, Severity::Danger, "Disk of h1:/data/brick", "mount -o remount,barrier /"),
        (
            |m| m.places[1].file_system = "tmpfs".into(),
            Severity::Danger,
            "Disk of store (/var/lib/brickraft)",
            "if the server is stopped: mv",
        ),
        (
            |m| m.places[0].fsync = Ok((Duration::from_millis(30), Duration::from_millis(90))),
            Severity::Degraded,
            "fsync of h1:/data/brick",
            "brickraft volume replace-brick rep h1:/data/brick h1:/OTHER-DISK/brick commit force",
        ),
        (
            |m| (m.places[1].fsync, m.is_root) = (Err("Permission denied".into()), false),
            Severity::Degraded,
            "fsync of store (/var/lib/brickraft)",
            "sudo brickraft doctor",
        ),
        (|m| m.server = Err("none answers".into()), Severity::Degraded, "Server", "brickraft server"),
        (|m| m.ports[1].why = Some("timed out".into()), Severity::Danger, "Ports of h2", "on h2: iptables -I INPUT -p tcp --dport 2380"),
        (|m| m.ports[2].why = Some("timed out".into()), Severity::Degraded, "Ports of h2", "on h2: iptables -I INPUT -p tcp --dport 2379"),
        (|m| m.ports.iter_mut().for_each(|p| p.why = Some("refused".into())), Severity::Degraded, "Ports of h2", "on h2: brickraft server"),
        (
            |m| m.server.as_mut().expect("a survey").servers[1].clock = Some(ClockDifference { ahead_us: -3_000_000, error_us: 300 }),
            Severity::Degraded,
            "Clock of h2",
            "on h2: apt install chrony",
        ),
        (|m| m.server.as_mut().expect("a survey").servers[1].machine = None, Severity::Degraded, "Releases", "brickraft --version"),
    ];

    #[test]
    fn what_a_supported_kernel_lacks_is_listed_but_is_no_problem() {
        let kernel = Kernel { release: "6.1.0-59-amd64".into(), fuse_uring: None, passthrough: Some(false), ..well().kernel };
        let all = checks(&Machine { kernel, ..well() });
        assert!(all.iter().all(|c| c.severity == Severity::Note && c.what != "Unnamed files"), "{all:#?}");
        for what in ["Supervised mounts", "FUSE passthrough"] {
            assert!(all.iter().any(|c| c.what == what && c.found.ends_with("needs Linux 6.9") && !c.costs.is_empty()), "{all:#?}");
        }
    }

    #[test]
    fn each_lack_is_told_with_what_mends_it() {
        let healthy = checks(&well());
        assert!(healthy.iter().all(|c| c.severity == Severity::Note && c.costs.is_empty() && c.remedies.is_empty()), "{healthy:#?}");
        for &(lacks, severity, what, line) in CASES {
            let mut machine = well();
            lacks(&mut machine);
            let told: Vec<Check> = checks(&machine).into_iter().filter(|c| c.severity != Severity::Note).collect();
            let [only] = &told[..] else { panic!("{what}: {told:#?}") };
            assert_eq!((only.severity, only.what.as_str()), (severity, what));
            assert!(only.remedies[0].to_string().starts_with(line) && !only.costs.is_empty(), "{what}: {only:#?}");
        }
    }
}
