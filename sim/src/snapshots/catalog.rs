//! The snapshots that the operator has taken, and what each must hold.

use super::tree::Tree;
use crate::checks::snapshots_are_consistent::{self, Timeline};
use crate::checks::the_system_recovers::eventually;
use crate::checks::{require, snapshots_never_change};
use crate::mount::{DIRECTORY, visit_source};
use crate::operator::{command, query};
use crate::os::trace::event;
use crate::os::{Host, add_host, chance, elapsed, pick, random};
use crate::promises::Since;
use crate::workload::syscalls::Mount;
use crate::world::VOLUME;
use brickraft_management::snapshot::{NewSnapshot, Origin, SnapshotRecord, SnapshotRequest};
use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

pub struct Snapshot {
    pub name: String,
    /// Its directory; empty for the volume.
    pub scope: &'static str,
    timeline: Option<Timeline>,
    /// What the first read has found.
    pub tree: OnceCell<Tree>,
}

impl Snapshot {
    fn verify(&self, mount: &Mount, path: &str) {
        let (what, since) = (format!("snapshot {}", self.name), Since::now());
        event!("reading {what} at {path:?}");
        match (Tree::read(mount, path, self.scope), self.tree.get()) {
            (Err(error), _) => snapshots_never_change::check_error(&what, &error, since),
            (Ok(found), Some(first)) => snapshots_never_change::check(&what, &found, first),
            (Ok(found), None) => {
                self.timeline.iter().for_each(|timeline| snapshots_are_consistent::check(&what, &found, timeline));
                let _ = self.tree.set(found);
            }
        }
    }
}

pub struct Catalog {
    /// The host of the mounts that read. No fault hits it.
    pub host: Host,
    pub snapshots: Vec<Rc<Snapshot>>,
    taken: usize,
}

/// The ready snapshots of a volume, oldest first.
pub async fn list(volume: &str) -> Vec<SnapshotRecord> {
    eventually("snapshot list", async || query(&SnapshotRequest::SnapshotList { volume: Some(volume.into()), name: None }).await).await
}

pub async fn delete(volume: &str, names: Vec<String>) {
    let request = SnapshotRequest::SnapshotDelete { volume: volume.into(), names };
    eventually("the deletion of snapshots", async || command(&request).await).await;
}

impl Catalog {
    pub fn new() -> Self {
        Self { host: add_host(), snapshots: Vec::new(), taken: 0 }
    }

    /// Repeats the command until it succeeds. An attempt that failed may have taken the snapshot.
    pub async fn take(&mut self, scope: &'static str, timeline_since: impl FnOnce(Duration) -> Option<Timeline>) -> Rc<Snapshot> {
        self.taken += 1;
        let (name, began) = (format!("s{}", self.taken), elapsed());
        let snapshot = NewSnapshot::new(&name, if scope.is_empty() { "/" } else { scope }, Origin::User);
        let request = SnapshotRequest::SnapshotCreate { volume: VOLUME.into(), snapshot };
        eventually("a snapshot", async || command(&request).await).await;
        self.add(name, scope, timeline_since(began)).await
    }

    /// Adds a snapshot that exists. Without a timeline it is read at once, so that later damage shows.
    pub async fn add(&mut self, name: String, scope: &'static str, timeline: Option<Timeline>) -> Rc<Snapshot> {
        event!("snapshot {name} exists; the model is exact: {}", timeline.is_some());
        let snapshot = Rc::new(Snapshot { name, scope, timeline, tree: OnceCell::new() });
        self.snapshots.push(snapshot.clone());
        if snapshot.timeline.is_none() {
            self.verify(vec![snapshot.clone()]).await;
        }
        snapshot
    }

    pub async fn delete_any(&mut self) {
        delete(VOLUME, vec![self.remove_any().name.clone()]).await;
    }

    /// Forgets a snapshot that the caller deletes.
    pub fn remove_any(&mut self) -> Rc<Snapshot> {
        self.snapshots.remove(random(0..self.snapshots.len()))
    }

    pub fn any(&self) -> Rc<Snapshot> {
        pick(&self.snapshots).clone()
    }

    /// Reads snapshots through `.snaps`, and now and then one through its own mount.
    pub async fn verify(&self, mut snapshots: Vec<Rc<Snapshot>>) {
        if let Some(snapshot) = snapshots.pop_if(|_| DIRECTORY.get().is_empty() && chance(0.3)) {
            visit_source(self.host, format!("snaps/{}/{VOLUME}{}", snapshot.name, snapshot.scope), move |mount| snapshot.verify(mount, ""))
                .await;
        }
        if !snapshots.is_empty() {
            let path = |snapshot: &Snapshot| format!("{}/.snaps/{}", snapshot.scope, snapshot.name);
            visit_source(self.host, VOLUME.into(), move |mount| {
                snapshots.iter().for_each(|snapshot| snapshot.verify(mount, &path(snapshot)))
            })
            .await;
        }
    }

    pub async fn verify_all(&self) {
        let listed: Vec<String> = list(VOLUME).await.into_iter().map(|record| record.name).collect();
        require!(listed.iter().eq(self.snapshots.iter().map(|snapshot| &snapshot.name)), "the list of snapshots is {listed:?}");
        self.verify(self.snapshots.clone()).await;
    }
}
