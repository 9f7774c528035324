//! Scenarios for snapshots and what is built on them. In this one the operator takes, reads and deletes snapshots of a busy volume, before
//! and during every kind of fault.

pub mod catalog;
mod change;
pub mod geo;
pub mod model;
pub mod restore;
pub mod stalled_reclaim;
pub mod tree;
pub mod unsynced;

use crate::checks::the_system_recovers::eventually;
use crate::checks::{copies_are_equal, nothing_is_left_over, snapshots_are_consistent, snapshots_never_change};
use crate::faults::{Fault, draw, episode};
use crate::mount::{MountPoint, visit_source};
use crate::operator;
use crate::os::trace::event;
use crate::os::{chance, elapsed, ms, net, pick, random, random_ms};
use crate::promises::Since;
use crate::scenario::{FAULTS, check_bricks, wait_for_bricks};
use crate::workload::Workload;
use crate::world::{VOLUME, World};
use brickraft_brick::heal::HealStore;
use brickraft_driver::task::sleep;
use brickraft_engine::kv::types::{Keyspace, RangeRequest};
use brickraft_management::protocol::Ask;
use brickraft_management::records::ClusterView;
use brickraft_vocabulary::fop::FileKind;
use brickraft_vocabulary::project::Project;
use brickraft_vocabulary::snapshot::layout::{is_hidden, is_marker};
use catalog::{Catalog, Snapshot};
use change::Change;
use futures_util::future::join;
use model::{Model, SCOPES};
use std::rc::Rc;
use std::time::Duration;
use tree::Tree;

/// The operator deletes a snapshot when there are so many.
const SNAPSHOTS_MAX: usize = 4;

/// A volume with its applications and snapshots.
struct Fixture {
    world: Rc<World>,
    model: Rc<Model>,
    catalog: Catalog,
}

impl Fixture {
    async fn start() -> Self {
        let model = Rc::new(Model::new());
        let world = Rc::new(World::new(Workload::of_model(model.clone())));
        world.keys.stop();
        // The changes of a distant mount stay deferred for longer than a snapshot takes.
        world.mounts.iter().skip(1).filter(|_| chance(0.4)).for_each(|mount| net::set_distant(mount.host));
        world.start_volume(*pick(&[1, 2, 2, 3]), *pick(&[1, 2, 2, 2, 2, 2, 3])).await;
        let fixture = Self { world, model: model.clone(), catalog: Catalog::new() };
        visit_source(fixture.catalog.host, VOLUME.into(), move |mount| model.prepare(mount)).await.expect("nothing has failed");
        fixture
    }

    /// Starts the applications unless they run, and gives them some time.
    async fn work(&self) {
        self.world.mounts.iter().for_each(MountPoint::start);
        self.model.burst();
        sleep(random_ms(100, 1_500)).await;
    }

    async fn take(&mut self) -> Rc<Snapshot> {
        self.model.burst();
        sleep(random_ms(0, 60)).await;
        let scope = *pick(&SCOPES);
        if self.is_directory_without_snapshot(scope) {
            self.model.relabels_until.set(Duration::MAX);
        }
        let snapshot = self.catalog.take(scope, |began| self.model.timeline(scope, began)).await;
        self.model.relabels_until.set(self.model.relabels_until.get().min(elapsed()));
        snapshot
    }

    async fn delete_any(&mut self) {
        let snapshot = self.catalog.remove_any();
        self.model.may_dissolve.set(self.model.may_dissolve.get() || self.is_directory_without_snapshot(snapshot.scope));
        catalog::delete(VOLUME, vec![snapshot.name.clone()]).await;
    }

    fn is_directory_without_snapshot(&self, scope: &str) -> bool {
        !scope.is_empty() && self.catalog.snapshots.iter().all(|snapshot| snapshot.scope != scope)
    }

