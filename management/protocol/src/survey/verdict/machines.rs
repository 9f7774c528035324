//! Room, certificates, clocks and releases.

use super::{finding, list};
use crate::protocol::DiskDetail;
use crate::survey::{Certificate, Disk, Finding, Host, Kind, Remedy, Server, Severity, Survey};
use std::collections::{BTreeMap, BTreeSet};

/// A disk of bricks that has less than this part free is nearly full, as for `cluster.min-free-disk`.
const FREE_MIN: f64 = 0.1;
/// With less, writes fail any moment.
const FREE_LEFT: f64 = 0.01;
/// Bytes that the store's data directory should have free: a checkpoint is written beside the one before.
const STORE_FREE_MIN: u64 = 1 << 30;
/// With less, the member stops any moment.
const STORE_FREE_LEFT: u64 = 128 << 20;
/// Certificates are to be renewed this many days before they end.
const DAYS_MIN: u64 = 30;
const DAY_S: u64 = 24 * 3600;
/// Clocks that differ by more confuse programs that compare files' times.
pub(crate) const CLOCKS_US_MAX: u64 = 1_000_000;

pub(super) fn findings(survey: &Survey) -> Vec<Finding> {
    let mut found = Vec::new();
    for server in &survey.servers {
        let Some(machine) = &server.machine else { continue };
        found.extend(store_disk(&server.host, &machine.data));
        found.extend(brick_disks(survey, &server.host, machine));
        found.extend(machine.certificates.iter().filter_map(|c| certificate(&server.host, c, survey.at)));
        found.extend(clock(server));
    }
    found.extend(versions(survey));
    let uncertified: Vec<String> =
        survey.servers.iter().filter(|s| s.machine.as_ref().is_some_and(|m| m.uncertified)).map(|s| s.host.clone()).collect();
    if !survey.secure || !uncertified.is_empty() {
        let what = if survey.secure {
            format!("The cluster was secured, but there is no certificate on {}, as after a restore", list(&uncertified))
        } else {
            "The cluster is open: anyone who can reach port 24007 of a server can administer it".to_owned()
        };
        found.push(finding(Severity::Note, Kind::Open, what, vec![Remedy::anywhere("brickraft cluster secure")]));
    }
    found
}

fn unknown_disk(host: &str, disk: &Disk) -> Finding {
    let why = disk.why.as_deref().unwrap_or("no reason given");
    let what = format!("{host}: the free space of {} is unknown: {why}", disk.path.display());
    finding(Severity::Degraded, Kind::Unknown, what, vec![Remedy::on(host, format!("df {}", disk.path.display()))])
}

fn store_disk(host: &str, disk: &Disk) -> Option<Finding> {
    let Some(room) = &disk.room else { return Some(unknown_disk(host, disk)) };
    let severity = match room.free_bytes {
        0..STORE_FREE_LEFT => Severity::Danger,
        STORE_FREE_LEFT..STORE_FREE_MIN => Severity::Degraded,
        _ => return None,
    };
    let free = room.free_bytes >> 20;
    let what = format!(
        "{host}: {free} MiB are left on {}, which holds the coordination store; the member stops when it is full",
        room.mount.display()
    );
    Some(finding(severity, Kind::DiskFull, what, vec![Remedy::on(host, format!("du -xh {} | sort -h | tail", room.mount.display()))]))
}

/// The part of a disk that is free, counting bytes and inodes.
fn free(room: &DiskDetail) -> f64 {
    let part = |free: u64, total: u64| if total == 0 { 1.0 } else { free as f64 / total as f64 };
    part(room.free_bytes, room.total_bytes).min(part(room.free_inodes, room.total_inodes))
}

/// Each disk is told of once, however many bricks it has.
fn brick_disks(survey: &Survey, host: &str, machine: &Host) -> Vec<Finding> {
    let volume_of = |id| survey.volumes.iter().find(|v| v.groups.iter().flat_map(|g| &g.copies).any(|c| c.id == id)).map(|v| &v.name);
    let mut found = Vec::new();
    let mut full: BTreeMap<_, (&DiskDetail, BTreeSet<&String>)> = BTreeMap::new();
    for brick in &machine.bricks {
        match &brick.disk.room {
            // Why it does not run says more.
            None if brick.incarnation.is_none() => {}
            None => found.push(unknown_disk(host, &brick.disk)),
            Some(room) if free(room) < FREE_MIN => {
                full.entry(&room.mount).or_insert((room, BTreeSet::new())).1.extend(volume_of(brick.id));
            }
            Some(_) => {}
        }
    }
    for (mount, (room, volumes)) in full {
        let volumes: Vec<String> = volumes.into_iter().cloned().collect();
        let severity = if free(room) < FREE_LEFT { Severity::Danger } else { Severity::Degraded };
        let what =
            format!("{host}: {} is {:.0} % full; it holds bricks of {}", mount.display(), (1.0 - free(room)) * 100.0, list(&volumes));
        let more = volumes.iter().map(|v| Remedy::anywhere(format!("brickraft volume add-brick {v} HOST:/DIR...")));
        found.push(Finding { severity, kind: Kind::DiskFull, what, remedies: more.collect(), volumes });
    }
    found
}

fn certificate(host: &str, c: &Certificate, now: u64) -> Option<Finding> {
    let left = c.until.saturating_sub(now);
    if left >= DAYS_MIN * DAY_S {
        return None;
    }
    let (severity, ends) = match left {
        0 => (Severity::Danger, "has expired and is rejected".to_owned()),
        _ => (Severity::Degraded, format!("expires in {} days", left / DAY_S)),
    };
    let remedy = match &c.file {
        None => Remedy::anywhere("brickraft cluster rotate"),
        Some(file) if c.made_here => {
            let dir = file.parent().unwrap_or(file);
            Remedy::on(host, format!("rm -r {}", dir.display())).when("you then restart the server, which generates a new one")
        }
        // It is read again when it changes.
        Some(file) => Remedy::on(host, format!("cp NEW.pem {}", file.display())),
    };
    let file = c.file.as_ref().map_or_else(String::new, |file| format!(" ({})", file.display()));
    let what = format!("{host}: the certificate for {}{file} {ends}", c.shown_to);
    Some(finding(severity, Kind::CertificateEnds, what, vec![remedy]))
}

fn clock(server: &Server) -> Option<Finding> {
    let differs = server.clock.filter(|c| server.machine.is_some() && c.at_least_us() > CLOCKS_US_MAX)?;
    let way = if differs.ahead_us > 0 { "ahead" } else { "behind" };
    let seconds = differs.at_least_us() as f64 / 1e6;
    let what = format!("{}: its clock is {seconds:.1} s {way}: file timestamps depend on which server is primary", server.host);
    Some(finding(Severity::Note, Kind::Clocks, what, vec![Remedy::on(&server.host, "brickraft doctor")]))
}

fn versions(survey: &Survey) -> Option<Finding> {
    let mut releases: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for server in &survey.servers {
        if let Some(machine) = &server.machine {
            releases.entry(&machine.version).or_default().push(server.host.clone());
        }
    }
    (releases.len() > 1).then(|| {
        let each: Vec<String> = releases.iter().map(|(release, hosts)| format!("{release} on {}", list(hosts))).collect();
        let what = format!("The servers run different releases: {}. New features become available once all are upgraded", each.join("; "));
        finding(Severity::Note, Kind::Versions, what, Vec::new())
    })
}
