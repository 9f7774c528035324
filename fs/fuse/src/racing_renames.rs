//! Keeps the kernel from reporting success for a rename that another mount has won.
//!
//! The kernel looks up the source, and then the target. If another mount has made the same rename in between, both lead to one inode, and
//! rename(2) returns 0 without a request. So a lookup for a rename fails with `ESTALE` if it finds an object that the kernel knows under a
//! name that has gone. The kernel then repeats both lookups, once.

use super::backend::Backend;
use super::filesystem::Res;
use super::kernel_stack::KernelStack;
use super::nodes::Nodes;
use super::retries::LASTS;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid};
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A thread that has sent a request goes to sleep as soon as it gets a processor.
const SLEEP_POLL: Duration = Duration::from_micros(50);
/// Threads in their second try.
const REFUSALS_MAX: usize = 4096;

/// The threads whose rename is in its second try, each with the time of the refusal.
#[derive(Default)]
pub(super) struct RacingRenames(Mutex<HashMap<u32, Instant>>);

fn stack_of(caller: &Caller) -> Res<KernelStack> {
    let began = Instant::now();
    while began.elapsed() < LASTS {
        if let Some(stack) = KernelStack::of(caller.thread()) {
            return Ok(stack);
        }
        caller.waits()?;
        std::thread::sleep(SLEEP_POLL);
    }
    Ok(KernelStack::default())
}

fn is_hard_link(backend: &Backend, caller: &Caller, (parent, name): (Gfid, Bytes), attr: &Attr) -> Res<bool> {
    match backend.call_attr(caller, &Fop::Lookup { parent, name }) {
        Err(Errno::ENOENT | Errno::ESTALE) => Ok(false),
        found => found.map(|found| found.gfid == attr.gfid),
    }
}

impl RacingRenames {
    /// A lookup of `name` has found `attr`, which the kernel has not been told yet.
    pub(super) fn check(&self, backend: &Backend, nodes: &Nodes, caller: &Caller, name: (Gfid, &[u8]), attr: &Attr) -> Res<()> {
        let Some((outdated, found)) = nodes.other_name(attr.gfid, name) else { return Ok(()) };
        let stack = stack_of(caller)?;
        let has_links = attr.kind != FileKind::Dir && attr.nlink > 1;
        if !stack.looks_up_for_rename() || (has_links && outdated.map_or(Ok(true), |old| is_hard_link(backend, caller, old, attr))?) {
            return Ok(());
        }
        let mut refusals = self.refusals();
        refusals.retain(|_, time| time.elapsed() < LASTS);
        // The second try asks for both names. An object that it has not found yet is not its source.
        if refusals.get(&caller.thread()).is_some_and(|refused| found < *refused) {
            return Ok(());
        }
        if !stack.revalidates() && refusals.len() < REFUSALS_MAX {
            refusals.insert(caller.thread(), Instant::now());
        }
        Err(Errno::ESTALE)
    }

    /// The thread's rename needs no further lookup: a name is missing, or the request has come.
    pub(super) fn end(&self, thread: u32) {
        self.refusals().remove(&thread);
    }

    fn refusals(&self) -> MutexGuard<'_, HashMap<u32, Instant>> {
        self.0.lock().expect("no panic holds it")
    }
}