    /// Mounts `source` and reads its directory `from` as `top`, while the system is healthy.
    async fn read(&self, source: &str, from: &str, top: &'static str) -> Tree {
        event!("reading {source}{from}");
        let (from, since) = (from.to_owned(), Since::now());
        match visit_source(self.catalog.host, source.to_owned(), move |mount| Tree::read(mount, &from, top)).await {
            Ok(tree) => tree,
            Err(error) => {
                snapshots_never_change::check_error(source, &error, since);
                std::future::pending().await
            }
        }
    }

    /// Stops the applications, and returns what the volume holds. Afterwards the model is exact.
    async fn quiesce(&self) -> Tree {
        self.world.unmount_all().await;
        net::expire_half_open();
        let volume = self.model.volume.get();
        wait_for_bricks(&self.world, &operator::layout_of(volume).await, nothing_is_left_over::keeps_intents).await;
        let tree = self.read(volume, "", "").await;
        self.model.timeline("", elapsed()).iter().for_each(|now| snapshots_are_consistent::check("the live volume", &tree, now));
        self.model.load(&tree);
        tree
    }

    /// Runs `job`, most often with an episode that begins at about the same time.
    async fn during_faults<T>(&self, job: impl Future<Output = T>) -> T {
        let faults = draw_faults();
        let disturb = async {
            sleep(random_ms(0, *pick(&[100, 1_000]))).await;
            if faults[0].may_overlap() && chance(0.8) {
                episode(&self.world, &faults).await;
            }
        };
        join(job, disturb).await.0
    }

    async fn use_snapshots(&mut self) {
        for _ in 0..random(1..=3) {
            self.model.burst();
            sleep(random_ms(0, *pick(&[30, 1_500]))).await;
            match (random(0..3), self.catalog.snapshots.len()) {
                (0, 2..) | (_, SNAPSHOTS_MAX..) => self.delete_any().await,
                (1, _) => self.catalog.verify(vec![self.catalog.any()]).await,
                _ => _ = self.take().await,
            }
        }
    }

    /// Waits for trimming to end, with equal copies of all versions.
    async fn compare_copies(&self) {
        for group in operator::layout().await {
            let objects = |brick: &String| (brick.clone(), copies_are_equal::objects(&mut self.world.disk(brick).state().store));
            eventually("equal copies", async || copies_are_equal::compare(&group.iter().map(objects).collect::<Vec<_>>())).await;
        }
    }

    /// Flips a bit in one copy of every file: live and retired ones, saved blocks and maps.
    async fn rot(&self) {
        // Checksums that a power cut or a full disk has lost return with the next scrub (docs/checksums.md).
        eventually("a scrub", async || operator::command(Ask::VolumeScrub { name: VOLUME.into() }).await).await;
        sleep(ms(5_000)).await;
        for group in operator::layout().await.iter().filter(|group| group.len() > 1) {
            let objects = copies_are_equal::objects(&mut self.world.disk(&group[0]).state().store);
            for (&gfid, object) in objects.iter().filter(|(_, object)| object.attr.kind == FileKind::File && object.attr.size > 0) {
                let (brick, from) = (pick(group), if chance(0.5) { 0 } else { random(0..object.attr.size) });
                let disk = self.world.disk(brick);
                let store = &mut disk.state().store;
                if let Ok(Some((offset, _))) = store.heal_next_data(gfid, from) {
                    event!("{gfid} rots at {offset} on {brick}");
                    store.damage_flip(gfid, offset, random(0..8)).and_then(|()| store.heal_flush(gfid)).expect("it has data there");
                }
            }
        }
    }

