//! A server process: its threads and sockets around the member of the coordination store, management and the bricks.

mod compactor;
mod discovery;
mod member;
mod page_cache;
mod port;
mod process;
mod refill;
mod removal;
mod splice;
mod tls_threads;
mod transport;
mod web;

use brickraft_management::node::{admin, figures, keys, lookup, survey};
pub(crate) use brickraft_management::node::{data_dir, join};

pub use brickraft_management::node::ServerConfig;
pub(crate) use refill::NeedsRestart;
pub use removal::Removed;

macro_rules! moved_to_management {
    ($($name:ident),*) => {$(
        /// The former path of a module of [`brickraft_management::node`].
        #[deprecated(note = "use the module of this name in `brickraft_management::node`")]
        pub mod $name {
            pub use brickraft_management::node::$name::*;
        }
    )*};
}
moved_to_management!(cluster, config, restore, tls, url);

/// How programs that were written for earlier releases run bricks.
#[deprecated(note = "use `Node`, or `brickraft_management::node::admin::Admin`")]
pub mod bricks {
    pub use brickraft_management::node::compat::{Bricks, on_root_file_system};
}

/// The former path of [`brickraft_management::node::keeper`].
#[deprecated(note = "use the module of this name in `brickraft_management::node`")]
pub mod keeper {
    pub use brickraft_management::node::compat::run;
    pub use brickraft_management::node::keeper::*;
}

use admin::{Admin, Parts};
use anyhow::{Context, Result, anyhow};
use brickraft_engine::member::repair::Schedule;
use brickraft_engine::member::{Clock, MemberHandle};
use brickraft_management::node::local::{LocalDisks, Tcp};
use member::Started;
use std::fs::File;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{LocalOptions, LocalRuntime};
use tokio::sync::watch;
use tokio::task::spawn_local;

/// Why a server ended by itself.
#[derive(Debug, PartialEq, Eq)]
pub enum Ended {
    /// It has to start anew, as a member of the cluster that probed it, or to repair its store.
    Restart,
    /// It was told to stop, or its member was removed from the cluster, as the log says.
    Stopped,
    /// It cannot go on.
    Failed(String),
}

/// A running server.
pub struct Node {
    started: Started,
    stop_bricks: watch::Sender<bool>,
    stop_member: watch::Sender<bool>,
    ended: mpsc::Receiver<Ended>,
    threads: Vec<JoinHandle<()>>,
    _lock: File,
}

impl Node {
    /// Starts a server; returns once its ports answer. A damaged member first waits until its peers have refilled it.
    ///
    /// # Errors
    /// What keeps it from starting: a port in use, a data directory of somebody else, damage without peers, ...
    pub fn start(config: &ServerConfig) -> Result<Self> {
        Self::start_with(config, Schedule::default())
    }

    pub(crate) fn start_with(config: &ServerConfig, schedule: Schedule) -> Result<Self> {
        config.check()?;
        process::raise_descriptors();
        let urls = config.listen_peer.iter().chain(config.client_urls()).filter(|url| !url.scheme.is_unix());
        urls.map(|url| &url.address).chain(&config.listen_brick).for_each(|address| lookup::warn_if_unreachable(address));
        data_dir::check(config)?;
        let lock = data_dir::lock(&config.data_dir)?;
        let (ended_tx, ended) = mpsc::channel();
        let (stop_member, stop_member_rx) = watch::channel(false);
        let (stop_bricks, stop_bricks_rx) = watch::channel(false);
        let (asking, asked) = web::channel();
        let mut threads = Vec::new();

        let (tx, rx) = mpsc::sync_channel(1);
        let (member_config, ended_member) = (config.clone(), ended_tx.clone());
        threads.push(spawn(&config.name, "member", move || {
            let result = member::run(&member_config, schedule, Clock::start(), asking, &tx, stop_member_rx);
            if let Err(e) = result {
                // Before the start is told, the starter gets it; after, whoever waits.
                let ended = if e.is::<NeedsRestart>() {
                    tracing::error!("{e}");
                    Ended::Restart
                } else if e.is::<Removed>() {
                    Ended::Stopped
                } else {
                    Ended::Failed(format!("{e:#}"))
                };
                let _ = tx.send(Err(e));
                let _ = ended_member.send(ended);
            }
        })?);
        let started = rx.recv().unwrap_or_else(|_| Err(anyhow!("the member's thread ended")))?;

        let mut node = Self { started, stop_bricks, stop_member, ended, threads, _lock: lock };
        if let Some(address) = config.listen_brick.clone() {
            node.start_bricks(config, address, asked, stop_bricks_rx, ended_tx)?;
        }
        Ok(node)
    }

