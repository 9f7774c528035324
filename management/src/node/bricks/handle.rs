//! One brick as the management thread sees it. Nothing here waits for a brick that hangs.

use super::ahead::Seen;
use super::lost_paths::LostPaths;
use super::meter::Meter;
use super::threads::BrickThread;
use brickraft_brick::replica::BrickId;
use brickraft_driver::LocalFuture;
use brickraft_server::{BrickServer, HeartbeatTable, NodeLease, Status};
use brickraft_vocabulary::level::FormatLevel;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// A brick whose thread or disk has not answered for this long counts as hung.
pub(super) const HUNG: Duration = Duration::from_secs(2);
/// Connections and requests that wait for a brick's thread.
pub(super) const JOBS_MAX: usize = 4096;

pub(in crate::node) const AHEAD: &str = "it is newer than the store's records; if that lasts, run `brickraft volume recover NAME`";

/// Work for a brick's thread.
pub(super) type Job = Box<dyn FnOnce(Rc<BrickServer>) -> LocalFuture<'static> + Send>;

/// What a brick's thread last published.
#[derive(Clone, Debug, Default)]
pub(super) enum State {
    /// Its volume is not started, or it is being opened.
    #[default]
    Closed,
    Open(Box<Status>),
    /// It cannot be opened, its disk has failed, or it waits for `reset-brick`.
    Failed(String),
    /// It has seen later records than this server has. After a boot that passes in a moment.
    Ahead(Box<Seen>),
}

/// What the two threads share. No lock is held during a disk access.
#[derive(Default)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// Present while the brick is open.
    meter: Mutex<Option<Meter>>,
    lost_paths: Arc<LostPaths>,
    pub(super) lease: Arc<NodeLease>,
    pub(super) heartbeats: Arc<HeartbeatTable>,
    /// The server stops, so the brick is not opened again.
    pub(super) is_stopping: AtomicBool,
    /// The highest format level that the brick is known to have; 0 until its disk was read.
    pub(super) format_level: AtomicU32,
}

impl Shared {
    pub(super) fn format_level(&self) -> FormatLevel {
        FormatLevel::new(self.format_level.load(Ordering::Relaxed))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn meter(&self) -> MutexGuard<'_, Option<Meter>> {
        self.meter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes the status of `server`, if its brick is open.
    pub(super) fn publish(&self, server: &BrickServer) {
        if let Some(mut status) = server.status() {
            self.lost_paths.complete(&mut status.info.damage);
            *self.state() = State::Open(Box::new(status));
            let errors = server.with_core(|core, _, _| core.checksum_errors()).unwrap_or(0);
            self.meter().iter_mut().for_each(|meter| meter.counts.checksum_errors = errors);
        }
    }
}

/// See the module's text. When it is dropped, the brick closes and its connections end.
pub(in crate::node) struct Brick {
    pub(in crate::node) id: BrickId,
    pub(super) shared: Arc<Shared>,
    pub(super) jobs: mpsc::Sender<Job>,
    /// How long the watchdog's current check has been waiting.
    pub(super) stalled: watch::Sender<Duration>,
    pub(super) thread: Rc<BrickThread>,
}

impl Brick {
    pub(in crate::node) fn lost_paths(&self) -> &Arc<LostPaths> {
        &self.shared.lost_paths
    }

    /// The format level that it has stored.
    pub(in crate::node) fn format_level(&self) -> FormatLevel {
        self.shared.format_level()
    }

    /// How long its thread or its disk has not answered.
    pub(in crate::node) fn stalled(&self) -> Duration {
        *self.stalled.borrow()
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(*self.shared.state(), State::Open(_))
    }

    pub(in crate::node) fn is_hung(&self) -> bool {
        self.stalled() >= HUNG
    }

    /// Its last status, or why it does not run although it should. `None` if it is stopped or starting.
    pub(in crate::node) fn status(&self) -> Option<Result<Status, String>> {
        let state = self.shared.state().clone();
        match state {
            _ if self.is_hung() => Some(Err(format!("its disk has not responded for {} s", self.stalled().as_secs()))),
            State::Closed => None,
            State::Open(status) => Some(Ok(*status)),
            State::Failed(why) => Some(Err(why)),
            State::Ahead(_) => Some(Err(AHEAD.to_owned())),
        }
    }

    /// What is on its disk, if it waits for newer records than this server has.
    pub(in crate::node) fn ahead(&self) -> Option<Seen> {
        if let State::Ahead(disk) = &*self.shared.state() { Some((**disk).clone()) } else { None }
    }

    /// Uses its statistics; `None` if it is closed.
    pub(in crate::node) fn with_meter<T>(&self, work: impl FnOnce(&mut Meter) -> T) -> Option<T> {
        self.shared.meter().as_mut().map(work)
    }

    /// Starts `work` on its thread; false if too much is waiting there.
    pub(in crate::node) fn spawn(&self, work: impl FnOnce(Rc<BrickServer>) -> LocalFuture<'static> + Send + 'static) -> bool {
        self.jobs.try_send(Box::new(work)).is_ok()
    }

    /// Runs `work` on its thread, however long that takes; `None` if the thread has ended.
    async fn run_to_end<T: Send + 'static>(&self, work: impl AsyncFnOnce(Rc<BrickServer>) -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        let job: Job = Box::new(move |server| Box::pin(async move { drop(done.send(work(server).await)) }));
        self.jobs.send(job).await.ok()?;
        result.await.ok()
    }

    /// Runs `work` on its thread; `None` if the brick hangs or is not open. The watchdog does not time the opening of a brick.
    pub(in crate::node) async fn run<T: Send + 'static>(&self, work: impl AsyncFnOnce(Rc<BrickServer>) -> T + Send + 'static) -> Option<T> {
        if self.is_open() { self.run_unless_hung(work).await } else { None }
    }

    /// Runs `work` on its thread, also while the brick is closed; `None` if it hangs.
    pub(super) async fn run_unless_hung<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Rc<BrickServer>) -> T + Send + 'static,
    ) -> Option<T> {
        let mut stalled = self.stalled.subscribe();
        tokio::select! {
            biased;
            _ = stalled.wait_for(|stalled| *stalled >= HUNG) => None,
            result = self.run_to_end(work) => result,
        }
    }

    /// Has its thread publish the current status.
    pub(super) async fn refresh(&self) {
        let shared = self.shared.clone();
        self.run_to_end(async move |server| shared.publish(&server)).await;
    }
}
