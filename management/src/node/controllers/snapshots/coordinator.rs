//! The leader's part. Each volume has a queue of requests, and one task at a time that works on its snapshots.
//!
//! A deposed leader does no harm: records change by compare-and-swap, and markers only advance.

use super::barrier::Barrier;
use super::groups::{Groups, Primary, primaries};
use super::records::{self, current_view, in_state, put};
use super::space::Space;
use super::{plan, reconcile};
use crate::node::context::{
    Context, PEER_ALIVE, PEER_ANSWER, Progress, TRIES_MAX, Worker,
    claims::{check_is_wanted, is_receiving},
    started, unchanged,
};
use crate::node::context::{Service, Subject, check_not_replica};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus, volume_key};
use crate::snapshot::{NewSnapshot, STILL_LABELLING, SnapshotRecord, SnapshotState, Snapshots, VOLUME_SNAPSHOTS_MAX, snapshot_key};
use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_driver::{now, since, task};
use brickraft_management_protocol::internal::jobs::JobError;
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, Projects, normalize};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::wire::LEASE;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

struct Request {
    new: NewSnapshot,
    /// The UUID of its last attempt.
    attempt: Option<String>,
    first_failure: Option<Instant>,
    answer: oneshot::Sender<Result<SnapshotRecord>>,
}

struct VolumeState {
    service: Arc<Service>,
    queue: RefCell<Vec<Request>>,
    is_running: Cell<bool>,
    barrier: Cell<Barrier>,
    /// The bricks of the groups that were given all markers.
    seeded: RefCell<BTreeSet<BrickId>>,
    /// Whether the last reconciliation has succeeded.
    is_durable: Cell<bool>,
    /// While these stay the same, there is nothing to reconcile.
    settled: RefCell<Option<(Vec<Primary>, Arc<Snapshots>)>>,
    /// The labels without a record that were met so far, and the projects that have been labelled again since.
    relabelled: RefCell<(BTreeSet<ProjectId>, BTreeSet<ProjectId>)>,
}

impl VolumeState {
    fn new(cx: &Context, volume: &VolumeRecord) -> Rc<Self> {
        let service = cx.cluster.services().register("snapshots", Subject::Volume(volume.name.clone()));
        let (queue, is_running, barrier, seeded, is_durable, settled, relabelled) = Default::default();
        Rc::new(Self { service, queue, is_running, barrier, seeded, is_durable, settled, relabelled })
    }
}

pub struct Coordinator {
    cx: Rc<Context>,
    projects: Rc<ProjectRecords>,
    /// By volume ID.
    volumes: RefCell<BTreeMap<String, Rc<VolumeState>>>,
}

impl Coordinator {
    pub fn new(cx: Rc<Context>, projects: Rc<ProjectRecords>) -> Rc<Self> {
        Rc::new(Self { cx, projects, volumes: RefCell::default() })
    }

    /// Whether all groups of a volume have its markers. Only then may a rebalance give them buckets.
    pub fn has_seeded(&self, volume: &VolumeRecord) -> bool {
        let has_all = |state: &Rc<VolumeState>| {
            volume.group_numbers().all(|group| volume.groups[group].iter().any(|brick| state.seeded.borrow().contains(brick)))
        };
        volume.format_level() < FormatLevel::V4 || self.volumes.borrow().get(&volume.id).is_some_and(has_all)
    }

    /// What keeps the groups of a volume from getting its markers, unless it is likely to pass.
    pub fn lasting_error(&self, volume: &VolumeRecord) -> Option<JobError> {
        self.volumes.borrow().get(&volume.id)?.service.lasting_error()
    }