    fn start_bricks(
        &mut self,
        config: &ServerConfig,
        address: String,
        asked: web::Asked,
        stop: watch::Receiver<bool>,
        ended: mpsc::Sender<Ended>,
    ) -> Result<()> {
        let (tx, rx) = mpsc::sync_channel(1);
        let (config, member) = (config.clone(), self.started.clone());
        let name = config.name.clone();
        self.threads.push(spawn(&name, "manage", move || {
            if let Err(e) = run_management(&config, &address, member, asked, &tx, stop, &ended) {
                let text = format!("{e:#}");
                let _ = tx.send(Err(e));
                let _ = ended.send(Ended::Failed(text));
            }
        })?);
        let started = rx.recv().unwrap_or_else(|_| Err(anyhow!("the management thread ended")));
        if started.is_err() {
            self.halt();
        }
        started
    }

    /// The member of the coordination store.
    #[must_use]
    pub fn member(&self) -> &MemberHandle {
        &self.started.handle
    }

    /// Waits until the server ends by itself.
    #[must_use]
    pub fn wait(&self, timeout: Duration) -> Option<Ended> {
        match self.ended.recv_timeout(timeout) {
            Ok(ended) => Some(ended),
            Err(mpsc::RecvTimeoutError::Timeout) => None,
            Err(mpsc::RecvTimeoutError::Disconnected) => Some(Ended::Stopped),
        }
    }

    /// Stops in good order: bricks leave their groups, leadership moves, the store is checkpointed.
    pub fn stop(mut self) {
        self.halt();
    }

    /// As [`Node::stop`], in two steps for several servers in one process: the bricks of all must be out of
    /// their groups before the first member goes.
    pub fn stop_bricks(&mut self) {
        let _ = self.stop_bricks.send(true);
        if self.threads.len() > 1
            && let Some(thread) = self.threads.pop()
        {
            let _ = thread.join();
        }
    }

    fn halt(&mut self) {
        self.stop_bricks();
        let _ = self.stop_member.send(true);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.halt();
    }
}

fn spawn(name: &str, role: &str, body: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    std::thread::Builder::new().name(format!("{role}-{name}")).spawn(body).with_context(|| format!("start the {role} thread"))
}

/// A thread's runtime. Its tasks need not be `Send`, and are the runtime's own: those of a `LocalSet` are woken by way of the
/// future that the runtime blocks on, which is a system call for each socket that becomes ready.
fn local_runtime() -> std::io::Result<LocalRuntime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

fn run_management(
    config: &ServerConfig,
    address: &str,
    member: Started,
    asked: web::Asked,
    started: &mpsc::SyncSender<Result<()>>,
    mut stop: watch::Receiver<bool>,
    ended: &mpsc::Sender<Ended>,
) -> Result<()> {
    let runtime = local_runtime().context("start the management runtime")?;
    let result = runtime.block_on(async {
        let listener = TcpListener::bind(address)
            .await
            .and_then(|listener| brickraft_net::tcp::raise_backlog(&listener).map(|()| listener))
            .with_context(|| format!("listen on {address} for bricks and management (--listen-brick-addr)"))?;
        let keys = member.keys.context("a member with bricks has keys")?;
        let parts = Parts {
            config: config.clone(),
            node: member.id,
            cluster_id: member.cluster_id,
            member: member.handle,
            disks: Arc::new(LocalDisks::new(&config.data_dir)),
            network: Arc::new(Tcp(Some(keys.pool().clone()))),
            keys,
        };
        tokio::time::timeout(30 * config.election_timeout, parts.discard_outdated_sessions())
            .await
            .context("--force-new-cluster: the store accepts no changes; see the log, and start with that flag again")?;
        let admin = Admin::start(parts);
        spawn_local(figures::follow(Rc::downgrade(&admin)));
        spawn_local(web::answer(admin.clone(), asked));
        let _ = started.send(Ok(()));
        tokio::select! {
            () = port::serve(listener, admin.clone()) => {}
            () = admin.restart_requested() => {
                let _ = ended.send(Ended::Restart);
                return Ok(());
            }
            _ = stop.wait_for(|&stop| stop) => {}
        }
        // Open connections are still served while the bricks leave their groups.
        admin.stop().await;
        Ok(())
    });
    // A probe of a hung disk may never return.
    runtime.shutdown_background();
    result
}
