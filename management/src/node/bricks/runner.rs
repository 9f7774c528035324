//! The part of management that runs on a brick's thread. It follows the records: it opens and closes the brick, keeps its label and its
//! links current, and passes on the configurations that the brick proposes.

use super::ahead::Seen;
use super::environment::{Environment, Proposal};
use super::handle::{Job, Shared, State};
use super::level::LevelKeeper;
use super::meter::Meter;
use super::scrub::Scrubber;
use super::session_store::BrickSessionStore;
use crate::node::context::{LinkEvent, PeerLink, Worker};
use crate::records::{BrickRecord, ClusterView, VolumeStatus, group_key};
use crate::recovery::Label;
use brickraft_brick::replica::{BrickId, ConfigProposal, GroupConfig, ReplicaEvent, ReplicaOutput};
use brickraft_brick::store::BrickMeta;
use brickraft_driver::task::{self, Guard};
use brickraft_engine::member::Clock;
use brickraft_engine::types::{NodeId, Time};
use brickraft_net::identity;
use brickraft_server::{BrickServer, Closed, Host, Message};
use brickraft_vocabulary::wire::{BrickHello, DirectRead};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot};

/// How often a brick that could not be opened is tried again.
const REOPEN: Duration = Duration::from_secs(5);

/// Runs one brick until `jobs` is closed.
pub(super) async fn run(env: Environment, id: BrickId, shared: Arc<Shared>, quiet_since: Instant, mut jobs: mpsc::Receiver<Job>) {
    let server = BrickServer::new(id, env.clock, shared.lease.clone(), env.flow_control.clone(), quiet_since);
    let runner = Rc::new(Runner {
        level: LevelKeeper::new(env.clone(), shared.clone()),
        env,
        id,
        shared,
        server: server.clone(),
        open: RefCell::default(),
        failed_at: Cell::default(),
        wake: Notify::new(),
    });
    // Connections that are waiting must find the brick's role.
    runner.apply(&runner.env.view());
    let _follow = task::spawn(runner.follow()).guard();
    let running = Rc::<RefCell<BTreeMap<u64, Guard>>>::default();
    for number in 0.. {
        let Some(job) = jobs.recv().await else { break };
        let (job, registry) = (job(server.clone()), Rc::downgrade(&running));
        let job = async move {
            job.await;
            registry.upgrade().map(|running| running.borrow_mut().remove(&number));
        };
        running.borrow_mut().insert(number, task::spawn(job).guard());
    }
    server.close();
}

struct Runner {
    env: Environment,
    id: BrickId,
    shared: Arc<Shared>,
    server: Rc<BrickServer>,
    level: LevelKeeper,
    /// Owned by the server, for as long as the brick is open.
    open: RefCell<Weak<OpenBrick>>,
    failed_at: Cell<Option<Time>>,
    /// Notified when the brick is to be opened again at once.
    wake: Notify,
}

