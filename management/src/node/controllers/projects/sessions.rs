//! The leader's own client of a volume, which looks up paths and labels objects. It blocks, so each job gets a thread.
//!
//! Jobs share a session, because a new one has to wait for the exclusive lease of a mount. It ends soon after the last job, so that the
//! mount gets that lease back.

use crate::node::context::{Context, not_started};
use crate::records::{VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result, ensure};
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
/// The session's name in the volume's record.
const NAME: &str = "projects";
/// The time for a committed record to reach the other servers.
const PROPAGATION: Duration = Duration::from_millis(200);

type Job = Box<dyn FnOnce(&Arc<Maintenance>) + Send>;

struct Session {
    jobs: mpsc::Sender<Job>,
    id: u64,
    last_used: Cell<Instant>,
    /// At most [`THREADS_MAX`] jobs run at once.
    threads: tokio::sync::Semaphore,
}

/// Labelling jobs that run at once.
pub const JOBS_MAX: usize = 16;
const THREADS_MAX: usize = 2 * JOBS_MAX;

/// By volume id.
#[derive(Default)]
pub struct Sessions(Mutex<BTreeMap<String, Rc<Session>>>);

impl Sessions {
    pub fn expire(&self) {
        if let Ok(mut sessions) = self.0.try_lock() {
            sessions.retain(|_, session| Rc::strong_count(session) > 1 || brickraft_driver::since(session.last_used.get()) < IDLE_MAX);
        }
    }

    /// Runs `work` with a client of the volume. Its second argument tells whether the result is still awaited.
    pub async fn with_client<T: Send + 'static>(
        &self,
        cx: &Context,
        volume: &VolumeRecord,
        work: impl FnOnce(&Arc<Maintenance>, &dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T> {
        let (session, options) = (self.open(cx, volume).await?, volume.options());
        if (options.squash().is_on() || options.is_read_only()) && volume.workers.get(NAME) != Some(&session.id) {
            cx.cluster.change_volume(&volume.name, |volume| Ok(volume.workers.insert(NAME.into(), session.id))).await?;
            task::sleep(PROPAGATION).await;
        }
        let (_thread, (done, result)) = (session.threads.acquire().await?, oneshot::channel());
        let _ = session.jobs.send(Box::new(move |client| {
            let result = work(client, &|| !done.is_closed());
            let _ = done.send(result);
        }));
        let result = result.await.context("the server cannot start a thread");
        session.last_used.set(now());
        result
    }

    async fn open(&self, cx: &Context, volume: &VolumeRecord) -> Result<Rc<Session>> {
        let name = volume.name.clone();
        ensure!(volume.status == VolumeStatus::Started, not_started(&name));
        let mut sessions = self.0.lock().await;
        if let Some(session) = sessions.get(&volume.id) {
            return Ok(session.clone());
        }
        let servers: Vec<String> = cx.cluster.view().nodes.get(&cx.node).map(|own| own.address.clone()).into_iter().collect();
        let (network, (jobs, queue), (opened, session)) = (cx.network.for_volumes(), mpsc::channel::<Job>(), oneshot::channel());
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
        let session = Session { jobs, id: session.await??, last_used: Cell::new(now()), threads: tokio::sync::Semaphore::new(THREADS_MAX) };
        Ok(sessions.entry(volume.id.clone()).or_insert(Rc::new(session)).clone())
    }
}
