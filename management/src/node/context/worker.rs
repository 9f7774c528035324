//! The loop that all background jobs share.

use super::jobs::{Registry, Subject};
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

/// A service that works in rounds. It stops when its future is dropped.
pub trait Worker: Sized {
    /// In `brickraft jobs` and in metrics, so it must not change.
    const NAME: &'static str;
    /// The pause after an idle round.
    const INTERVAL: Duration;
    /// Whether the first round also waits for that pause.
    const STARTS_IDLE: bool = false;

    /// An error is shown in `brickraft jobs`, and changes the verdict of `status` if it lasts.
    async fn work(&mut self) -> Result<Progress>;

    fn subject(&self) -> Subject {
        Subject::Server
    }

    /// The shortest pause after the round that has just failed.
    fn retry_pause(&mut self) -> Duration {
        Self::INTERVAL
    }

    async fn run(self, registry: Registry) {
        self.run_watching(registry, None).await;
    }

    /// With `records`, any change of them ends a pause, and the job ends with the store.
    async fn run_watching(mut self, registry: Registry, mut records: Option<watch::Receiver<Arc<ClusterView>>>) {
        let service = registry.register(Self::NAME, self.subject());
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
            pause = match self.work().await.inspect(|_| service.succeeded()) {
                Ok(Progress::Busy) => None,
                Ok(Progress::Throttled(pause)) => Some(pause),
                Ok(Progress::Idle) => Some(Self::INTERVAL),
                Ok(Progress::Done) => return,
                Err(error) => Some(service.failed(&error, self.retry_pause())),
            };
        }
    }
}
