//! Sends requests to several groups at once. The client blocks, so that takes a thread for each.

use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use std::sync::Arc;

/// Threads for one call.
const THREADS_MAX: usize = 32;

/// The result of `work` for each item, in order. This thread does a share, and those for which no thread can be started.
pub(crate) fn in_parallel<I, T>(caller: &Caller, items: Vec<I>, work: impl Fn(&Caller, &I) -> T + Send + Sync + 'static) -> Vec<T>
where
    I: Send + Sync + 'static,
    T: Send + 'static,
{
    let (count, share) = (items.len(), items.len().div_ceil(THREADS_MAX).max(1));
    let run =
        Arc::new(move |caller: &Caller, first| items.iter().skip(first).take(share).map(|item| work(caller, item)).collect::<Vec<T>>());
    let start = |first: usize| {
        let (run, caller) = (Arc::clone(&run), caller.clone());
        (first, (first > 0).then(|| thread::spawn("parallel", move || run(&caller, first)).ok()).flatten())
    };
    let started: Vec<_> = (0..count).step_by(share).map(start).collect();
    started
        .into_iter()
        .flat_map(|(first, thread)| thread.and_then(|thread| thread.join().ok()).unwrap_or_else(|| run(caller, first)))
        .collect()
}
