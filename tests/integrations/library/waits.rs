//! Cancelled calls, and calls that cannot reach the servers.

use super::{SOURCE, TIMEOUT, with_cluster};
use crate::support::wait_for;
use brickraft_client::LockKind::{Exclusive, Shared};
use brickraft_client::{Builder, Client, OpenOptions, aio};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::mpsc;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::timeout;

pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime").block_on(future)
}

/// Polls a call once. The servers must be stopped, so that it cannot be ready.
pub(super) fn start<F: Future>(call: F) -> Pin<Box<F>> {
    let mut call = Box::pin(call);
    assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    call
}

#[test]
fn a_cancelled_lock_leaves_the_locks_as_they_were() {
    with_cluster(|dev| {
        let options = OpenOptions::new().read(true).write(true).create(true);
        let theirs = Client::connect(SOURCE)?.open_with("file", options)?;
        let client = block_on(aio::Client::connect(SOURCE))?;
        let ours = block_on(client.open_with("file", options))?;
        // Their lock keeps the file from being delegated to us, so each of our requests needs the servers.
        theirs.lock_range(100..101, Shared)?;
        let is_free =
            |range: std::ops::Range<u64>, kind| theirs.try_lock_range(range.clone(), kind).is_ok() && theirs.unlock_range(range).is_ok();

        // Cancelled while it waits for the holder.
        theirs.lock_range(0..30, Exclusive)?;
        assert!(block_on(async { timeout(Duration::from_millis(300), ours.lock_range(0..30, Exclusive)).await }).is_err());
        theirs.unlock_range(0..30)?;
        block_on(ours.lock_range(10..20, Shared))?;
        assert!(is_free(0..10, Exclusive) && !is_free(10..20, Exclusive), "only the later lock is held");

        // Cancelled before the grant, over a lock that must stay.
        dev.daemon.signal("STOP");
        drop(start(ours.lock_range(0..30, Exclusive)));
        let granted = start(ours.lock());
        dev.daemon.signal("CONT");
        block_on(ours.unlock_range(29..30))?;
        assert!(is_free(0..10, Exclusive) && is_free(20..30, Exclusive) && is_free(10..20, Shared) && !is_free(10..20, Exclusive));

        // Cancelled after the grant. If their attempt came first, there is no grant to undo.
        let _ = theirs.try_lock();
        drop(granted);
        wait_for("the lock is free", TIMEOUT, || theirs.try_lock().ok());
        Ok(())
    });
}

#[test]
fn close_returns_while_the_servers_hang_and_the_changes_arrive_later() {
    with_cluster(|dev| {
        let builder = Builder::new(SOURCE).timeout(Duration::from_secs(3));
        let blocking = builder.clone().connect()?;
        let [awaited, cancelled] = [builder.clone(), builder.timeout(Duration::MAX)].map(|b| block_on(aio::Client::connect_with(b)));
        let (awaited, cancelled) = (awaited?, cancelled?);
        // The short timeout may strike on a loaded machine.
        let file = wait_for("a locked file", TIMEOUT, || {
            let file = blocking.create("blocking").ok()?;
            file.lock().and_then(|()| file.lock_range(0..1, Exclusive)).ok()?;
            block_on(awaited.write("awaited", "data")).and_then(|()| block_on(cancelled.write("cancelled", "data"))).ok()?;
            file.write_all_at(b"data", 0).ok().map(|()| file)
        });
        let servers = rustix::process::Pid::from_raw(dev.daemon.pid().try_into()?).expect("a pid");
        // Without a child process, which would leave time to send the deferred write.
        rustix::process::kill_process(servers, rustix::process::Signal::STOP)?;
        dev.daemon.wait_until_stopped();
        let (done, ended) = mpsc::channel();
        std::thread::spawn(move || {
            drop(start(cancelled.close()));
            let _ = file.close();
            let other = std::thread::spawn(move || block_on(awaited.close()));
            let closed = [blocking.close(), other.join().expect("no panic")];
            done.send(closed.map(|closed| closed.as_ref().err().map(io::Error::kind)))
        });
        let errors = ended.recv_timeout(TIMEOUT);
        dev.daemon.signal("CONT");
        assert_eq!(errors?, [Some(ErrorKind::NotConnected); 2]);
        for name in ["blocking", "awaited", "cancelled"] {
            wait_for(name, TIMEOUT, || std::fs::read(dev.brick(1).join(name)).ok().filter(|data| data == b"data"));
        }
        Ok(())
    });
}
