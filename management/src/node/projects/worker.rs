//! The leader's own client of a volume, which looks up paths and labels objects. It blocks, so each job gets a thread.
//!
//! Jobs share a session, because a new one has to wait for the exclusive lease of a mount. It ends soon after the last job, so that the
//! mount gets that lease back.

use crate::node::admin::Admin;
use crate::records::{VolumeRecord, VolumeStatus};
use anyhow::{Context, Result, ensure};
use brickraft_driver::sync::mpsc;
use brickraft_driver::{now, task, thread};
use brickraft_volume::maintenance::Maintenance;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, oneshot};

const IDLE_MAX: Duration = Duration::from_secs(1);
/// The worker's name in the volume's record.
const NAME: &str = "projects";
/// The time for a committed record to reach the other servers.
const PROPAGATION: Duration = Duration::from_millis(200);

type Job = Box<dyn FnOnce(&Maintenance) + Send>;

struct Worker {
    jobs: mpsc::Sender<Job>,
    session: u64,
    last_used: Cell<Instant>,
    /// At most [`THREADS_MAX`] jobs run at once.
    threads: tokio::sync::Semaphore,
}

const THREADS_MAX: usize = 2 * super::labelling::JOBS_MAX;

/// By volume id.
#[derive(Default)]
pub(super) struct Workers(Mutex<BTreeMap<String, Rc<Worker>>>);

impl Workers {
    pub fn expire(&self) {
        if let Ok(mut workers) = self.0.try_lock() {
            workers.retain(|_, worker| Rc::strong_count(worker) > 1 || brickraft_driver::since(worker.last_used.get()) < IDLE_MAX);
        }
    }
}

impl Admin {
    /// Runs `work` with a client of the volume. Its second argument tells whether the result is still awaited.
    pub(super) async fn with_client<T: Send + 'static>(
        &self,
        volume: &VolumeRecord,
        work: impl FnOnce(&Maintenance, &dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T> {
        let (worker, options) = (self.worker(volume).await?, volume.options());
        if (options.squash().is_on() || options.is_read_only()) && volume.workers.get(NAME) != Some(&worker.session) {
            self.change_volume(&volume.name, |volume| Ok(volume.workers.insert(NAME.into(), worker.session))).await?;
            task::sleep(PROPAGATION).await;
        }
        let (_thread, (done, result)) = (worker.threads.acquire().await?, oneshot::channel());
        let _ = worker.jobs.send(Box::new(move |client| {
            let result = work(client, &|| !done.is_closed());
            let _ = done.send(result);
        }));
        let result = result.await.context("the server cannot start a thread");
        worker.last_used.set(now());
        result
    }

    async fn worker(&self, volume: &VolumeRecord) -> Result<Rc<Worker>> {
        let name = volume.name.clone();
        ensure!(volume.status == VolumeStatus::Started, "Volume {name} is not started (brickraft volume start {name})");
        let mut workers = self.projects.workers.0.lock().await;
        if let Some(worker) = workers.get(&volume.id) {
            return Ok(worker.clone());
        }
        let servers: Vec<String> = self.cluster.view().nodes.get(&self.node).map(|own| own.address.clone()).into_iter().collect();
        let (network, (jobs, queue), (opened, session)) = (self.network.for_volumes(), mpsc::channel::<Job>(), oneshot::channel());
        thread::spawn(NAME, move || match Maintenance::open(network, &servers, &name).map(Arc::new) {
            Err(e) => drop(opened.send(Err(e))),
            Ok(client) => {
                let _ = opened.send(Ok(client.session()));
                while let Ok(job) = queue.recv() {
                    let client = Arc::clone(&client);
                    let _ = thread::spawn(NAME, move || job(&client));
                }
            }
        })?;
        let worker =
            Worker { jobs, session: session.await??, last_used: Cell::new(now()), threads: tokio::sync::Semaphore::new(THREADS_MAX) };
        Ok(workers.entry(volume.id.clone()).or_insert(Rc::new(worker)).clone())
    }
}
