//! Takes away two costs that thousands of clients have only because they share one small machine with the servers.
#![allow(unsafe_code, reason = "a prctl that rustix lacks")]

use anyhow::Result;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// `linux/prctl.h`
const PR_FUTEX_HASH: libc::c_int = 78;
const PR_FUTEX_HASH_SET_SLOTS: libc::c_ulong = 1;
const FUTEX_SLOTS_PER_CLIENT: u32 = 16;

/// A half of the processors. A server's thread that shared one with the clients would wait for seconds behind thousands of theirs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Half {
    Servers,
    Clients,
}

impl Half {
    /// The processes that `start` spawns stay on this half. A single processor is shared.
    pub(super) fn run<T>(self, start: impl FnOnce() -> Result<T>) -> Result<T> {
        let (allowed, mut half) = (sched_getaffinity(None)?, CpuSet::new());
        let all = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)));
        let own = match self {
            Self::Servers => &all[..all.len().div_ceil(2)],
            Self::Clients => &all[all.len() / 2..],
        };
        own.iter().for_each(|cpu| half.set(*cpu));
        sched_setaffinity(None, &half)?;
        let started = start();
        sched_setaffinity(None, &allowed)?;
        started
    }
}

/// Since Linux 6.17 a process has its own table of futexes, sized by the processors. With 16 slots, each wake-up would walk past
/// hundreds of sleeping threads. Older kernels refuse the call, and have one large table.
pub(super) fn enlarge_futex_table(clients: u32) {
    let (slots, unused): (libc::c_ulong, libc::c_ulong) = ((clients * FUTEX_SLOTS_PER_CLIENT).next_power_of_two().into(), 0);
    // SAFETY: the arguments are integers.
    unsafe { libc::prctl(PR_FUTEX_HASH, PR_FUTEX_HASH_SET_SLOTS, slots, unused, unused) };
}
