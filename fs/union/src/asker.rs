//! Who waits for a request. A copy-up may take minutes, and the kernel lets nobody go who has not got his answer, not even a process that is being
//! killed. So whoever copies asks now and then whether the copy is still wanted.

use super::Res;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::killed::is_killed;
use std::cell::Cell;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// Between two looks at who asked.
const LOOK: Duration = Duration::from_millis(100);

thread_local! {
    /// The thread that waits for what this one does, and when somebody last looked at it.
    static ASKER: Cell<Option<(u32, Instant)>> = const { Cell::new(None) };
}

/// Does what a thread asked for, which goes by this number in /proc. Where that thread is being killed, what takes long may end with `EINTR`.
pub fn asked_by<T>(thread: u32, f: impl FnOnce() -> T) -> T {
    ASKER.set(Some((thread, Instant::now())));
    let done = f();
    ASKER.set(None);
    done
}

/// The thread that waits for what this one does, if that is known.
#[must_use]
pub fn asker() -> Option<u32> {
    ASKER.get().map(|(thread, _)| thread)
}

/// `EINTR` where nobody waits any more for what this thread does.
pub(super) fn still_wanted() -> Res<()> {
    let Some((thread, _)) = ASKER.get().filter(|(_, looked)| looked.elapsed() >= LOOK) else { return Ok(()) };
    ASKER.set(Some((thread, Instant::now())));
    if is_killed(thread) { Err(rustix::io::Errno::INTR.into()) } else { Ok(()) }
}

/// Does what takes long and cannot be stopped, in a thread of its own: it goes on by itself where nobody waits for it any more.
pub(super) fn unless_killed<T: Send + 'static>(f: impl FnOnce() -> Res<T> + Send + 'static) -> Res<T> {
    let (tell, told) = sync_channel(1);
    brickraft_vocabulary::roam::spawn("union-sync", move || tell.send(f())).map_err(|_| Errno::EAGAIN)?;
    loop {
        match told.recv_timeout(LOOK) {
            Ok(done) => return done,
            Err(RecvTimeoutError::Timeout) => still_wanted()?,
            Err(RecvTimeoutError::Disconnected) => return Err(Errno::EIO),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_lives_wants_it_still() {
        let wanted = asked_by(std::process::id(), || {
            std::thread::sleep(LOOK);
            still_wanted()
        });
        assert_eq!(wanted, Ok(()));
    }
}
