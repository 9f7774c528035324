//! `/metrics`: the bricks' part of it, in Prometheus' text format. docs/metrics.md is the table of it, and a test compares them.

use super::hosts::Passed;
use super::look::{Look, Member, Own, Running, looks};
use crate::node::bricks::meter::counts::{Asker, KINDS};
use crate::node::bricks::meter::kind::Kind;
use crate::quota::{Gauge, Resource};
use crate::records::BrickRecord;
use brickraft_net::prometheus::{Labels, Page, labels};
use brickraft_vocabulary::fop::Errno;
use brickraft_volume::rebalance::{Rebalance, RebalanceState};
use std::collections::{BTreeMap, BTreeSet};

/// The name of an error in errno(3), or its number.
fn error_name(errno: i32) -> String {
    macro_rules! name_among {
        ($($name:ident)*) => { [$((Errno::$name.0, stringify!($name))),*].into_iter().find(|(number, _)| *number == errno) };
    }
    let found = name_among!(
        EPERM ENOENT EINTR EIO ENXIO E2BIG EBADF EAGAIN EACCES EBUSY EEXIST EXDEV ENOTDIR EISDIR EINVAL ENFILE EMFILE ETXTBSY
        EFBIG ENOSPC EROFS EMLINK ERANGE ENAMETOOLONG ENOLCK ENOTEMPTY ENODATA EREMOTE EREMCHG EOPNOTSUPP ESTALE EDQUOT
    );
    found.map_or_else(|| errno.to_string(), |(_, name)| name.to_owned())
}

fn brick(record: &BrickRecord) -> Labels {
    labels(&[("volume", &record.volume), ("brick", &record.to_string())])
}

