//! FUSE over io_uring: the threads that serve a connection's rings.
//!
//! Requests come by the device (`device.rs`) or by io_uring (`engine/src/io/uring/fuse.rs`; Linux 6.14), where one system
//! call answers a request and fetches the next, instead of two. INIT and FORGET never come by rings, so the device is still
//! read. Payloads lie where the kernel copies from and to, so reads go
//! from the file into the answer. Once both sides said yes in INIT, the kernel waits for the rings; so whether one can be
//! made is tried before the mount.
//!
//! The kernel has a queue for each processor. Ours have some entries each, an entry its own ring and thread, bound to the
//! queue's processor, since who asked has just begun to wait there. `roam.rs` lets the thread loose while a copy waits for
//! the disk, whose interrupt may come elsewhere.
//!
//! With `passthrough` on local branches files are closed, and most requests are short. There **one thread takes all
//! requests of a queue**:
//!
//! - It is SCHED_BATCH. Woken by a RELEASE, which nobody waits for, it does not take the processor from whoever sent it,
//!   and has it done together with that one's next request, in one switch. (With an entry for each thread, OPEN and RELEASE
//!   took 7.1 us instead of 6.2.) The price: with a loop bound to each processor, grep took 1.6 s instead of 1.5 s
//!   (overlayfs 1.2 s).
//! - What may copy a file, lists a directory, or waits for the disk goes to helper threads of the queue, and comes back to
//!   be answered by the ring, which belongs to its thread (`FuseReturns`).
//! - So does what would wait for a lock of the union's (`Union::standing`) or for a descriptor (`relief.rs`); other
//!   changes, for a while after one that was held up (20 ms); and, if a helper is idle, requests that came while the last
//!   one waited for a disk.
//! - What is left in the thread waits for single looks at a disk and, once in a while, for one change that was held up: a
//!   name, up to 64 KiB written, attributes.
//! - A queue has four entries more than helpers. With more than that many long requests of one processor under way, others
//!   wait too.
//!
//! Volumes are served in the same way. What a mount knows, or may put off, is answered by the one thread; what the servers have to be asked for,
//! by helpers ([`ELSEWHERE`]). Who waits for a lock keeps an entry, so a queue has many of them. Most reads need no helper: they are
//! submitted with their entry as the buffer, and the completion gives it back.

mod helpers;

use super::convert::errno;
use super::farewell::ASKERS;
use super::pause::{Parked, Pause};
use super::serve::{Call, Dispatcher};
use super::wire::Out;
use brickraft_engine::io::uring::fuse::{FuseEntry, FuseRequest, FuseReturns, FuseRing, never_preempt, save_policy};
use brickraft_engine::io::uring::fuse_memory::FuseMemory;
use brickraft_vocabulary::caller::{self, ELSEWHERE};
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use helpers::{Helpers, Job};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// The kernel's switch, for all of FUSE: `Y` or `N`.
const SWITCH: &str = "/sys/module/fuse/parameters/enable_uring";
/// What a request takes that waits for nothing.
const SHORT: Duration = Duration::from_micros(200);
/// What takes longer has been held up, and whatever else changes something may be.
const STALL: Duration = Duration::from_millis(20);
/// Changes are left to helpers then, for this many times what it took.
const CAREFUL: u32 = 20;
/// Entries of a queue besides those that helpers may be working on, and those that may be kept.
const OWN_ENTRIES: usize = 4;

/// Whether requests come over io_uring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// Where the kernel's switch is on.
    #[default]
    Auto,
    /// Where the kernel can; the switch is turned on if it may be.
    Preferred,
    /// For certain; the switch is turned on.
    Ring,
    /// Never.
    Device,
}

impl Transport {
    /// Decides, before the mount: once both sides said yes, the kernel waits for the rings.
    ///
    /// # Errors
    /// With [`Transport::Ring`], what is in the way.
    pub(super) fn wants_ring(self) -> io::Result<bool> {
        let is_on = || std::fs::read_to_string(SWITCH).is_ok_and(|s| s.starts_with('Y'));
        match self {
            Self::Device => Ok(false),
            Self::Auto => Ok(is_on() && FuseRing::probe().is_ok()),
            Self::Preferred => {
                // It is not to be turned on where no ring can be made.
                let can = Path::new(SWITCH).exists() && FuseRing::probe().is_ok();
                if can
                    && !is_on()
                    && let Err(e) = std::fs::write(SWITCH, "Y")
                {
                    tracing::info!(%e, SWITCH, "FUSE over io_uring cannot be turned on: requests take longer");
                }
                Ok(can && is_on())
            }
            Self::Ring => {
                let failed = |e: io::Error| io::Error::new(e.kind(), format!("FUSE over io_uring (Linux 6.14): {SWITCH}: {e}"));
                if !is_on() {
                    std::fs::write(SWITCH, "Y").map_err(failed)?;
                }
                FuseRing::probe().map_err(|e| io::Error::new(e.kind(), format!("io_uring_setup: {e}")))?;
                Ok(true)
            }
        }
    }
}

