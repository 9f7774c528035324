//! The machines of one run, and what runs on them.

use crate::mount::MountPoint;
use crate::operator::{self, Operator};
use crate::os::{self, Host, chance, net, pick};
use crate::server::brick_disk::BrickDisk;
use crate::server::{SERVERS, Server, server_of, servers};
use crate::workload::keys::KeyClients;
use crate::workload::{MOUNTS_MAX, Workload};
use std::rc::Rc;

/// The volume that every scenario has.
pub const VOLUME: &str = "v";

pub struct World {
    pub servers: Vec<Rc<Server>>,
    pub mounts: Vec<MountPoint>,
    pub workload: Rc<Workload>,
    pub keys: Rc<KeyClients>,
    pub operator: Operator,
}

impl World {
    /// Nothing runs yet. Now and then the first mount is on a server's host.
    pub fn new(workload: Workload) -> Self {
        let keys = Rc::<KeyClients>::default();
        let (servers, workload) = (servers(SERVERS, &keys), Rc::new(workload));
        let host = |index| if index == 0 && chance(0.2) { pick(&servers).host } else { os::add_host() };
        let mounts = (0..*pick(&[1, 2, 2, MOUNTS_MAX])).map(|index| MountPoint::new(index, host(index), workload.clone())).collect();
        Self { servers, mounts, workload, keys, operator: Operator::default() }
    }

    /// Starts the servers, creates the volume, and waits until it is healthy.
    pub async fn start_volume(&self, groups: usize, copies: usize) {
        self.servers.iter().for_each(Server::start);
        self.operator.create(groups, copies).await;
        operator::wait_until_healthy().await;
    }

    /// All but the operator's.
    pub fn hosts(&self) -> Vec<Host> {
        let mut hosts: Vec<Host> =
            self.servers.iter().map(|server| server.host).chain(self.mounts.iter().map(|mount| mount.host)).collect();
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }

    /// The disk of the brick `HOST:/DIR`.
    pub fn disk(&self, brick: &str) -> BrickDisk {
        self.servers[server_of(brick)].disks().get(brick).expect("each brick has a disk")
    }

    pub fn has_mount(&self, host: Host) -> bool {
        self.mounts.iter().any(|mount| mount.host == host)
    }

    pub fn power_off(&self, host: Host) {
        net::power_off(host);
        self.servers.iter().filter(|server| server.host == host).for_each(|server| server.kill(true));
        self.mounts.iter().filter(|mount| mount.host == host).for_each(MountPoint::kill);
    }

    /// Starts whatever should run on `host` and does not.
    pub fn boot(&self, host: Host) {
        net::power_on(host);
        self.servers.iter().filter(|server| server.host == host).for_each(Server::start);
        self.mounts.iter().filter(|mount| mount.host == host).for_each(MountPoint::start);
    }

    pub async fn unmount_all(&self) {
        futures_util::future::join_all(self.mounts.iter().map(MountPoint::stop)).await;
    }
}