    /// Takes a snapshot. This server must be the leader.
    pub async fn create(&self, name: &str, mut new: NewSnapshot) -> Result<SnapshotRecord> {
        plan::check_syntax(&new)?;
        new.path = normalize(&new.path).map_err(Error::msg)?;
        let (cx, began, path) = (&self.cx, now(), new.path.clone());
        cx.cluster.wait_for(ANSWER_TIMEOUT / 2, &|view| !is_receiving(view, name)).await;
        let is_new = |view: &ClusterView| plan::check_volume(view, name).is_ok() && super::find(view, name, &new.name).is_err();
        let view = if is_new(&cx.cluster.view()) { cx.cluster.view() } else { current_view(cx).await? };
        let volume = plan::check_volume(&view, name)?.clone();
        let needs_project = path != "/" && new.dir.is_none() && is_new(&view);
        drop(view);
        if needs_project {
            self.projects.pin(&volume.id, &path);
            let (dir, is_ready) = self.projects.make_project(cx, &volume, &path, |_| {}).await?;
            ensure!(is_ready, "the files in {path} {STILL_LABELLING}; try again later");
            new.dir = Some(dir);
        }
        let ((answer, answered), state) = (oneshot::channel(), self.start(&volume));
        ensure!(state.queue.borrow().len() < VOLUME_SNAPSHOTS_MAX, "too many snapshots of volume {name} are waiting; try again later");
        state.queue.borrow_mut().push(Request { new, attempt: None, first_failure: None, answer });
        let answer = task::timeout((ANSWER_TIMEOUT - PEER_ALIVE).saturating_sub(since(began)), answered).await.ok().and_then(Result::ok);
        if needs_project && !state.queue.borrow().iter().any(|other| other.new.path == path) {
            self.projects.unpin(&volume.id, &path);
        }
        answer.with_context(|| format!("the bricks are slow, and the snapshot may still appear (brickraft volume snapshot list {name})"))?
    }

    /// Starts the volume's task, unless it runs.
    fn start(&self, volume: &VolumeRecord) -> Rc<VolumeState> {
        let state = self.volumes.borrow_mut().entry(volume.id.clone()).or_insert_with(|| VolumeState::new(&self.cx, volume)).clone();
        if !state.is_running.replace(true) {
            let (cx, name, id, barrier) = (self.cx.clone(), volume.name.clone(), volume.id.clone(), state.barrier.take());
            task::spawn(VolumeTask { cx, projects: self.projects.clone(), name, id, barrier, state: state.clone() }.run());
        }
        state
    }

    fn is_due(&self, view: &ClusterView, volume: &VolumeRecord) -> bool {
        let is_settled = |state: &Rc<VolumeState>| match (&*state.settled.borrow(), view.snapshots.get(&volume.id)) {
            (Some((before, known)), Some(snapshots)) => known == snapshots && *before == primaries(view, volume),
            // A recovery can choose a brick that has snapshots.
            (Some((before, _)), None) => *before == primaries(view, volume) && self.has_seeded(volume),
            (None, _) => false,
        };
        volume.status == VolumeStatus::Started
            && volume.format_level() >= FormatLevel::V4
            && !self.volumes.borrow().get(&volume.id).is_some_and(is_settled)
    }
}

impl Worker for Rc<Coordinator> {
    const NAME: &'static str = "snapshot-supervisor";
    const INTERVAL: Duration = LEASE;

    async fn work(&mut self) -> Result<Progress> {
        let (view, is_leader) = (self.cx.cluster.view(), self.cx.cluster.is_leader());
        let ids: BTreeSet<&String> = view.volumes.values().map(|volume| &volume.id).collect();
        self.volumes.borrow_mut().retain(|id, state| state.is_running.get() || (is_leader && ids.contains(id)));
        view.volumes.values().filter(|volume| is_leader && self.is_due(&view, volume)).for_each(|volume| drop(self.start(volume)));
        // The records of a deleted volume. They may also belong to one that this release cannot read.
        for (id, snapshots) in view.snapshots.iter().filter(|(id, _)| is_leader && view.unsupported.is_empty() && !ids.contains(id)) {
            records::remove(&self.cx, &view, id, &snapshots.all().map(|record| record.cut).collect::<Vec<_>>()).await?;
        }
        Ok(Progress::Idle)
    }
}

struct VolumeTask {
    cx: Rc<Context>,
    projects: Rc<ProjectRecords>,
    name: String,
    id: String,
    barrier: Barrier,
    state: Rc<VolumeState>,
}

impl VolumeTask {
    async fn run(mut self) {
        loop {
            match Box::pin(self.round()).await.inspect(|_| self.state.service.succeeded()) {
                Ok(true) => continue,
                Ok(false) => {}
                Err(e) => self.fail(&e).await,
            }
            if self.state.queue.borrow().is_empty() {
                break;
            }
        }
        self.state.barrier.set(self.barrier);
        self.state.is_running.set(false);
    }

