//! `volume status NAME clients` and `detail`: who has a volume mounted, and what its bricks lie on.

use super::admin::{Admin, PEER_ALIVE, PEER_ANSWER};
use super::volumes::{exists, not_started};
use crate::protocol::{Ask, BrickDetail, ClientStatus};
use crate::records::VolumeStatus;
use anyhow::{Result, ensure};
use brickraft_brick::replica::BrickId;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::time::Duration;

/// A disk that does not answer for so long is said to be stuck; less than [`PEER_ANSWER`].
const DISK: Duration = Duration::from_secs(5);

impl Admin {
    /// The mounts of a volume, as far as its servers can be reached.
    pub(super) async fn volume_clients(&self, name: &str) -> Result<Vec<ClientStatus>> {
        let view = self.cluster.view();
        let volume = exists(&view, name)?;
        ensure!(volume.status == VolumeStatus::Started, not_started(name));
        let mut sessions: BTreeMap<u64, ClientStatus> = BTreeMap::new();
        let ask = Ask::BrickClients { volume: name.to_owned() };
        for (_, clients) in self.ask_servers::<Vec<ClientStatus>>(&view, volume.groups.iter().flatten().copied(), &ask, PEER_ALIVE).await {
            for client in clients.unwrap_or_default() {
                // One that has just turned to another brick may be known to both.
                match sessions.entry(client.session) {
                    Entry::Vacant(new) => drop(new.insert(client)),
                    Entry::Occupied(mut known) => known.get_mut().add(&client),
                }
            }
        }
        Ok(sessions.into_values().collect())
    }

    pub(super) async fn volume_detail(&self, name: Option<&str>) -> Result<Vec<BrickDetail>> {
        let view = self.cluster.view();
        let mut details = Vec::new();
        for volume in Self::select(&view, name)? {
            let mut known: BTreeMap<BrickId, BrickDetail> = BTreeMap::new();
            let mut silent = BTreeMap::new();
            let ask = Ask::BrickDetail { volume: volume.name.clone() };
            for (node, answer) in
                self.ask_servers::<Vec<BrickDetail>>(&view, volume.groups.iter().flatten().copied(), &ask, PEER_ANSWER).await
            {
                match answer {
                    Ok(found) => known.extend(found.into_iter().map(|brick| (brick.id, brick))),
                    Err(e) => drop(silent.insert(node, format!("{e:#}"))),
                }
            }
            for brick in super::volumes::brick_names(&view, volume.groups.iter().flatten().copied()) {
                let why = || view.bricks.get(&brick.id).and_then(|b| silent.get(&b.node)).cloned().unwrap_or_default();
                let disk = known.remove(&brick.id).map_or_else(|| Err(why()), |found| found.disk);
                details.push(BrickDetail { id: brick.id, name: brick.name, disk });
            }
        }
        Ok(details)
    }

    /// What this server's bricks of a volume lie on.
    pub(super) async fn brick_detail(&self, volume: &str) -> Vec<BrickDetail> {
        let view = self.cluster.view();
        let mut details = Vec::new();
        for brick in view.bricks.values().filter(|b| b.node == self.node && b.volume == volume) {
            let disk = self.disks.query(Path::new(&brick.path), DISK, |disks, path| disks.detail(path)).await;
            let disk = disk.unwrap_or_else(|| Err(format!("its disk has not responded for {} s", DISK.as_secs())));
            details.push(BrickDetail { id: brick.id, name: brick.to_string(), disk });
        }
        details
    }
}