    /// One brick of each group loses records, maps and saved blocks. The applications continue until a scrub has restored the rest.
    async fn lose_versions(&self) {
        for brick in operator::layout().await.iter().filter(|group| group.len() > 1).map(|group| pick(group)) {
            let disk = self.world.disk(brick);
            let store = &mut disk.state().store;
            let objects = copies_are_equal::objects(store);
            for (&dir, object) in objects.iter().filter(|(gfid, _)| is_hidden(**gfid) && !is_marker(**gfid)) {
                for (name, gfid) in &object.entries {
                    if is_hidden(*gfid) && objects[gfid].attr.kind != FileKind::Dir && chance(0.3) {
                        event!("{brick} loses {name:?} in {dir}");
                        store.damage_remove(dir, name).expect("it was listed");
                    }
                }
            }
        }
        self.work().await;
        self.world.unmount_all().await;
        eventually("a scrub", async || operator::command(Ask::VolumeScrub { name: VOLUME.into() }).await).await;
        self.compare_copies().await;
    }

    /// Removes all files of the live volume.
    async fn remove_files(&self) {
        let mut tree = self.quiesce().await;
        let removals: Vec<_> = Change::remove_all(&tree).into_iter().filter(|change| change.kind != FileKind::Dir).collect();
        removals.iter().for_each(|change| change.apply(&mut tree));
        let remove =
            visit_source(self.catalog.host, VOLUME.into(), move |mount| removals.iter().try_for_each(|change| change.execute(mount)));
        remove.await.expect("the system is healthy");
        self.model.load(&tree);
    }

    /// Deletes the snapshots in any order. Then the bricks must hold only the live tree.
    async fn finish(mut self) {
        let tree = self.quiesce().await;
        while !self.catalog.snapshots.is_empty() {
            self.catalog.verify_all().await;
            self.catalog.delete_any().await;
            sleep(random_ms(0, 2_500)).await;
        }
        self.wait_for_projects(|_| false).await;
        self.check_bricks(VOLUME, &tree).await;
    }

    /// Waits until the record of each project `is_settled`. Until then labels change in the background.
    async fn wait_for_projects(&self, is_settled: fn(&Project) -> bool) {
        let request = RangeRequest { key: "project/".into(), range_end: "project0".into(), ..RangeRequest::default() };
        eventually("the end of the labelling", async || {
            let member = pick(&self.world.servers).member().ok_or("a server is down")?;
            let records = member.range(Keyspace::System, &request, false).await.map_err(|e| e.to_string())?.0.kvs;
            let mut view = ClusterView::default();
            records.iter().for_each(|record| view.apply(&record.key, Some(&record.value), 1));
            let unsettled = view.projects.values().flat_map(|projects| projects.iter()).find(|(_, project)| !is_settled(project));
            unsettled.map_or(Ok(()), |project| Err(format!("{project:?}")))
        })
        .await;
    }

    async fn check_bricks(&self, volume: &str, tree: &Tree) {
        check_bricks(&self.world, &operator::layout_of(volume).await, &tree.0.values().map(|entry| entry.id).collect()).await;
    }
}

/// The faults of one episode.
fn draw_faults() -> Vec<Fault> {
    draw(&[FAULTS, &[Fault::ChangeGroupCount; 10], &[Fault::InterruptedHeal; 4], &[Fault::ReplaceBrick]].concat())
}

/// The main function of the operator's process.
pub async fn play() {
    let mut fixture = Fixture::start().await;
    let world = fixture.world.clone();
    for _ in 0..random(1..=3) {
        let faults = draw_faults();
        for _ in 0..if fixture.catalog.snapshots.is_empty() { 3 } else { 1 } {
            fixture.work().await;
            fixture.take().await;
        }
        // An old copy that starts alone serves what it has, until the volume is recovered.
        if faults == [Fault::OldBrickAllDown] {
            episode(&world, &faults).await;
        } else {
            join(episode(&world, &faults), fixture.use_snapshots()).await;
        }
        fixture.catalog.verify_all().await;
        if !fixture.model.is_exact() {
            fixture.quiesce().await;
        }
    }
    world.unmount_all().await;
    fixture.compare_copies().await;
    if chance(0.25) {
        fixture.rot().await;
        fixture.work().await;
        // That also removes the damage which no read has met.
        fixture.remove_files().await;
    } else if chance(0.5) {
        fixture.lose_versions().await;
    }
    fixture.finish().await;
}
