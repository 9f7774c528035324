//! What is published. The sizes are chosen so that `apps` and `crowd` each take about twenty minutes on two cores, and the rest ten.

use crate::rack::apps;
use clap::ValueEnum;

/// A comparison that is run and recorded as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    Store,
    Failover,
    Volumes,
    Unions,
    Rack,
    Apps,
    Crowd,
}

/// What a row's values mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Higher is faster.
    Rate,
    /// Lower is faster.
    Time,
    /// Lower is better. It details the row above it, and is not in the main README.
    Cost,
}

/// A row of a published table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// Its name in [`crate::samples::Samples`].
    pub(super) measurement: &'static str,
    pub(super) label: &'static str,
    pub(super) unit: &'static str,
    pub(super) kind: Kind,
    /// Whether the main README shows it.
    pub(super) is_headline: bool,
}

impl Row {
    const fn rate(measurement: &'static str, label: &'static str, unit: &'static str) -> Self {
        Self { measurement, label, unit, kind: Kind::Rate, is_headline: false }
    }

    const fn time(measurement: &'static str, label: &'static str) -> Self {
        Self { kind: Kind::Time, ..Self::rate(measurement, label, "s") }
    }

    const fn cost(measurement: &'static str, label: &'static str, unit: &'static str) -> Self {
        Self { kind: Kind::Cost, ..Self::rate(measurement, label, unit) }
    }

    const fn headline(self) -> Self {
        Self { is_headline: true, ..self }
    }

    /// Whether its workload drops the whole machine's caches.
    pub(super) fn is_cold(&self) -> bool {
        self.measurement.contains("cold") || self.measurement.starts_with("rand-read")
    }
}

const STORE: &[Row] = &[
    Row::rate("put-1", "put, 1 client", "puts/s"),
    Row::rate("put-100", "put, 100 clients", "puts/s").headline(),
    Row::cost("put-100+p99", "99th percentile latency", "ms"),
    Row::cost("put-100+cpu", "CPU time", "µs/put"),
    Row::cost("put-100+memory", "memory", "MiB"),
    Row::rate("range-100", "linearizable read, 100 clients", "reads/s"),
    Row::cost("range-100+cpu", "CPU time", "µs/read"),
];

const FAILOVER: &[Row] = &[Row::time("leader-kill", "accept puts again after the leader is killed").headline()];

const VOLUMES: &[Row] = &[
    Row::rate("create-1", "create files of 4 KiB", "files/s").headline(),
    Row::cost("create-1+cpu", "CPU time", "µs/file"),
    Row::rate("mkdir", "mkdir", "calls/s"),
    Row::rate("untar", "tar x", "entries/s"),
    Row::rate("find-cold", "find, cold", "entries/s"),
    Row::rate("mounts", "four mounts create and read in one directory", "files/s"),
    Row::rate("seq-write", "write a large file, then fsync", "MiB/s").headline(),
    Row::cost("seq-write+cpu", "CPU time", "µs/MiB"),
    Row::rate("seq-read-cold", "read a large file, cold", "MiB/s"),
    Row::rate("rand-read-1", "random reads of 4 KiB, cold", "reads/s"),
    Row::rate("rand-write-fsync", "random writes of 4 KiB, each with fsync", "writes/s"),
];

const UNIONS: &[Row] = &[
    Row::time("stat-first", "stat each name in a new mount"),
    Row::time("tar-cold", "tar c, cold"),
    Row::time("grep", "grep -r, warm").headline(),
    Row::time("read-cold", "read a large file, cold"),
    Row::time("untar", "tar x").headline(),
    Row::time("image", "buildah: build an image of four layers"),
    Row::time("copy-up-small", "copy up small files"),
    Row::time("rm", "rm -rf of a lower tree"),
];