/// The processors that there may ever be: the kernel has a queue for each.
pub(super) fn possible_cpus() -> usize {
    cpus("possible").map_or(1, |cpus| cpus.len().max(1))
}

/// One of the kernel's lists of processors.
pub(super) fn cpus(which: &str) -> Option<Vec<usize>> {
    let list = std::fs::read_to_string(format!("/sys/devices/system/cpu/{which}")).ok()?;
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    Some(list.trim().split(',').map(range).collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
}

/// How long a request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Length {
    /// A look at a disk, if that.
    Look,
    /// As short, unless the disk has to make room for the change first.
    Change,
    /// A file may have to be copied, or brought to the disk.
    Long,
}

/// How a connection is served.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    /// About as many requests are worked on at once.
    pub(super) threads: usize,
    /// A thread for each queue, which takes all of its requests, does the short ones, and lets others go on first when it is woken
    /// (`SCHED_BATCH`): who opens and closes files in turn then has a RELEASE, which nobody waits for, and the next OPEN served in one go.
    /// For connections on which most requests are short.
    pub(super) gathers: bool,
    /// So many requests of a queue may wait for something without end, beside the others. Only where it gathers them.
    pub(super) kept_max: usize,
}

impl Plan {
    /// The entries of each queue, where it gathers.
    pub(super) fn entries(self) -> usize {
        self.threads.div_ceil(possible_cpus()).max(1) + ASKERS + OWN_ENTRIES + self.kept_max
    }
}

/// Buffers that can be passed to another program.
#[derive(Debug)]
pub(super) struct SharedBuffers {
    pub(super) memory: FuseMemory,
    /// Of each queue.
    pub(super) entries: usize,
    /// The queue and number of the entries that held a request when this program got them.
    pub(super) inherited: Vec<(u16, usize)>,
}

impl SharedBuffers {
    fn ring(&self, device: &OwnedFd, queue: u16) -> io::Result<FuseRing> {
        let inherited = self.inherited.iter().filter(|(of, _)| *of == queue).map(|(_, id)| *id).collect();
        FuseRing::in_memory(device, queue, self.entries, PAYLOAD_BYTES_MAX, &self.memory, inherited)
    }
}

/// The threads of a connection.
#[derive(Debug)]
pub(super) struct Ring(Vec<JoinHandle<()>>);

impl Ring {
    /// Starts the threads that fetch requests, evenly over the queues, each on its queue's processor: an application that waits for its answer
    /// has just left it. They end with the connection.
    ///
    /// # Errors
    /// When threads or rings cannot be made. The mount must go then: the kernel waits for the missing ones.
    pub(super) fn start(device: &Arc<OwnedFd>, plan: Plan, dispatcher: &Arc<Dispatcher>) -> io::Result<Self> {
        Self::start_in(None, device, plan, dispatcher)
    }

    /// The same with these buffers, for a plan that gathers.
    pub(super) fn start_in(
        buffers: Option<&Arc<SharedBuffers>>,
        device: &Arc<OwnedFd>,
        plan: Plan,
        dispatcher: &Arc<Dispatcher>,
    ) -> io::Result<Self> {
        let queues = possible_cpus();
        let each = plan.threads.div_ceil(queues).max(1);
        // A ring whose only entry is kept serves nobody meanwhile.
        let alone = each + ASKERS;
        let mut threads = Vec::new();
        let rings = if plan.gathers { 1 } else { alone };
        let (tell, told) = std::sync::mpsc::channel();
        for n in 0..queues * rings {
            let queue = n % queues;
            let helpers = plan.gathers.then(|| Helpers::start(each, queue, dispatcher)).transpose()?;
            let (device, dispatcher, tell) = (Arc::clone(device), Arc::clone(dispatcher), tell.clone());
            let buffers = buffers.cloned();
            let run = move || {
                brickraft_vocabulary::roam::bind(queue);
                let mut entries = 1;
                if helpers.is_some() {
                    entries = plan.entries();
                    brickraft_vocabulary::roam::reset_in_children(save_policy());
                    // This is only an optimization, so a refusal is no error.
                    let _ = never_preempt();
                }
                let queue = u16::try_from(queue).expect("the kernel counts queues in 16 bits");
                let private = || FuseRing::new(&device, queue, entries, PAYLOAD_BYTES_MAX);
                let ring = match buffers.map_or_else(private, |buffers| buffers.ring(&device, queue)) {
                    Ok(ring) => ring,
                    Err(e) => return drop(tell.send(Err(e))),
                };
                let _ = tell.send(Ok(()));
                drop(tell);
                if let Err(e) = serve(ring, &dispatcher, helpers.as_ref()) {
                    tracing::warn!(%e, "the kernel rejected the FUSE ring; using /dev/fuse instead");
                }
            };
            threads.push(Builder::new().name(format!("fuse-ring-{queue}")).spawn(run)?);
        }
        // Each thread tells once, when it has its ring, or none.
        drop(tell);
        told.iter().take(queues * rings).collect::<io::Result<()>>()?;
        Ok(Self(threads))
    }