    /// Requests are retried for as long as a failover may take.
    async fn fail(&self, e: &Error) {
        self.state.service.failed(e, MARGIN);
        let is_over = |request: &mut Request| since(*request.first_failure.get_or_insert_with(now)) >= PEER_ANSWER;
        for request in self.state.queue.borrow_mut().extract_if(.., is_over) {
            let _ = request.answer.send(Err(anyhow!("{e:#}")));
        }
        // Each attempt may pause the writers, so they become rarer.
        let failing = self.state.queue.borrow().iter().filter_map(|request| request.first_failure).max().map(since);
        task::sleep(MARGIN + failing.unwrap_or_default() / 3).await;
    }

    fn volume<'a>(&self, view: &'a ClusterView) -> Result<&'a VolumeRecord> {
        Some(started(view, &self.name)?).filter(|volume| volume.id == self.id).context("the volume was deleted")
    }

    /// Returns whether another round has to follow at once.
    async fn round(&mut self) -> Result<bool> {
        let (cx, state) = (self.cx.clone(), self.state.clone());
        // Only these requests are older than the view.
        let waiting = state.queue.borrow().len();
        state.settled.take();
        let view = current_view(&cx).await?;
        ensure!(cx.cluster.is_leader(), "another server has become the leader; try again");
        let groups = Groups::of(&cx, &view, self.volume(&view)?);
        let is_recovering = !state.is_durable.take();
        let Some(agreement) = reconcile::run(&groups, is_recovering).await? else { return Ok(true) };
        state.seeded.replace(groups.volume.groups.iter().flatten().copied().collect());
        if is_recovering && let Err(e) = self.recover_projects(&groups).await {
            tracing::warn!(volume = self.name, "cannot recreate the project of a directory that has snapshots: {e:#}");
        }
        state.is_durable.set(true);
        state.settled.replace((!agreement.is_trimming).then(|| (groups.primaries.clone(), view.snapshots_of(&self.id))));
        if self.relabel(&groups, &agreement.unknown_labels).await? {
            return Ok(true);
        }
        let has_directories = state.queue.borrow().iter().any(|request| request.new.path != "/");
        let space = if has_directories { Space::read(&groups).await? } else { Space::default() };
        let batch = self.plan(&groups, waiting, agreement.highest, &space);
        if batch.is_empty() {
            return Ok(false);
        }
        // The requests that arrive during the rest join the next batch.
        if let Some(rest) = self.barrier.rest().await {
            // This pause does not count against the retry deadline.
            state.queue.borrow_mut().iter_mut().flat_map(|request| &mut request.first_failure).for_each(|at| *at += rest);
        } else {
            ensure!(records::commit(&cx, &view, groups.volume, &batch).await?, records::CONFLICT);
            self.barrier.cut(&groups, &batch).await?;
            self.commit(&groups, &batch).await?;
            state.queue.borrow_mut().iter_mut().for_each(|request| request.first_failure = None);
        }
        Ok(true)
    }

    /// Recreates the projects that were lost with the store, for the directories that are still where their snapshots have them.
    async fn recover_projects(&self, &Groups { cx, view, volume, .. }: &Groups<'_>) -> Result<()> {
        let (snapshots, projects) = (view.snapshots_of(&self.id), view.projects_of(&self.id));
        let lost = snapshots.ready().into_iter().filter(|record| !record.projects.is_empty() && projects.on(record.dir).is_none());
        for (path, dir) in lost.map(|record| (&record.path, record.dir)).collect::<BTreeSet<_>>() {
            if let Some(found) = self.projects.locate(cx, volume, path).await?.ok().filter(|found| found.dir == dir) {
                self.projects.edit(cx, &self.id, |projects| found.edits(projects, |_| {})).await?;
            }
        }
        Ok(())
    }

    /// The snapshot of a directory would lack the objects whose labels have no record. So if the volume has such labels, each directory is
    /// labelled again before its next snapshot. Returns whether that has changed records.
    async fn relabel(&self, &Groups { cx, volume, .. }: &Groups<'_>, unknown: &BTreeSet<ProjectId>) -> Result<bool> {
        if unknown.is_empty() || check_not_replica(volume).is_err() {
            return Ok(false);
        }
        let due: BTreeSet<ProjectId> = {
            let (met, done) = &mut *self.state.relabelled.borrow_mut();
            if !unknown.is_subset(met) {
                met.extend(unknown);
                done.clear();
            }
            let dirs = Vec::from_iter(self.state.queue.borrow().iter().filter_map(|request| request.new.dir));
            dirs.into_iter().map(ProjectId::of).filter(|id| *id != ProjectId::ROOT && !done.contains(id)).collect()
        };
        let restart = |id: &ProjectId, all: &Projects| {
            all.get(*id).filter(|old| old.phase == Phase::Ready).map(|old| (*id, Some(Project { phase: Phase::Labelling, ..old.clone() })))
        };
        if due.is_empty() {
            return Ok(false);
        }
        self.projects.edit(cx, &self.id, |all| Ok(due.iter().filter_map(|id| restart(id, all)).collect())).await?;
        self.state.relabelled.borrow_mut().1.extend(&due);
        let is_labelling = |view: &ClusterView, id| view.projects_of(&self.id).get(id).is_some_and(|it| it.phase == Phase::Labelling);
        cx.cluster.wait_for(PEER_ANSWER, &|view| !due.iter().any(|id| is_labelling(view, *id))).await;
        Ok(true)
    }

    /// Answers those of the first `waiting` requests that are done or refused, and returns the records for some of the others.
    fn plan(&self, &Groups { view, volume, .. }: &Groups<'_>, waiting: usize, highest: Cut, space: &Space) -> Vec<SnapshotRecord> {
        let (snapshots, mut batch) = (view.snapshots_of(&self.id), Vec::<SnapshotRecord>::new());
        for (index, mut request) in self.state.queue.take().into_iter().enumerate().filter(|(_, request)| !request.answer.is_closed()) {
            let (new, cut) = (&request.new, Cut(highest.0 + 1 + batch.len() as u32));
            let must_wait = index >= waiting || records::is_full(&batch) || batch.iter().any(|other| other.name == new.name);
            let answer = match (!must_wait).then(|| snapshots.named(&new.name)) {
                None => None,
                Some(Some(own)) if request.attempt.as_ref() == Some(&own.id) => Some(Ok(own.clone())),
                Some(Some(old)) => Some(plan::check_same(new, old).map(|()| old.clone())),
                Some(None) => match plan::record(view, volume, &batch, new, cut).and_then(|it| space.check(view, volume, &it).map(|()| it))
                {
                    Ok(record) => {
                        request.attempt = Some(record.id.clone());
                        batch.push(record);
                        None
                    }
                    refusal => Some(refusal),
                },
            };
            match answer {
                Some(answer) => drop(request.answer.send(answer)),
                None => self.state.queue.borrow_mut().push(request),
            }
        }
        batch
    }

    /// Makes the records ready, if the cut has covered everything. A group that is added later gets their markers from a later round.
    async fn commit(&self, groups: &Groups<'_>, batch: &[SnapshotRecord]) -> Result<()> {
        for _ in 0..TRIES_MAX {
            let view = current_view(&self.cx).await?;
            let (volume, snapshots) = (self.volume(&view)?, view.snapshots_of(&self.id));
            ensure!(primaries(&view, volume) == groups.primaries, "the volume's replica groups have changed meanwhile; try again");
            let (mut expect, mut changes) = (vec![unchanged(&view, &volume_key(&self.name))], Vec::new());
            for record in batch {
                ensure!(snapshots.get(record.cut) == Some(record), "another server has become the leader; try again");
                check_is_wanted(&view, volume, record)?;
                let needed = plan::projects(&view, volume, record)?;
                let is_covered = needed.iter().all(|project| record.projects.binary_search(project).is_ok());
                ensure!(is_covered, "a directory in {} got a quota or a snapshot meanwhile; try again", record.path);
                expect.push(unchanged(&view, &snapshot_key(&self.id, record.cut)));
                changes.push(put(volume, &in_state(record, SnapshotState::Ready)));
            }
            if self.cx.cluster.commit(&expect, changes).await? {
                return Ok(());
            }
        }
        bail!("Volume {} keeps being changed concurrently; try again", self.name)
    }
}
