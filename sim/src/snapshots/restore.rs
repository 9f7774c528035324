//! Restores, their undoing, and clones, each during an episode of faults. The result must equal the snapshot.

use super::Fixture;
use super::catalog::{Snapshot, list};
use super::tree::is_within;
use crate::checks::the_system_recovers::eventually;
use crate::checks::{require, snapshots_are_consistent, snapshots_never_change};
use crate::faults::{Fault, episode};
use crate::operator::{self, command, query};
use crate::os::{chance, elapsed};
use crate::world::VOLUME;
use brickraft_management::snapshot_job::{Job, JobRequest, JobState};
use std::rc::Rc;

/// Starts a job once, although answers get lost, and waits for its end.
async fn run_job(request: JobRequest, snapshot: &str, target: &str) -> Job {
    let find = async || {
        let jobs: Vec<Job> = query(&JobRequest::SnapshotJobs { target: Some(target.into()) }).await?;
        Ok::<_, String>(jobs.into_iter().find(|job| job.snapshot == snapshot))
    };
    eventually("the start of a job", async || if find().await?.is_some() { Ok(()) } else { command(&request).await }).await;
    eventually("the end of a job", async || match find().await? {
        Some(job) if job.state == JobState::Done => Ok(job),
        job => Err(format!("{job:?}")),
    })
    .await
}

/// Returns the snapshot that undoes it. The mounts stay, with their caches and open files, unless a fault may have lost changes.
async fn restore(fixture: &mut Fixture, snapshot: &Snapshot) -> Rc<Snapshot> {
    let (Snapshot { name, scope, .. }, model) = (snapshot, fixture.model.clone());
    fixture.work().await;
    model.pause().await;
    let (request, target) = (JobRequest::SnapshotRestore { volume: VOLUME.into(), name: name.clone() }, format!("{VOLUME}{scope}"));
    let safety = fixture.during_faults(run_job(request, name, &target)).await.safety.expect("a restore can be undone");
    require!(list(VOLUME).await.iter().any(|record| record.name == safety), "{safety} is not listed");
    let undo = fixture.catalog.add(safety, scope, model.timeline(scope, elapsed())).await;
    fixture.catalog.verify_all().await;

    let tree = if model.is_exact() { fixture.read(VOLUME, "", "").await } else { fixture.quiesce().await };
    snapshots_never_change::check(&format!("the restore of {name}"), &tree.subtree(scope), snapshot.tree.get().expect("it was read"));
    for mut outside in model.timeline("", elapsed()).into_iter().filter(|_| !scope.is_empty()) {
        outside.retain(|(path, _)| !is_within(path, scope));
        snapshots_are_consistent::check("the rest of the volume", &tree, &outside);
    }
    model.load(&tree);
    undo
}

/// The applications go on meanwhile.
async fn clone(fixture: &Fixture, snapshot: &Snapshot) {
    let Snapshot { name, scope, .. } = snapshot;
    let (volume, dir) = if scope.is_empty() { ("clone", "") } else { (VOLUME, "/clone") };
    let target = format!("{volume}{dir}");
    fixture.work().await;
    let request = JobRequest::SnapshotClone { volume: VOLUME.into(), name: name.clone(), target: target.clone() };
    fixture.during_faults(run_job(request, name, &target)).await;
    if volume != VOLUME {
        operator::start(volume).await;
        operator::wait_until_healthy().await;
    }
    fixture.quiesce().await;
    let tree = fixture.read(volume, dir, scope).await;
    snapshots_never_change::check(&format!("the clone of {name}"), &tree, snapshot.tree.get().expect("it was read"));
    if volume != VOLUME {
        fixture.check_bricks(volume, &tree).await;
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let mut fixture = Fixture::start().await;
    for _ in 0..2 {
        fixture.work().await;
        fixture.take().await;
    }
    if chance(0.2) {
        episode(&fixture.world, &[Fault::ChangeGroupCount]).await;
    }
    let first = fixture.catalog.any();
    fixture.quiesce().await;
    let undo = restore(&mut fixture, &first).await;
    if chance(0.5) {
        restore(&mut fixture, &undo).await;
    }
    if chance(0.6) {
        clone(&fixture, &fixture.catalog.any()).await;
    }
    fixture.work().await;
    fixture.finish().await;
}