impl Runner {
    async fn follow(self: Rc<Self>) {
        let (mut changes, mut security) = (self.env.records.clone(), self.env.security.clone());
        while !self.shared.is_stopping.load(Ordering::Relaxed) {
            changes.mark_unchanged();
            self.follow_level().await;
            self.open_or_close().await;
            self.apply(&self.env.view());
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                Ok(()) = security.changed() => {}
                () = self.wake.notified() => {}
                () = task::sleep(REOPEN) => {}
            }
        }
        // A brick that is leaving its group must still hear the configuration without it.
        loop {
            self.apply(&self.env.view());
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Also runs while the volume is stopped, so that an older release refuses its bricks too.
    async fn follow_level(&self) {
        let view = self.env.view();
        let Some(record) = view.bricks.get(&self.id).filter(|record| record.node == self.env.node && !record.reset) else { return };
        let Some(volume) = view.volumes.get(&record.volume) else { return };
        if self.level.is_behind(volume) {
            let _lock = self.env.disks.lock(Path::new(&record.path)).await;
            // A closed brick reports its trouble when it is opened.
            if let Some(e) = self.level.store(record, volume).err().filter(|_| self.server.is_open()) {
                tracing::error!(path = %record.path, %e, "cannot store the format level; the brick is stopped");
                self.server.close();
                self.fail(e.to_string());
            }
        }
        self.level.report_if_ahead(volume);
    }

    /// The brick's record, if it should be open.
    fn wanted<'a>(&self, view: &'a ClusterView) -> Option<&'a BrickRecord> {
        let record = view.bricks.get(&self.id).filter(|record| record.node == self.env.node && !record.reset)?;
        (view.volumes.get(&record.volume)?.status == VolumeStatus::Started).then_some(record)
    }

    async fn open_or_close(self: &Rc<Self>) {
        let view = self.env.view();
        let Some(record) = self.wanted(&view) else { return self.close(&view).await };
        if self.server.is_open() || self.failed_at.get().is_some_and(|at| self.env.clock.now().since(at) < REOPEN) {
            return;
        }
        let _lock = self.env.disks.lock(Path::new(&record.path)).await;
        // A command may have released the directory meanwhile.
        let view = self.env.view();
        if let Some(record) = self.wanted(&view).filter(|now| now.path == record.path && !self.shared.is_stopping.load(Ordering::Relaxed)) {
            self.open(record, &view);
        }
    }

    async fn close(&self, view: &ClusterView) {
        if self.server.is_open() {
            // A brick that is reset or removed may have a failing disk, and a command waits for its directory.
            if view.bricks.get(&self.id).is_some_and(|record| record.node == self.env.node && !record.reset) {
                self.server.shut_down().await;
            } else {
                self.server.close();
            }
            tracing::info!(brick = format_args!("{:016x}", self.id), "brick stopped");
        }
        self.failed_at.set(None);
        *self.shared.state() = match view.bricks.get(&self.id).filter(|record| record.reset) {
            Some(reset) => {
                State::Failed(format!("it is offline until you run `brickraft volume reset-brick {} {reset} commit force`", reset.volume))
            }
            None => match view.bricks.get(&self.id).map(|record| view.check_supported(&record.volume)) {
                Some(Err(too_new)) => State::Failed(too_new.to_string()),
                _ => State::Closed,
            },
        };
    }

    fn open(self: &Rc<Self>, record: &BrickRecord, view: &ClusterView) {
        let (path, disks) = (Path::new(&record.path), &self.env.disks.disks);
        if let Some(disk) = Seen::read(&**disks, path).filter(|disk| disk.is_ahead_of(record, view)) {
            let before = std::mem::replace(&mut *self.shared.state(), State::Ahead(Box::new(disk)));
            if !matches!(before, State::Ahead(_)) {
                tracing::info!(path = %record.path, "the brick is newer than this server's records; it starts when they have caught up");
            }
            return;
        }
        let Some(volume) = view.volumes.get(&record.volume) else { return };
        let meta = u128::from_str_radix(&volume.id, 16).map(|volume| BrickMeta { volume, brick: self.id, ..BrickMeta::default() });
        let opened = meta.map_err(|_| "its volume has no id".to_owned()).and_then(|meta| disks.open(path, meta, self.env.clock.now()));
        // The brick may have been created again, or restored from a backup.
        let replica = match opened.and_then(|replica| self.level.store(record, volume).map(|()| replica).map_err(|e| e.to_string())) {
            Ok(replica) => replica,
            Err(why) => {
                // It is retried every few seconds, and logged once.
                if self.fail(why.clone()) {
                    tracing::error!(path = %record.path, %why, "brick cannot be started");
                }
                return;
            }
        };
        // Until the record is raised, it would admit mounts that are too old.
        if self.level.report_if_ahead(volume) {
            return;
        }
        self.level.search_chunks(record, volume);
        tracing::info!(path = %record.path, brick = format_args!("{:016x}", self.id), "brick started");
        *self.shared.meter() = Some(Meter::new(self.id, self.env.clock.now()));
        let scrubber = Scrubber { env: self.env.clone(), id: self.id, shared: self.shared.clone(), server: self.server.clone() };
        let open = Rc::new(OpenBrick {
            runner: Rc::downgrade(self),
            shared: self.shared.clone(),
            clock: self.env.clock,
            group: group_key(&record.volume, record.group),
            label: RefCell::default(),
            label_revision: Cell::default(),
            links: RefCell::default(),
            _scrub: task::spawn(scrubber.run(self.env.services.clone())).guard(),
        });
        self.open.replace(Rc::downgrade(&open));
        let sessions = BrickSessionStore::new(self.env.clone(), record.clone(), volume.id.clone());
        self.server.set_session_store(Rc::new(sessions), self.shared.heartbeats.clone());
        self.server.open(replica, open);
        self.shared.publish(&self.server);
    }

    /// Publishes a failure; true if it is news.
    fn fail(&self, why: String) -> bool {
        self.failed_at.set(Some(self.env.clock.now()));
        let before = std::mem::replace(&mut *self.shared.state(), State::Failed(why.clone()));
        !matches!(before, State::Failed(known) if known == why)
    }

    /// Tells the server, and the brick if it is open, what the records say.
    fn apply(&self, view: &ClusterView) {
        let Some(record) = view.bricks.get(&self.id) else { return };
        let Some(config) = view.group(&record.volume, record.group) else { return };
        if let Some(open) = self.open.borrow().upgrade() {
            self.update_label(&open, record, view);
            self.update_links(&open, config, view);
        }
        if let Some(volume) = view.volumes.get(&record.volume) {
            self.server.set_session_timeout(volume.options().session_timeout());
            self.server.with_core(|core, _, _| core.set_quorum(volume.quorum()));
            self.server.with_core(|core, _, _| core.set_read_only(volume.options().is_read_only()));
            self.server.with_core(|core, _, _| core.set_format_level(volume.format_level()));
            self.server.with_core(|core, _, _| core.set_region_expiry(volume.options().expiry_time()));
            self.server.with_core(|core, _, _| core.files().set_xfs_batch_fsync(volume.options().xfs_batch_fsync()));
        }
        self.server.set_projects(view.project_config(&record.volume));
        let sync_interval = view.volumes.get(&record.volume).and_then(|volume| volume.options().sync_interval());
        self.server.with_core(|core, _, _| core.set_sync_interval(sync_interval));
        self.server.set_config(config);
    }

    /// A write that fails is retried with the next change of the records, or after [`REOPEN`].
    fn update_label(&self, open: &OpenBrick, record: &BrickRecord, view: &ClusterView) {
        // A label lists all bricks of the volume, so it is not built again for each failover.
        if open.label_revision.replace(Some(view.layout_revision)) == Some(view.layout_revision) {
            return;
        }
        let Some(label) = Label::of(&record.volume, view).filter(|label| open.label.borrow().as_ref() != Some(label)) else { return };
        let disks = &self.env.disks.disks;
        match disks.write_share(record, view).and(disks.write_label(Path::new(&record.path), &label)) {
            Ok(()) => *open.label.borrow_mut() = Some(label),
            Err(e) => {
                open.label_revision.set(None);
                tracing::warn!(path = %record.path, "cannot update the volume's label, which `volume recover` and `brick export` read: {e:#}");
            }
        }
    }

    /// Keeps a link to every other brick of the group.
    fn update_links(&self, open: &OpenBrick, config: &GroupConfig, view: &ClusterView) {
        let is_tls = *self.env.security.borrow() != identity::Guard::Open;
        let target = |peer| Some(Target { address: view.brick_address(peer)?.to_owned(), node: view.bricks.get(&peer)?.node, is_tls });
        let mut links = open.links.borrow_mut();
        links.retain(|&peer, (linked, _)| config.members.contains(&peer) && target(peer).as_ref() == Some(linked));
        for &peer in config.members.iter().filter(|&&peer| peer != self.id) {
            let Some(target) = target(peer).filter(|_| !links.contains_key(&peer)) else { continue };
            let server = Rc::downgrade(&self.server);
            let on_event = move |event| {
                let Some(server) = server.upgrade() else { return };
                match event {
                    LinkEvent::Up => _ = server.deliver(ReplicaEvent::PeerUp(peer)),
                    LinkEvent::Down => _ = server.deliver(ReplicaEvent::PeerDown(peer)),
                    LinkEvent::Refused => server.peer_refused(peer),
                }
            };
            let link = self.env.network.link(&target.address, target.node, BrickHello { from: self.id, to: peer }, Box::new(on_event));
            links.insert(peer, (target, link));
        }
    }
}

