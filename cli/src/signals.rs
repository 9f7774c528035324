//! SIGINT, SIGTERM and SIGHUP as a flag, and as something to wait for.

use anyhow::{Context, Result};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Set once the process is asked to stop. A second signal ends it at once.
#[derive(Clone, Debug)]
pub struct Stop(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    wanted: Mutex<bool>,
    told: Condvar,
}

impl Shared {
    fn wanted(&self) -> MutexGuard<'_, bool> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The terminal was closed. `None` where that is to be of no matter: nohup(1) starts programs with the signal ignored.
fn hangup() -> io::Result<Option<Signal>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status.lines().find_map(|l| u64::from_str_radix(l.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_ignored = ignored.is_some_and(|signals| signals & 1 != 0);
    if is_ignored { Ok(None) } else { signal(SignalKind::hangup()).map(Some) }
}

impl Stop {
    /// Starts listening.
    ///
    /// # Errors
    /// The handlers cannot be installed.
    pub fn install() -> Result<Self> {
        let shared = Arc::<Shared>::default();
        let seen = shared.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the signal thread's runtime")?;
        let (ready, installed) = std::sync::mpsc::channel();
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                runtime.block_on(async move {
                    let listen = || io::Result::Ok((signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, hangup()?));
                    let (mut interrupt, mut terminate, mut hangup) = match listen() {
                        Ok(signals) => signals,
                        Err(e) => return drop(ready.send(Err(e))),
                    };
                    let _ = ready.send(Ok(()));
                    loop {
                        let hung_up = async {
                            match &mut hangup {
                                Some(signal) => signal.recv().await,
                                None => std::future::pending().await,
                            }
                        };
                        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {}, _ = hung_up => {} }
                        if std::mem::replace(&mut *seen.wanted(), true) {
                            std::process::exit(130);
                        }
                        seen.told.notify_all();
                    }
                });
            })
            .context("start the signal thread")?;
        installed.recv().context("the signal thread ended")?.context("listen for signals")?;
        Ok(Self(shared))
    }

    /// True once the process was asked to stop.
    #[must_use]
    pub fn wanted(&self) -> bool {
        *self.0.wanted()
    }

    /// Returns once the process was asked to stop.
    pub fn wait(&self) {
        let wanted = self.0.wanted();
        drop(self.0.told.wait_while(wanted, |wanted| !*wanted).unwrap_or_else(PoisonError::into_inner));
    }
}
