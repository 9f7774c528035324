//! Looks at things that may hang: disks that do not answer, mounts whose servers are gone.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// What is being looked at.
static UNDER_WAY: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static ENDED: Condvar = Condvar::new();

/// Has a thread of its own look at `path`, and waits for it no longer than `patience`; `None` when that was not enough. As long as it
/// hangs no other one begins there, so that who looks again and again does not fill the machine with threads.
pub fn look<T: Send + 'static>(path: &Path, patience: Duration, look: impl FnOnce(&Path) -> T + Send + 'static) -> Option<T> {
    let asked = Instant::now();
    let under_way = UNDER_WAY.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut under_way, waited) =
        ENDED.wait_timeout_while(under_way, patience, |all| all.contains(path)).unwrap_or_else(PoisonError::into_inner);
    if waited.timed_out() && under_way.contains(path) {
        return None;
    }
    under_way.insert(path.to_owned());
    drop(under_way);
    let (found, answer) = mpsc::sync_channel(1);
    let looked_at = path.to_owned();
    let looker = std::thread::Builder::new().name("look".into()).spawn(move || {
        let _ = found.send(look(&looked_at));
        end(&looked_at);
    });
    if looker.is_err() {
        end(path);
    }
    answer.recv_timeout(patience.saturating_sub(asked.elapsed())).ok()
}

fn end(path: &Path) {
    UNDER_WAY.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
    ENDED.notify_all();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_hangs_is_looked_at_once() {
        let (path, short) = (Path::new("/a disk that hangs"), Duration::from_millis(20));
        let (go_on, wait) = mpsc::channel::<()>();
        assert_eq!(look(path, short, move |_| wait.recv().is_err()), None);
        assert_eq!(look(path, short, |_| true), None, "the first one hangs still");
        assert_eq!(look(Path::new("/another"), Duration::from_secs(10), |_| 7), Some(7), "it holds up nobody else");
        drop(go_on);
        assert_eq!(look(path, Duration::from_secs(10), |_| 8), Some(8));
    }
}
