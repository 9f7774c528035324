//! Calls [`Disks`] from the management thread without blocking it.
//!
//! Each directory has one query and one change in progress at most. So a hung disk takes two threads however often it is asked, and a
//! brick is never opened while its directory is being created or released.

use super::platform::Disks;
use anyhow::{Result, anyhow};
use brickraft_driver::task;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

/// A command fails when a change of a directory takes longer. The change itself goes on.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Query,
    Change,
}

/// See the module's text. Clones share their queues.
#[derive(Clone)]
pub struct DiskCalls {
    pub disks: Arc<dyn Disks>,
    queues: Arc<Mutex<BTreeMap<(PathBuf, Kind), Weak<Queue<()>>>>>,
}

impl DiskCalls {
    pub fn new(disks: Arc<dyn Disks>) -> Self {
        Self { disks, queues: Arc::default() }
    }

    fn queue(&self, path: &Path, kind: Kind) -> Arc<Queue<()>> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (path.to_owned(), kind);
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(key, Arc::downgrade(&queue));
            queue
        })
    }

    /// Keeps changes away from `path` until the guard is dropped.
    pub async fn lock(&self, path: &Path) -> OwnedMutexGuard<()> {
        self.queue(path, Kind::Change).lock_owned().await
    }

    async fn call<T: Send + 'static>(
        &self,
        path: &Path,
        kind: Kind,
        work: impl FnOnce(&dyn Disks, &Path) -> T + Send + 'static,
    ) -> Option<T> {
        let turn = self.queue(path, kind).lock_owned().await;
        let (disks, path) = (self.disks.clone(), path.to_owned());
        let work = move || {
            let _turn = turn;
            work(&*disks, &path)
        };
        task::blocking(work).await.ok()
    }

    /// Reads something at `path`; `None` if the disk does not answer within `limit`.
    pub async fn query<T: Send + 'static>(
        &self,
        path: &Path,
        limit: Duration,
        work: impl FnOnce(&dyn Disks, &Path) -> T + Send + 'static,
    ) -> Option<T> {
        task::timeout(limit, self.call(path, Kind::Query, work)).await.ok()?
    }

    /// Changes the directory `path`.
    pub async fn change<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&dyn Disks, &Path) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = task::timeout(CHANGE_TIMEOUT, self.call(path, Kind::Change, work)).await.ok().flatten();
        result.unwrap_or_else(|| Err(anyhow!("{}: its disk has not finished within {} s", path.display(), CHANGE_TIMEOUT.as_secs())))
    }
}
