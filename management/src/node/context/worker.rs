//! The loop that all background jobs share.

use crate::records::ClusterView;
use anyhow::Result;
use brickraft_driver::task;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The outcome of a round of work, which decides when the next one starts.
pub enum Progress {
    /// More work is waiting: continue at once.
    Busy,
    /// Continue after this pause.
    Throttled(Duration),
    /// Continue after [`Worker::INTERVAL`].
    Idle,
    Done,
}

/// A background job that works in rounds. It stops when its future is dropped.
pub trait Worker: Sized {
    /// The pause after an idle or failed round.
    const INTERVAL: Duration;
    /// Whether the first round also waits for that pause.
    const STARTS_IDLE: bool = false;

    async fn work(&mut self) -> Result<Progress>;

    async fn run(self) {
        self.run_watching(None).await;
    }

    /// With `records`, any change of them ends a pause, and the job ends with the store.
    async fn run_watching(mut self, mut records: Option<watch::Receiver<Arc<ClusterView>>>) {
        let mut pause = Self::STARTS_IDLE.then_some(Self::INTERVAL);
        loop {
            match (pause, &mut records) {
                (Some(pause), None) => task::sleep(pause).await,
                (Some(pause), Some(records)) => {
                    if let Ok(Err(_)) = task::timeout(pause, records.changed()).await {
                        return;
                    }
                }
                (None, records) => records.iter_mut().for_each(watch::Receiver::mark_unchanged),
            }
            let log = |e: &anyhow::Error| tracing::debug!(job = std::any::type_name::<Self>(), "a background job failed; retrying: {e:#}");
            pause = match self.work().await.inspect_err(log) {
                Ok(Progress::Busy) => None,
                Ok(Progress::Throttled(pause)) => Some(pause),
                Ok(Progress::Idle) | Err(_) => Some(Self::INTERVAL),
                Ok(Progress::Done) => return,
            };
        }
    }
}
