//! The brick directories of one server, as management sees them.

use super::brick_disk::BrickDisk;
use anyhow::{Context, Result, ensure};
use brickraft_brick::replica::{BrickId, History, ReplicaCore};
use brickraft_brick::store::{BrickMeta, BrickStore, SimStore};
use brickraft_engine::types::Time;
use brickraft_management::node::platform;
use brickraft_management::protocol::{DiskDetail, Taken};
use brickraft_management::records::{BrickRecord, ClusterView};
use brickraft_management::recovery::{Examined, Label};
use brickraft_server::Replica;
use brickraft_vocabulary::fop::{Fop, Gfid, Reply};
use brickraft_vocabulary::gate::GATE;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// One disk for each directory.
#[derive(Default)]
pub struct Disks {
    bricks: Mutex<BTreeMap<PathBuf, BrickDisk>>,
    writes: Arc<Notify>,
}

/// The directory of `HOST:/DIR`.
fn path_of(brick: &str) -> &Path {
    Path::new(brick.split_once(':').expect("a brick's name").1)
}

impl Disks {
    fn bricks(&self) -> MutexGuard<'_, BTreeMap<PathBuf, BrickDisk>> {
        self.bricks.try_lock().expect("nobody waits while holding it")
    }

    /// The disk of the brick `HOST:/DIR`.
    pub fn get(&self, brick: &str) -> Option<BrickDisk> {
        self.bricks().get(path_of(brick)).cloned()
    }

    /// Replaces that disk by a backup, while the server is down.
    pub fn put(&self, brick: &str, mut backup: BrickDisk) {
        backup.detach(false);
        self.bricks().insert(path_of(brick).to_owned(), backup);
    }

    /// Returns when one of the bricks begins a change.
    pub async fn next_write(&self) {
        self.writes.notified().await;
    }

    /// The disks for the next process, after this one has died.
    pub fn detach(&self, power_cut: bool) -> Self {
        let mut bricks = self.bricks().clone();
        bricks.values_mut().for_each(|disk| disk.detach(power_cut));
        Self { bricks: Mutex::new(bricks), writes: self.writes.clone() }
    }

    fn holds(&self, path: &Path, meta: BrickMeta) -> bool {
        self.access(path).map(|disk| disk.state().store.meta()).is_ok_and(|found| (found.volume, found.brick) == (meta.volume, meta.brick))
    }

    /// Waits for the disk.
    fn access(&self, path: &Path) -> Result<BrickDisk> {
        let disk = self.bricks().get(path).cloned().with_context(|| format!("{} is not a brick", path.display()))?;
        disk.wait();
        Ok(disk)
    }
}

fn gate(store: &mut SimStore) -> Option<String> {
    let gfid = store.query(&Fop::Lookup { parent: Gfid::FAR, name: GATE.into() }).ok()?.object()?;
    let Reply::Data(text) = store.query(&Fop::ReadLink { gfid }).ok()? else { return None };
    String::from_utf8(text.into()).ok()
}

impl platform::Disks for Disks {
    fn create(&self, path: &Path, meta: BrickMeta, _force: bool) -> Result<bool> {
        ensure!(!self.bricks().contains_key(path), "{} is already part of a volume", path.display());
        self.bricks().insert(path.to_owned(), BrickDisk::new(meta, self.writes.clone()));
        Ok(false)
    }

    /// A directory is only named twice when the use of a spare is repeated.
    fn take(&self, path: &Path, meta: BrickMeta, only: Option<BrickId>, force: bool) -> Result<Taken> {
        ensure!(only.is_none(), "the disk of the brick that was lost is not at {}", path.display());
        let was_there = self.holds(path, meta);
        Ok(Taken { brick: meta.brick, was_there, on_root: !was_there && self.create(path, meta, force)?, groups: true })
    }

    fn release(&self, path: &Path, meta: BrickMeta) -> Result<()> {
        ensure!(self.holds(path, meta), "{} is not that brick", path.display());
        self.bricks().remove(path);
        Ok(())
    }

    fn examine(&self, path: &Path) -> Result<Examined> {
        let disk = self.access(path)?;
        let mut state = disk.state();
        let meta = state.store.meta();
        Ok(Examined {
            volume: format!("{:032x}", meta.volume),
            brick: meta.brick,
            epoch: meta.epoch,
            offered: meta.incarnation,
            held: meta.held,
            history: History::decode(&state.store.history()).unwrap_or_default(),
            label: state.label.clone(),
            gate: gate(&mut state.store),
            distributed: state.distributed,
            outdated: false,
        })
    }

    fn open(&self, path: &Path, meta: BrickMeta, now: Time) -> Result<Replica, String> {
        let disk = self.access(path).map_err(|e| e.to_string())?;
        let core = ReplicaCore::new(meta.brick, disk.open(), now, brickraft_driver::random()).map_err(|e| e.to_string())?;
        Ok(Replica::new(core, disk))
    }

    fn write_label(&self, path: &Path, label: &Label) -> Result<()> {
        self.access(path)?.state().label = Some(Label { written: crate::os::elapsed().as_secs(), ..label.clone() });
        Ok(())
    }

    fn read_policies(&self, path: &Path) -> Option<String> {
        self.access(path).ok()?.state().policies.clone()
    }

    fn write_policies(&self, path: &Path, copy: &str) -> Result<()> {
        self.access(path)?.state().policies = Some(copy.to_owned());
        Ok(())
    }

    fn write_share(&self, brick: &BrickRecord, view: &ClusterView) -> Result<()> {
        self.access(Path::new(&brick.path))?.state().distributed |=
            view.volumes.get(&brick.volume).is_some_and(|volume| !volume.is_plain());
        Ok(())
    }

    fn probe(&self, path: &Path) {
        let _ = self.access(path);
    }

    fn detail(&self, _: &Path) -> Result<DiskDetail, String> {
        Err("a simulated disk has no file system".into())
    }
}
