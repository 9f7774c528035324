//! The faults. Each begins and ends while the workers run.

use super::cluster::{BOTH, Cluster};
use super::device::Behavior;
use super::rot::flip_bits;
use crate::lab::HEAL;
use rand::RngExt;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A server is stopped or killed.
    Restart,
    /// One host loses power, and again while it is healed.
    PowerCut,
    /// Both copies lose power. The mount keeps running.
    Outage,
    /// Both copies and the mount lose power.
    Blackout,
    /// Both copies lose power after an unmount that no fsync has preceded.
    Unmount,
    /// A disk refuses reads of file data.
    RefusedReads,
    /// A disk refuses writes of file data.
    RefusedWrites,
    /// A disk refuses any kind of request, until its host is rebooted.
    FailingDisk,
    /// A disk's flushes take so long that its bricks may leave their groups.
    Stall,
    /// Bits have flipped in idle files, and then a server is killed and healed. More flip on its disk meanwhile.
    Rot,
    /// Bits flip in files that are in use.
    BusyRot,
    /// The same during a rebalance.
    MovingRot,
}

impl Fault {
    pub const ALL: [Self; 12] = [
        Self::Restart,
        Self::PowerCut,
        Self::Outage,
        Self::Blackout,
        Self::Unmount,
        Self::RefusedReads,
        Self::RefusedWrites,
        Self::FailingDisk,
        Self::Stall,
        Self::Rot,
        Self::BusyRot,
        Self::MovingRot,
    ];

    pub const fn flips_bits(self) -> bool {
        matches!(self, Self::Rot | Self::BusyRot | Self::MovingRot)
    }

    /// Whether calls may fail. One disk's fault counts, since on a loaded machine the other copy can be out of sync at that moment.
    pub const fn allows_errors(self) -> bool {
        !matches!(self, Self::Restart | Self::Unmount | Self::Stall) && !self.flips_bits()
    }

    pub fn begin(self, cluster: &mut Cluster, victim: usize) {
        let (share, healthy) = ([1.0, 0.3, 0.05][cluster.rng.random_range(0..3)], Behavior::default());
        match self {
            Self::Restart if cluster.rng.random() => assert!(cluster.lab.hosts[victim].take_server().stop(HEAL), "the server stops"),
            Self::Restart | Self::Rot => cluster.lab.hosts[victim].kill(),
            Self::PowerCut => cluster.cut_power(&[victim]),
            Self::Outage | Self::Blackout => {
                if self == Self::Blackout {
                    cluster.kill_mount();
                }
                cluster.cut_power(&BOTH);
                cluster.start_servers(&[victim, 1 - victim]);
            }
            Self::Unmount => {}
            Self::BusyRot => flip_bits(cluster, &BOTH),
            Self::MovingRot => {
                flip_bits(cluster, &BOTH);
                cluster.begin_rebalance();
                flip_bits(cluster, &BOTH);
            }
            Self::RefusedReads => {
                cluster.drop_caches(victim);
                cluster.devices[victim].set(Behavior { data_read_errors: share, ..healthy });
            }
            Self::RefusedWrites => cluster.devices[victim].set(Behavior { data_write_errors: share, ..healthy }),
            Self::FailingDisk => cluster.devices[victim].set(Behavior { errors: share, ..healthy }),
            Self::Stall => cluster.devices[victim].set(Behavior { flush_time: Duration::from_secs(3).mul_f64(share), ..healthy }),
        }
    }

    pub fn end(self, cluster: &mut Cluster, victim: usize) {
        cluster.devices[victim].set(Behavior::default());
        if let refused @ 1.. = cluster.devices[victim].take_refused() {
            eprintln!("  refused {refused} requests");
        }
        if matches!(self, Self::Restart | Self::Rot | Self::PowerCut) {
            cluster.start_servers(&[victim]);
        }
        match self {
            Self::Rot => flip_bits(cluster, &[victim]),
            Self::BusyRot | Self::MovingRot => flip_bits(cluster, &BOTH),
            _ => {}
        }
        if self == Self::MovingRot {
            cluster.end_rebalance();
        }
        if matches!(self, Self::PowerCut | Self::FailingDisk) {
            std::thread::sleep(Duration::from_millis(cluster.rng.random_range(0..1500)));
            cluster.cut_power(&[victim]);
            cluster.start_servers(&[victim]);
        }
    }
}
