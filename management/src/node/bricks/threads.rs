//! The threads of a server's bricks: one for each, up to a limit.

use brickraft_driver::{LocalFuture, task, thread};
use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use tokio::sync::{mpsc, watch};

/// Further bricks share threads. That is more than a server has disks, so they are mostly directories on the same disks.
const THREADS_MAX: usize = 128;

type Start = Box<dyn FnOnce() -> LocalFuture<'static> + Send>;

/// An event loop for bricks. It ends when the last brick has dropped it.
pub(super) struct BrickThread {
    /// Holds one entry at most for each brick that was started.
    starts: mpsc::UnboundedSender<Start>,
    /// The directory of its first brick.
    path: PathBuf,
    /// Closed when the thread has dropped all of its tasks.
    running: watch::Receiver<()>,
}

impl BrickThread {
    fn start(path: &Path) -> io::Result<Self> {
        let (starts, mut queue) = mpsc::unbounded_channel::<Start>();
        let (alive, running) = watch::channel(());
        thread::spawn("brick", move || {
            let main = async {
                while let Some(start) = queue.recv().await {
                    task::spawn(start());
                }
            };
            if let Err(e) = task::run_event_loop(Box::pin(main)) {
                tracing::error!(%e, "cannot start the event loop of a brick");
            }
            drop(alive);
        })?;
        Ok(Self { starts, path: path.to_owned(), running })
    }

    /// Runs the future of `start` on this thread.
    pub(super) fn spawn(&self, start: impl FnOnce() -> LocalFuture<'static> + Send + 'static) {
        let _ = self.starts.send(Box::new(start));
    }

    /// Ready when the thread has ended. The future does not keep it alive.
    pub(super) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let mut running = self.running.clone();
        async move { drop(running.changed().await) }
    }
}

/// See the module's text.
#[derive(Default)]
pub(super) struct Threads(RefCell<Vec<Weak<BrickThread>>>);

impl Threads {
    /// A thread for the brick at `path`.
    pub(super) fn assign(&self, path: &Path) -> io::Result<Rc<BrickThread>> {
        let mut threads = self.0.borrow_mut();
        threads.retain(|thread| thread.strong_count() > 0);
        if threads.len() >= THREADS_MAX {
            let all = threads.iter().filter_map(Weak::upgrade);
            if let Some(shared) = all.max_by_key(|thread| affinity(path, &thread.path, Rc::strong_count(thread))) {
                return Ok(shared);
            }
        }
        let thread = Rc::new(BrickThread::start(path)?);
        threads.push(Rc::downgrade(&thread));
        Ok(thread)
    }
}

/// How well a brick at `path` fits a thread that has `load` bricks, the first at `other`. Bricks on one disk hang together anyway, and
/// the longest common prefix finds them without asking a disk.
fn affinity(path: &Path, other: &Path, load: usize) -> impl Ord + use<> {
    (path.components().zip(other.components()).take_while(|(a, b)| a == b).count(), std::cmp::Reverse(load))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bricks_beyond_the_limit_share_the_least_busy_thread_of_their_disk() {
        let threads = Threads::default();
        let assign = |disk: usize, brick: usize| threads.assign(Path::new(&format!("/srv/disk{disk}/brick{brick}"))).expect("a thread");
        let first: Vec<_> = (0..THREADS_MAX).map(|n| assign(n / 2, n)).collect();
        assert!(first.iter().all(|thread| Rc::strong_count(thread) == 1), "each has its own");
        let more = [assign(3, 1000), assign(3, 1001)];
        assert_eq!([6, 7, 8].map(|n| Rc::strong_count(&first[n])), [2, 2, 1]);
        drop((first, more));
        assert_eq!(Rc::strong_count(&assign(3, 0)), 1, "threads without bricks have ended");
    }
}
