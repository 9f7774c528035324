//! Passes the FUSE connection of a volume to another program.
//!
//! The nodes, handles and lock owners are in the journal. After a handover it also has the parked requests (`pause`). After a crash the
//! kernel resends the unanswered ones, and those that cannot be repeated fail with `EIO`.

use super::edge::Edge;
use super::handles::Handles;
use super::nodes::Nodes;
use super::pause::Parked;
use super::ring::{Plan, SharedBuffers, cpus, possible_cpus};
use super::serve::Dispatcher;
use super::{Mount, MountOptions, assemble, device, farewell};
use brickraft_engine::io::uring::fuse_memory::FuseMemory;
use brickraft_vocabulary::fop::{Gfid, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::volume::Volume;
use rustix::process::{Pid, WaitOptions, waitpid};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const SETTINGS: Table<(), Settings> = Table::new("fuse");
/// Only during a handover: the parked requests, and the child processes that end with the old program.
const PARKED: Table<(), (Vec<Parked>, Vec<u32>)> = Table::new("parked");

/// What was settled at the mount.
#[derive(Serialize, Deserialize)]
struct Settings {
    number: u64,
    extended_setxattr: bool,
    maps_direct: bool,
    ring_entries: usize,
}

/// The connection of a mounted volume to the kernel.
#[derive(Clone, Debug)]
pub struct Connection {
    pub(super) edge: Arc<Edge>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) device: Arc<OwnedFd>,
    pub(super) number: u64,
    pub(super) by_ring: bool,
    pub(super) buffers: Option<Arc<SharedBuffers>>,
    pub(super) threads: usize,
    pub(super) journal: Journal,
}

/// The requests that another process has to keep in flight for a pause to complete. Each reads [`FILLER_XATTR`](super::FILLER_XATTR).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fillers {
    /// The processors to send them from; `None` is any.
    pub cpus: Vec<Option<usize>>,
    /// How many from each.
    pub each: usize,
}

/// What a program gets from its predecessor.
#[derive(Debug)]
pub struct Inherited {
    /// The journal's rows.
    pub saved: Saved,
    /// See [`Connection::device`].
    pub device: OwnedFd,
    /// See [`Connection::ring_memory`].
    pub ring_memory: Option<OwnedFd>,
}

impl Inherited {
    /// The file of each open handle.
    ///
    /// # Errors
    /// The journal cannot be decoded.
    pub fn open_files(&self) -> io::Result<Vec<Gfid>> {
        Nodes::saved_gfids(&self.saved, &Handles::saved_nodes(&self.saved)?)
    }
}

pub(super) fn new_buffers(plan: Plan) -> Option<Arc<SharedBuffers>> {
    let memory = FuseMemory::new(plan.entries() * possible_cpus(), PAYLOAD_BYTES_MAX);
    let memory =
        memory.inspect_err(|e| tracing::info!(%e, "no shared memory for the FUSE rings: this mount cannot be handed over")).ok()?;
    Some(Arc::new(SharedBuffers { memory, entries: plan.entries(), inherited: Vec::new() }))
}

impl Mount {
    /// As [`Self::new`], for a mount that another program can resume. If `journal` is on, that is possible after a crash too, and FUSE over
    /// io_uring is not used.
    ///
    /// # Errors
    /// As there, and if the journal is on and Linux is older than 6.9.
    pub fn resumable(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions, journal: &Journal) -> io::Result<Self> {
        Self::attach(volume, dir, options, Some(journal), false)
    }

    /// The same, and from Linux 6.12 on idmapped bind mounts can be made of it. The volume then takes all callers for root.
    ///
    /// # Errors
    /// As there.
    pub fn resumable_with_idmap(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions, journal: &Journal) -> io::Result<Self> {
        Self::attach(volume, dir, options, Some(journal), true)
    }