/// Where a link leads.
#[derive(PartialEq, Eq)]
struct Target {
    address: String,
    node: NodeId,
    is_tls: bool,
}

/// What exists only while the brick is open.
struct OpenBrick {
    runner: Weak<Runner>,
    shared: Arc<Shared>,
    clock: Clock,
    group: String,
    /// The label on its disk, once that is known.
    label: RefCell<Option<Label>>,
    /// The [`ClusterView::layout_revision`] for which that label is current.
    label_revision: Cell<Option<u64>>,
    links: RefCell<BTreeMap<BrickId, (Target, Box<dyn PeerLink>)>>,
    _scrub: Guard,
}

impl OpenBrick {
    fn count(&self, work: impl FnOnce(&mut Meter)) {
        if let Some(meter) = self.shared.meter().as_mut() {
            work(meter);
        }
    }
}

impl Drop for OpenBrick {
    fn drop(&mut self) {
        *self.shared.meter() = None;
    }
}

impl Host for OpenBrick {
    fn send_to_peer(&self, peer: BrickId, message: Message) {
        if let Some((_, link)) = self.links.borrow().get(&peer) {
            link.send(message);
        }
    }

    fn propose(&self, proposal: ConfigProposal) {
        let Some(runner) = self.runner.upgrade() else { return };
        let (group, proposer) = (self.group.clone(), runner.open.borrow().clone());
        task::spawn(async move {
            let (expect_epoch, (outcome, committed)) = (proposal.expect_epoch, oneshot::channel());
            // A proposal that finds the queue full has an unknown outcome, and the brick makes it again.
            let _ = runner.env.proposals.try_send(Proposal { group, config: proposal, outcome });
            let committed = committed.await.ok().flatten();
            // The brick may have been closed and opened again.
            if proposer.strong_count() > 0 {
                runner.server.deliver(ReplicaEvent::ProposalDone { expect_epoch, committed });
            }
        });
    }

    fn closed(&self, why: Closed) {
        let Some(runner) = self.runner.upgrade() else { return };
        match why {
            // Opening it again finds no brick, and creates one.
            Closed::Emptied => {
                *self.shared.state() = State::Closed;
                runner.wake.notify_one();
            }
            Closed::Failed(why) => {
                tracing::error!(brick = format_args!("{:016x}", runner.id), %why, "the brick's disk failed; the brick is stopped");
                runner.fail(why);
            }
        }
    }

    fn observe_event(&self, now: Time, event: &ReplicaEvent) {
        self.count(|meter| meter.asked(now, event));
    }

    fn observe_output(&self, output: &ReplicaOutput) {
        self.count(|meter| meter.answers(|| self.clock.now(), output));
    }

    fn observe_zero_copy(&self, took: Range<Time>, session: u64, read: &DirectRead) {
        self.count(|meter| meter.spliced(took, session, read));
    }
}
