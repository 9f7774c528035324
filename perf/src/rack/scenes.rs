//! What the rack looks like in each scene.

use clap::ValueEnum;
use std::time::Duration;

const MTU: f64 = 1500.0;

/// All have two copies and two mounts, unless they say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scene {
    /// One group; every link has 400 Mbit/s
    Link,
    /// The same with three copies
    Link3,
    /// The same as link with TLS (brickraft only)
    LinkTls,
    /// The same as link, with a round trip of 10 ms between mounts and servers
    LinkDelay,
    /// Three groups on six servers with 100 Mbit/s each
    Wide,
    /// The same with TLS (brickraft only)
    WideTls,
    /// The same as wide, with one server down
    WideDown,
    /// Four groups on two servers with four spinning disks each
    Disks,
    /// Three groups, nothing limited; the second mount is idle until it reads the tree
    Meta,
    /// The same, but the first mount reads the tree too, so the second stays idle
    MetaIdle,
    /// The same with one mount
    MetaAlone,
    /// Applications on four servers, with a round trip of 0.8 ms between mounts and servers
    Apps,
    /// The same rack: a backup by hard links, moves between trees, and a disk image that grows
    Chores,
    /// 16 mounts work as one parallel job on four servers, nothing limited; then what they cost when idle
    Crowd,
    /// One group, nothing limited: fio's work for each CPU second of the servers and of the mounts
    Cost,
    /// Geo-replication over 400 Mbit/s with a round trip of 50 ms (brickraft only)
    Geo,
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    OneFile,
    OneFileAndTwelve,
    SmallFiles,
    Metadata,
    Geo,
    Apps,
    Chores,
    Crowd,
    Cost,
}

/// The hardware of a scene.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) workload: Workload,
    pub(super) servers: usize,
    /// Of each server; 0: one disk that is not limited.
    pub(super) spinning_disks: usize,
    pub(super) copies: usize,
    pub(super) mounts: usize,
    /// The mount that reads; the first one writes.
    pub(super) reader: usize,
    pub(super) server_mbit: Option<u32>,
    pub(super) client_mbit: Option<u32>,
    pub(super) round_trip: Duration,
    pub(super) tls: bool,
    /// The last server is stopped before the work begins.
    pub(super) one_down: bool,
}

impl Scene {
    pub(super) fn setup(self) -> Setup {
        let meta = Setup {
            workload: Workload::Metadata,
            servers: 6,
            spinning_disks: 0,
            copies: 2,
            mounts: 2,
            reader: 1,
            server_mbit: None,
            client_mbit: None,
            round_trip: Duration::ZERO,
            tls: false,
            one_down: false,
        };
        let link = Setup { workload: Workload::OneFile, servers: 2, server_mbit: Some(400), client_mbit: Some(400), ..meta };
        let wide = Setup { workload: Workload::OneFileAndTwelve, server_mbit: Some(100), ..meta };
        match self {
            Self::Link => link,
            Self::Link3 => Setup { servers: 3, copies: 3, ..link },
            Self::LinkTls => Setup { tls: true, ..link },
            Self::LinkDelay => Setup { round_trip: Duration::from_millis(10), ..link },
            Self::Wide => wide,
            Self::WideTls => Setup { tls: true, ..wide },
            Self::WideDown => Setup { one_down: true, ..wide },
            Self::Disks => Setup { workload: Workload::SmallFiles, servers: 2, spinning_disks: 4, ..meta },
            Self::Meta => meta,
            Self::MetaIdle => Setup { reader: 0, ..meta },
            Self::MetaAlone => Setup { mounts: 1, reader: 0, ..meta },
            Self::Apps => Setup { workload: Workload::Apps, servers: 4, round_trip: Duration::from_micros(800), ..meta },
            Self::Chores => Setup { workload: Workload::Chores, ..Self::Apps.setup() },
            Self::Crowd => Setup { workload: Workload::Crowd, servers: 4, mounts: 16, ..meta },
            Self::Cost => Setup { workload: Workload::Cost, servers: 2, ..meta },
            Self::Geo => Setup {
                workload: Workload::Geo,
                mounts: 1,
                server_mbit: Some(10_000),
                round_trip: Duration::from_millis(50),
                tls: true,
                ..link
            },
        }
    }
}

impl Setup {
    /// The MiB/s that the links allow for writing, and for reading.
    pub(super) fn limits(&self) -> [Option<f64>; 2] {
        // A frame has 14 bytes of Ethernet's header, and 52 of IP and TCP.
        let mib = |mbit: u32| f64::from(mbit) * 125_000.0 / f64::from(1 << 20) * (MTU - 52.0) / (MTU + 14.0);
        [self.servers / self.copies, self.servers - usize::from(self.one_down)]
            .map(|links| Some((mib(self.server_mbit?) * links as f64).min(self.client_mbit.map_or(f64::MAX, mib))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slower_side_is_the_limit() {
        let limits = |scene: Scene| scene.setup().limits().map(|limit| limit.map(|mib| mib as u32));
        assert_eq!([Scene::Link3, Scene::Wide, Scene::Meta].map(limits), [[Some(45); 2], [Some(34), Some(68)], [None; 2]]);
    }
}