const RACK: &[Row] = &[
    Row::rate("write 12 files, MiB/s", "write 12 files to six servers", "MiB/s"),
    Row::rate("read 12 files, MiB/s", "read 12 files from six servers", "MiB/s"),
    Row::rate("write one file, MiB/s", "write one file to six servers", "MiB/s"),
    Row::rate("read one file, MiB/s", "read one file from six servers", "MiB/s").headline(),
];

const APPS: &[Row] = &{
    let mut rows = [Row::rate("", "", ""); apps::APPS.len()];
    let mut index = 0;
    while index < rows.len() {
        let apps::App { name, label, unit, .. } = apps::APPS[index];
        rows[index] = Row { is_headline: matches!(name.as_bytes(), b"tree-web-pages"), ..Row::rate(name, label, unit) };
        index += 1;
    }
    rows
};

const CROWD: &[Row] = &[
    Row::rate("own-file-write-MiB", "a file each: write", "MiB/s"),
    Row::rate("own-file-read-MiB", "a file each: read", "MiB/s"),
    Row::rate("one-file-write-MiB", "one file: write", "MiB/s"),
    Row::rate("one-file-read-MiB", "one file: read", "MiB/s"),
    Row::rate("own-directory-create", "a directory each: create", "files/s"),
    Row::rate("own-directory-stat", "a directory each: stat", "files/s"),
    Row::rate("own-directory-delete", "a directory each: delete", "files/s"),
    Row::rate("one-directory-create", "one directory: create", "files/s"),
    Row::rate("one-directory-stat", "one directory: stat", "files/s"),
    Row::rate("one-directory-read", "one directory: read", "files/s"),
    Row::rate("one-directory-delete", "one directory: delete", "files/s"),
];

impl Part {
    /// Whether its rows have a geometric mean.
    pub(super) const fn has_mean(self) -> bool {
        matches!(self, Self::Apps | Self::Crowd)
    }

    pub(super) const fn rows(self) -> &'static [Row] {
        match self {
            Self::Store => STORE,
            Self::Failover => FAILOVER,
            Self::Volumes => VOLUMES,
            Self::Unions => UNIONS,
            Self::Rack => RACK,
            Self::Apps => APPS,
            Self::Crowd => CROWD,
        }
    }

    pub(super) const fn peers(self) -> &'static [&'static str] {
        match self {
            Self::Store | Self::Failover => &["etcd"],
            Self::Volumes => &["GlusterFS", "MooseFS"],
            Self::Unions => &["overlayfs", "fuse-overlayfs"],
            Self::Rack => &["MooseFS"],
            Self::Apps | Self::Crowd => &["GlusterFS", "MooseFS", "CephFS"],
        }
    }

    /// The arguments of `brickraft-perf` that measure this part, without paths.
    pub(super) fn arguments(self, is_smoke: bool) -> String {
        let rows = self.rows().iter().filter(|row| row.kind != Kind::Cost && !(is_smoke && row.is_cold()));
        let only = rows.map(|row| row.measurement).collect::<Vec<_>>().join(",");
        let (rounds, trials, seconds, files, large) = if is_smoke { (1, 1, 0.3, 50, 4) } else { (3, 5, 1.5, 5000, 128) };
        let common = format!("--rounds {rounds} --only {only}");
        match self {
            Self::Store => format!("kv --seconds {seconds} {common}"),
            Self::Failover => format!("kv --trial leader-kill --trials {trials}"),
            Self::Volumes => format!("fs --systems brickraft,gluster,moose --files {files} --large {large} --seconds 1 --limit 4 {common}"),
            Self::Unions => format!("union --systems brickraft,brickraft-device,overlayfs,fuse-overlayfs --large {large} {common}"),
            Self::Rack => "rack --systems brickraft,moose --rounds 1 --only wide".into(),
            Self::Apps => format!("rack --only apps --rounds {rounds} --size {}", if is_smoke { "tiny" } else { "short" }),
            Self::Crowd => format!("rack --only crowd --rounds {rounds}{}", if is_smoke { " --size tiny" } else { "" }),
        }
    }
}