    /// Continues to serve a mount whose previous program has ended.
    ///
    /// # Errors
    /// The journal is incomplete or cannot be decoded, or threads or rings cannot be made.
    pub fn resume(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions, journal: &Journal, from: Inherited) -> io::Result<Self> {
        let (saved, device, by_ring) = (&from.saved, Arc::new(from.device), from.ring_memory.is_some());
        let settings = saved.single(SETTINGS)?.ok_or_else(|| io::Error::other("the mount's journal has no FUSE connection"))?;
        let (edge, dispatcher) = assemble(volume, options, by_ring, journal);
        dispatcher.extended_setxattr.store(settings.extended_setxattr, Relaxed);
        edge.files.maps_direct.store(settings.maps_direct, Relaxed);
        edge.nodes.restore(saved)?;
        edge.files.handles.restore(saved)?;
        edge.dirs.restore(saved)?;
        edge.files.locks.restore(saved)?;
        edge.files
            .handles
            .all()
            .iter()
            .for_each(|handle| edge.cache.content.files.opened(handle.ino, Some((0, handle.opener)), handle.maps));
        edge.cache.timeouts.inherit(std::time::Instant::now());
        edge.cache.start(&*edge.backend.volume, &device, settings.number)?;
        let handover = saved.single(PARKED)?;
        journal.set(PARKED, (), || None);
        // It fails if the volume was unmounted meanwhile. The threads then find that out, and close the sessions.
        if handover.is_none()
            && let Err(e) = device::resend(&device)
        {
            tracing::warn!(%e, "the kernel did not resend the unanswered requests");
        }
        let ((parked, children), mut inherited) = (handover.unwrap_or_default(), Vec::new());
        for request in parked {
            match request {
                Parked::Device(request) => device::replay(&device, &dispatcher, request),
                Parked::Ring(queue, id) => inherited.push((queue, id)),
            }
        }
        for child in children.into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
            std::thread::Builder::new().name("reap".into()).spawn(move || waitpid(Some(child), WaitOptions::empty()))?;
        }
        let memory = from.ring_memory.map(FuseMemory::inherit);
        let buffers = memory.map(|memory| Arc::new(SharedBuffers { memory, entries: settings.ring_entries, inherited }));
        let (number, threads, journal) = (settings.number, options.threads, journal.clone());
        Self::serve(Connection { edge, dispatcher, device, number, by_ring, buffers, threads, journal }, None, dir, options)
    }

    /// Its connection.
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl Connection {
    /// The descriptor of /dev/fuse. The mount lives while any process has it.
    #[must_use]
    pub fn device(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }

    /// The buffers of the rings, with FUSE over io_uring.
    #[must_use]
    pub fn ring_memory(&self) -> Option<BorrowedFd<'_>> {
        self.buffers.as_ref().map(|buffers| buffers.memory.as_fd())
    }

    /// The file system's `st_dev`.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// The path below the mount's root under which the kernel last found an object. `None` once the kernel has forgotten it.
    #[must_use]
    pub fn path_of(&self, gfid: Gfid) -> Option<PathBuf> {
        self.edge.nodes.path_of(gfid)
    }

    pub(super) fn save(&self) {
        let Self { edge, dispatcher, number, buffers, .. } = self;
        let (extended_setxattr, maps_direct) = (dispatcher.extended_setxattr.load(Relaxed), edge.files.maps_direct.load(Relaxed));
        let ring_entries = buffers.as_ref().map_or(0, |buffers| buffers.entries);
        self.journal.set(SETTINGS, (), || Some(Settings { number: *number, extended_setxattr, maps_direct, ring_entries }));
        edge.nodes.save();
        edge.files.handles.save();
        edge.dirs.save();
        edge.files.locks.save();
    }

    /// What a pause needs.
    ///
    /// # Errors
    /// The mount cannot be handed over.
    pub fn fillers(&self) -> io::Result<Fillers> {
        match (&self.buffers, cpus("online")) {
            _ if !self.by_ring => Ok(Fillers { cpus: vec![None], each: self.threads }),
            // The queues of the other processors get no requests.
            (Some(buffers), Some(online)) => Ok(Fillers { cpus: online.into_iter().map(Some).collect(), each: buffers.entries }),
            _ => Err(io::Error::other("its FUSE rings cannot be handed over on this host; mount it with noio_uring")),
        }
    }

    /// Parks all new requests until the result is dropped.
    #[must_use]
    pub fn pause(&self) -> Paused<'_> {
        let farewell = self.dispatcher.farewell.pause();
        self.edge.cache.notifier.suspend();
        self.dispatcher.pause.begin();
        Paused { connection: self, _farewell: farewell }
    }
}

/// See [`Connection::pause`].
pub struct Paused<'a> {
    connection: &'a Connection,
    _farewell: farewell::Pause<'a>,
}

impl Paused<'_> {
    /// Whether no request is being served, and none can arrive.
    #[must_use]
    pub fn is_complete(&self, fillers: &Fillers) -> bool {
        let (parked, workers) = self.connection.dispatcher.pause.parked();
        let in_queue =
            |cpu| parked.iter().filter(|request| matches!(request, Parked::Ring(queue, _) if usize::from(*queue) == cpu)).count();
        self.connection.edge.cache.notifier.is_idle()
            && fillers.cpus.iter().all(|cpu| cpu.map_or(parked.len() == workers, |cpu| in_queue(cpu) == fillers.each))
    }

    /// Writes all state to the journal. The pause must be complete.
    pub fn hand_over(&self) {
        let Connection { journal, dispatcher, .. } = self.connection;
        self.connection.save();
        journal.set(PARKED, (), || Some((dispatcher.pause.parked().0, dispatcher.farewell.children())));
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.connection.journal.set(PARKED, (), || None);
        self.connection.edge.cache.notifier.resume();
        self.connection.dispatcher.pause.end();
    }
}
