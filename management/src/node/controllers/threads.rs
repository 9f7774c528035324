//! Threads for the jobs that use a volume through a blocking client.

use crate::node::context::{Change, Cluster, Context, TRIES_MAX, unchanged};
use crate::records::{VolumeRecord, volume_key};
use anyhow::{Result, anyhow};
use brickraft_driver::{LocalFuture, task, thread};
use brickraft_volume::maintenance::REST_MAX;
use brickraft_volume::network::Network;
use brickraft_volume::rebalance::{Ledger, Trouble};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

type Call = Box<dyn FnOnce(Rc<Context>) -> LocalFuture<'static> + Send>;

/// The running threads, by volume and key, each with its current job. A thread holds the only weak reference to its job until it ends.
pub type Threads<K, J> = BTreeMap<(String, K), Arc<Mutex<J>>>;

/// Starts a thread for each `wanted` job that has none, updates the others' jobs, and tells the rest to end.
pub fn assign<K: Ord + Clone + Send + 'static, J: Send + 'static>(
    cx: &Rc<Context>,
    name: &str,
    threads: &mut Threads<K, J>,
    mut wanted: BTreeMap<(String, K), J>,
    body: fn(Box<dyn Network>, &Assignment<J>, K),
) {
    threads.retain(|key, current| {
        let job = if Arc::weak_count(current) > 0 { wanted.remove(key) } else { None };
        job.map(|job| *current.lock().unwrap_or_else(PoisonError::into_inner) = job).is_some()
    });
    for ((volume, key), job) in wanted {
        let job = Arc::downgrade(threads.entry((volume.clone(), key.clone())).or_insert(Arc::new(Mutex::new(job))));
        let servers = cx.cluster.view().nodes.values().map(|node| node.address.clone()).collect();
        let (network, cx, (calls, mut queue)) = (cx.network.for_volumes(), cx.clone(), mpsc::unbounded_channel::<Call>());
        task::spawn(async move {
            while let Some(call) = queue.recv().await {
                call(cx.clone()).await;
            }
        });
        let assignment = Assignment { volume, servers, job, calls, throttle: Cell::new(1) };
        if let Err(e) = thread::spawn(name, move || body(network, &assignment, key)) {
            tracing::warn!(%e, "cannot start a {name} thread");
        }
    }
}

/// A thread's job, and its access to the volume's record.
pub struct Assignment<J> {
    pub volume: String,
    pub servers: Vec<String>,
    job: Weak<Mutex<J>>,
    calls: mpsc::UnboundedSender<Call>,
    /// The ratio of rest to work.
    throttle: Cell<u32>,
}

impl<J: Clone> Assignment<J> {
    /// `None` once the thread should end.
    pub fn job(&self) -> Option<J> {
        Some(self.job.upgrade()?.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// Runs `work` on the management thread, and blocks.
    pub fn call<T: Send + 'static>(&self, work: impl AsyncFnOnce(Cluster) -> Result<T> + Send + 'static) -> Result<T, Trouble> {
        self.call_with(async move |cx| work(cx.cluster.clone()).await)
    }

    /// The same for work that needs other servers.
    pub fn call_with<T: Send + 'static>(&self, work: impl AsyncFnOnce(Rc<Context>) -> Result<T> + Send + 'static) -> Result<T, Trouble> {
        let (done, result) = brickraft_driver::sync::mpsc::channel();
        let _ = self.calls.send(Box::new(move |cx| Box::pin(async move { _ = done.send(work(cx).await) })));
        // Without an answer it is not known whether the record was changed.
        result.recv().unwrap_or_else(|_| Err(anyhow!("the server is shutting down"))).map_err(|e| Trouble::Record(e.to_string()))
    }
}

impl<J: Clone> Ledger for Assignment<J> {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        let name = &self.volume;
        for _ in 0..TRIES_MAX {
            let view = self.call(async |cluster| cluster.read().await)?;
            let before = view.volumes.get(name).ok_or_else(|| Trouble::Record(format!("volume {name} no longer exists")))?;
            self.throttle.set(before.options().mover_rests());
            let mut after = before.clone();
            change(&mut after)?;
            let (expect, put) = (unchanged(&view, &volume_key(name)), Change::put_volume(&after));
            if after == *before || self.call(async move |cluster| cluster.commit(&[expect], vec![put]).await)? {
                return Ok(after);
            }
        }
        Err(Trouble::Record(format!("volume {name} keeps being changed concurrently")))
    }

    fn rest(&self, worked: Duration) -> Result<(), Trouble> {
        self.job().map(|_| thread::sleep((worked * self.throttle.get()).min(REST_MAX))).ok_or(Trouble::Over)
    }

    fn has_lanes(&self) -> bool {
        true
    }
}