    /// Waits for the end of the connection.
    pub(super) fn join(self) {
        for thread in self.0 {
            let _ = thread.join();
        }
    }
}

/// Serves a request in place. Returns the error number (0: none) and the length of the reply, or `None` if a thread that may block has to retry.
fn attempt(dispatcher: &Dispatcher, FuseRequest { header, op, payload, len }: FuseRequest<'_>) -> Option<(i32, usize)> {
    match dispatcher.answer(Call::new(header, op), payload, len) {
        Ok(bytes) => Some((0, bytes)),
        Err(ELSEWHERE) if !caller::may_wait() || Call::new(header, op).may_wait_for_pages() => None,
        Err(e) => Some((errno(e).code(), 0)),
    }
}

/// Serves a request in a thread that may block. Returns it with its reply, or `None` if it goes back later through `returns`.
fn finish(dispatcher: &Dispatcher, mut entry: FuseEntry, returns: &Arc<FuseReturns>) -> Option<FuseEntry> {
    if dispatcher.needs_a_thread(Call::new(entry.header(), entry.op())) || !entry.answer(|request| attempt(dispatcher, request)) {
        let (header, op) = (*entry.header(), *entry.op());
        let mut kept = Kept(Some((entry, Arc::clone(returns))));
        let pause = Arc::clone(&dispatcher.pause);
        dispatcher.answer_later(Call::new(&header, &op), move |answer| match kept.0.take_if(|_| answer == Err(ELSEWHERE)) {
            Some(job) => park(&pause, job),
            None => kept.give(answer),
        });
        return None;
    }
    Some(entry)
}

fn park(pause: &Pause, (entry, returns): Job) {
    let (queue, id) = entry.position();
    pause.park(Parked::Ring(queue, id), move || returns.retry(entry));
}

/// Hands the mount's own STATFS to its farewell, and returns any other request.
fn unless_farewell(dispatcher: &Dispatcher, mut entry: FuseEntry, returns: &Arc<FuseReturns>) -> Option<FuseEntry> {
    let call = Call::new(entry.header(), entry.op());
    if !dispatcher.is_farewell(call) {
        return Some(entry);
    }
    let (pid, returns) = (call.asker.pid, Arc::clone(returns));
    dispatcher.farewell.keep(pid, move || {
        entry.answer(|_| Some((Errno::EIO.0, 0)));
        returns.give(entry);
    });
    None
}

/// A request that is answered later. If it is dropped, the kernel gets an error.
struct Kept(Option<Job>);

impl Kept {
    fn give(&mut self, answer: Result<&[u8], Errno>) {
        if let Some((mut entry, returns)) = self.0.take() {
            entry.answer(|request| {
                Some(answer.map_or_else(|e| (errno(e).code(), 0), |body| (0, Out::new(request.payload).bytes(body).len())))
            });
            returns.give(entry);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.give(Err(Errno::EIO));
    }
}

/// Answers a ring's requests, by itself or with helpers.
fn serve(ring: FuseRing, dispatcher: &Dispatcher, helpers: Option<&Helpers>) -> io::Result<()> {
    let returns = ring.returns();
    let Some(helpers) = helpers else {
        return ring.serve(|entry, _| finish(dispatcher, unless_farewell(dispatcher, entry, &returns)?, &returns));
    };
    // It has all of a processor's requests to do.
    caller::hurry();
    // The last request took so long that others have come meanwhile, and wait for their turn: each of them may take as long.
    let mut waited = false;
    let mut careful_until = None;
    ring.serve(|entry, more| {
        if dispatcher.pause.is_on() {
            park(&dispatcher.pause, (entry, Arc::clone(&returns)));
            return None;
        }
        let mut entry = unless_farewell(dispatcher, entry, &returns)?;
        let here = |request: FuseRequest<'_>| attempt(dispatcher, request);
        if !entry.is_awaited() {
            if entry.answer(here) {
                return Some(entry);
            }
            helpers.take(entry, &returns);
            return None;
        }
        let started = Instant::now();
        let length = dispatcher.fs.length(Call::new(entry.header(), entry.op()));
        let short = match length {
            Length::Look => true,
            Length::Change => careful_until.is_none_or(|until| started >= until),
            Length::Long => false,
        };
        let spread = waited && more > 0 && helpers.any_idle();
        if !short || spread || !entry.answer(here) {
            helpers.take(entry, &returns);
            return None;
        }
        let took = started.elapsed();
        waited = took > SHORT;
        if length == Length::Change && took > STALL {
            careful_until = Some(started + took * CAREFUL);
        }
        Some(entry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_counted() {
        let now = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        assert!(possible_cpus() >= now);
    }
}
