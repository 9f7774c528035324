//! Restores, their undoing, and clones, each during an episode of faults. The result must equal the snapshot. A cancelled job must leave
//! no trace.

use super::Fixture;
use super::catalog::Snapshot;
use super::tree::is_within;
use crate::checks::the_system_recovers::eventually;
use crate::checks::{require, snapshots_are_consistent, snapshots_never_change};
use crate::faults::{Fault, episode};
use crate::operator::{self, command, query};
use crate::os::{chance, elapsed, pick, random_ms};
use crate::world::VOLUME;
use brickraft_driver::task::sleep;
use brickraft_management::snapshot_job::{Job, JobRequest, JobState};
use brickraft_vocabulary::project::Phase;
use std::rc::Rc;

/// Starts a job once, although answers get lost, and waits for its end. Sometimes it tries to cancel or force the job.
async fn run_job(request: JobRequest, snapshot: &str, target: &str) -> Job {
    let find = async || {
        let jobs: Vec<Job> = query(&JobRequest::SnapshotJobs { target: Some(target.into()) }).await?;
        Ok::<_, String>(jobs.into_iter().find(|job| job.snapshot == snapshot))
    };
    eventually("the start of a job", async || if find().await?.is_some() { Ok(()) } else { command(&request).await }).await;
    let cancels = chance(0.3);
    if cancels {
        sleep(random_ms(0, *pick(&[300, 1_500, 5_000]))).await;
        eventually("a cancellation", async || command(&JobRequest::SnapshotCancel { target: target.into() }).await).await;
    }
    let is_restore = matches!(request, JobRequest::SnapshotRestore { .. });
    let forces = is_restore && !cancels && chance(0.3);
    if forces {
        // It is refused until the restore has begun to change files.
        let force = JobRequest::SnapshotForceRestore { volume: VOLUME.into(), name: snapshot.into() };
        while command(&force).await.is_err() && find().await.is_ok_and(|job| job.is_some_and(|job| job.state == JobState::Running)) {
            sleep(random_ms(10, 200)).await;
        }
    }
    let job = eventually("the end of a job", async || match find().await? {
        Some(job) if job.state == JobState::Done || (cancels && job.is_finished()) => Ok(job),
        job => Err(format!("{job:?}")),
    })
    .await;
    require!(!is_restore || forces || job.state == JobState::Cancelled || job.safety.is_some(), "{job} cannot be undone");
    job
}

/// Returns the snapshot that undoes it. The mounts stay, with their caches and open files, unless a fault may have lost changes.
async fn restore(fixture: &mut Fixture, snapshot: &Snapshot) -> Option<Rc<Snapshot>> {
    let (Snapshot { name, scope, .. }, model) = (snapshot, fixture.model.clone());
    fixture.work().await;
    model.pause().await;
    let (request, target) = (JobRequest::SnapshotRestore { volume: VOLUME.into(), name: name.clone() }, format!("{VOLUME}{scope}"));
    let Job { state, safety, .. } = fixture.during_faults(run_job(request, name, &target)).await;
    fixture.wait_for_projects(|project| project.phase != Phase::Labelling).await;
    let undo = match safety {
        Some(safety) => Some(fixture.catalog.add(safety, scope, model.timeline(scope, elapsed())).await),
        None => None,
    };
    fixture.catalog.verify_all().await;
    let Some(expected) = (state == JobState::Done).then_some(snapshot).or(undo.as_deref()) else {
        fixture.quiesce().await;
        return None;
    };

    let tree = if model.is_exact() { fixture.read(VOLUME, "", "").await } else { fixture.quiesce().await };
    let expected = expected.tree.get().expect("it was read");
    snapshots_never_change::check(&format!("the restore of {name} ({state:?})"), &tree.subtree(scope), expected);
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
    if fixture.during_faults(run_job(request, name, &target)).await.state == JobState::Cancelled {
        return;
    }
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
    if let Some(undo) = restore(&mut fixture, &first).await.filter(|_| chance(0.5)) {
        restore(&mut fixture, &undo).await;
    }
    if chance(0.6) {
        clone(&fixture, &fixture.catalog.any()).await;
    }
    fixture.work().await;
    fixture.finish().await;
}
