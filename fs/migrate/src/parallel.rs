//! Runs blocking work on a thread for each item.

use anyhow::Result;

const THREADS_MAX: usize = 64;

/// Finishes all items, and returns their results in order or the first error.
pub(crate) fn in_parallel<I: Send, T: Send>(items: impl IntoIterator<Item = I>, work: impl Fn(I) -> Result<T> + Sync) -> Result<Vec<T>> {
    let (mut items, mut results) = (items.into_iter().peekable(), Vec::new());
    while items.peek().is_some() {
        std::thread::scope(|scope| {
            let threads: Vec<_> = items.by_ref().take(THREADS_MAX).map(|item| scope.spawn(|| work(item))).collect();
            results.extend(threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))));
        });
    }
    results.into_iter().collect()
}

/// Runs `work` while another thread runs `other`. Both must succeed.
pub(crate) fn beside<T>(other: impl FnOnce() -> Result<()> + Send, work: impl FnOnce() -> Result<T>) -> Result<T> {
    std::thread::scope(|scope| {
        let (thread, result) = (scope.spawn(other), work());
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
    })
}