fn with(brick: &Labels, more: &[(&'static str, &str)]) -> Labels {
    [brick.clone(), labels(more)].concat()
}

/// In Prometheus' text format; empty for a server without bricks' thread, as etcd's is.
pub fn page() -> String {
    let looks = looks();
    if looks.is_empty() {
        return String::new();
    }
    let all: Vec<&Look> = looks.values().collect();
    let mut page = Page::default();
    states(&mut page, &all);
    rooms(&mut page, &all);
    operations(&mut page, &all);
    heals(&mut page, &all);
    volumes(&mut page, &all);
    quotas(&mut page, &all);
    let spares = all.iter().flat_map(|look| &look.spares).map(|(name, is_ready)| (labels(&[("spare", name)]), u64::from(*is_ready)));
    page.gauges("brickraft_spare_ready", "Whether a spare of this server can be used (1) or has failed (0).", spares);
    super::jobs::write(&mut page, &all);
    super::snapshots::write(&mut page, &all);
    page.into_text()
}

fn each<'a, V>(all: &[&'a Look], value: impl Fn(&'a Running) -> Option<V>) -> impl Iterator<Item = (Labels, V)> {
    all.iter().flat_map(|look| &look.own).filter_map(move |own| Some((brick(&own.record), value(own.running.as_ref()?)?)))
}

fn states(page: &mut Page, all: &[&Look]) {
    let own = || all.iter().flat_map(|look| &look.own);
    let up = |own: &Own| (brick(&own.record), own.running.is_some());
    page.gauges("brickraft_brick_up", "Whether the brick is running (1) or not (0).", own().map(up));
    let primary = |own: &Own| (brick(&own.record), own.running.as_ref().is_some_and(|r| r.is_primary));
    let help = "Whether the brick is the primary of its replica group (1) or not (0).";
    page.gauges("brickraft_brick_primary", help, own().map(primary));
    let in_sync = |member: &Member| (brick(&member.record), member.in_sync);
    let help = "Whether the brick has every acknowledged change (1) or not (0). Reported by the primary's server.";
    page.gauges("brickraft_brick_in_sync", help, all.iter().flat_map(|look| &look.members).map(in_sync));
    let group = |((volume, group), count): (&(String, usize), &u64)| (labels(&[("volume", volume), ("group", &group.to_string())]), *count);
    // Several servers may run in this process.
    let sizes: BTreeMap<_, _> = all.iter().flat_map(|look| &look.groups).map(group).collect();
    page.gauges("brickraft_group_bricks", "Number of bricks in a replica group of a started volume. Reported by every server.", sizes);
    let in_sync = all.iter().flat_map(|look| &look.in_sync).map(group);
    page.gauges(
        "brickraft_group_in_sync_bricks",
        "Number of in-sync bricks in a replica group. Reported by the primary's server.",
        in_sync,
    );
}

fn quotas(page: &mut Page, all: &[&Look]) {
    let volumes = || all.iter().flat_map(|look| &look.quotas);
    let help = "Number of directories above the soft limit of a quota. Reported by the store's leader.";
    page.gauges("brickraft_quota_directories_near_limit", help, volumes().map(|near| (labels(&[("volume", &near.volume)]), near.count)));
    let mut gauges = |name, help, resource, value: fn(Gauge) -> u64| {
        let quotas = volumes().flat_map(|near| near.fullest.iter().map(move |quota| (&near.volume, quota)));
        let samples = quotas
            .filter_map(|(volume, quota)| Some((labels(&[("volume", volume), ("path", &quota.path)]), value(quota.gauge(resource)?))));
        page.gauges(name, help, samples);
    };
    gauges("brickraft_quota_used_bytes", "Bytes used in a directory that is near a limit.", Resource::Bytes, |gauge| gauge.used);
    gauges("brickraft_quota_limit_bytes", "Hard limit on the bytes of such a directory.", Resource::Bytes, |gauge| gauge.hard);
    gauges("brickraft_quota_used_objects", "Objects in a directory that is near a limit.", Resource::Objects, |gauge| gauge.used);
    gauges("brickraft_quota_limit_objects", "Hard limit on the objects of such a directory.", Resource::Objects, |gauge| gauge.hard);
}

fn rooms(page: &mut Page, all: &[&Look]) {
    let mut room = |name, help, value: fn(&rustix::fs::StatVfs) -> u64| {
        page.gauges(name, help, each(all, |running| running.room.as_deref().map(value)));
    };
    room("brickraft_brick_size_bytes", "Size of the brick's file system in bytes.", |room| room.f_blocks * room.f_frsize);
    room("brickraft_brick_free_bytes", "Bytes available on the brick's file system.", |room| room.f_bavail * room.f_frsize);
    room("brickraft_brick_inodes", "Total inodes of the brick's file system; 0 if it does not count them.", |room| room.f_files);
    room("brickraft_brick_free_inodes", "Free inodes of the brick's file system.", |room| room.f_favail);
}

/// Who asked, as the label says it.
const FROM: [(Asker, &str); 2] = [(Asker::Mount, "mount"), (Asker::Primary, "primary")];

fn operations(page: &mut Page, all: &[&Look]) {
    let mut latencies = Vec::new();
    for (brick, counts) in each(all, |running| Some(&running.counts)) {
        for (from, asker) in FROM {
            for kind in (0..KINDS).filter(|kind| counts.times(from, *kind).count() > 0) {
                let labels = with(&brick, &[("from", asker), ("operation", &Kind::NAMES[kind].to_lowercase())]);
                latencies.push((labels, counts.times(from, kind).view()));
            }
        }
    }
    let help = "Latency of brick operations requested by mounts or by the group's primary.";
    page.histograms("brickraft_brick_operation_duration_seconds", help, latencies);
    let read = each(all, |running| Some(running.counts.read_bytes));
    page.counters("brickraft_brick_read_bytes_total", "File data read from the brick by mounts, in bytes.", read);
    let written = each(all, |running| Some(running.counts.written_bytes))
        .flat_map(|(brick, written)| FROM.map(|(from, asker)| (with(&brick, &[("from", asker)]), written[from as usize])));
    page.counters(
        "brickraft_brick_written_bytes_total",
        "File data written to the brick by mounts or by the group's primary, in bytes.",
        written,
    );
    let errors = each(all, |running| Some(&running.counts)).flat_map(|(brick, counts)| {
        counts.errors().map(move |(errno, count)| (with(&brick, &[("error", &error_name(errno))]), count)).collect::<Vec<_>>()
    });
    page.counters("brickraft_brick_errors_total", "Failed brick operations by error. ENOENT and ENODATA are normal.", errors);
}

fn heals(page: &mut Page, all: &[&Look]) {
    let members = all.iter().flat_map(|look| &look.members).map(|member| (brick(&member.record), member.entries));
    page.gauges("brickraft_heal_entries", "Entries waiting to be healed on the brick. Reported by the primary's server.", members);
    let spliced = each(all, |running| Some(running.counts.spliced_bytes));
    page.counters("brickraft_brick_spliced_bytes_total", "File data sent by zero-copy reads, in bytes.", spliced);
    let healed = each(all, |running| Some(running.counts.heal_bytes));
    page.counters("brickraft_brick_heal_bytes_total", "Data received from the group's primary for self-heal, in bytes.", healed);
    let scrubbed = each(all, |running| Some(running.counts.scrub_bytes));
    page.counters("brickraft_brick_scrub_bytes_total", "File data read to compute or verify checksums, in bytes.", scrubbed);
    let errors = each(all, |running| Some(running.counts.checksum_errors));
    page.counters("brickraft_brick_checksum_errors_total", "Blocks on the brick that did not match their checksums.", errors);
    let rotten = each(all, |running| Some(running.rotten));
    page.gauges("brickraft_damaged_files", "Files on the brick that failed checksum verification and are not repaired yet.", rotten);
}

fn volumes(page: &mut Page, all: &[&Look]) {
    // A mount may use several servers of this process.
    let mounts: BTreeSet<_> = all.iter().flat_map(|look| &look.mounts).collect();
    let mut hosts: BTreeMap<Labels, u64> = BTreeMap::new();
    for (volume, host, _) in mounts {
        *hosts.entry(labels(&[("volume", volume), ("host", &host.to_string())])).or_default() += 1;
    }
    page.gauges("brickraft_mounts", "Mounts connected to this server's bricks, by volume and client address.", hosts);
    let mut passed = |name, help, value: fn(&Passed) -> u64| {
        let mut sums: BTreeMap<Labels, u64> = BTreeMap::new();
        for ((volume, host), passed) in all.iter().flat_map(|look| &look.passed) {
            *sums.entry(labels(&[("volume", volume), ("host", &host.to_string())])).or_default() += value(passed);
        }
        page.counters(name, help, sums);
    };
    passed("brickraft_mount_received_bytes_total", "Bytes received from the mounts of a client host.", |passed| passed.received);
    passed("brickraft_mount_sent_bytes_total", "Bytes sent to the mounts of a client host.", |passed| passed.sent);
    let leases = each(all, |running| Some(running.leases));
    page.gauges("brickraft_brick_leases", "Directory leases that the brick has granted to mounts.", leases);
    let mut moves = |name, help, value: fn(&Rebalance) -> u64| {
        let each = all.iter().flat_map(|look| &look.moves).map(|(volume, m)| (labels(&[("volume", volume)]), value(m)));
        page.gauges(name, help, each);
    };
    moves("brickraft_rebalance_running", "Whether a rebalance is running (1) or not (0).", |m| (m.state == RebalanceState::Running).into());
    moves("brickraft_rebalance_moved_files", "Files moved by the current or last rebalance.", |m| m.files);
    moves("brickraft_rebalance_moved_bytes", "Bytes moved by the current or last rebalance.", |m| m.bytes);
    moves("brickraft_rebalance_left_buckets", "Buckets left to move, out of 65,536.", |m| m.left);
}
