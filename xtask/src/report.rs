//! Collects the results of phases that run side by side. A failure does not stop the others.

use crate::process::{print_times, total_cpu};
use anyhow::{Result, ensure};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

/// The results of one command.
pub(crate) struct Report {
    began: Instant,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    run: usize,
    left_out: Vec<String>,
    failures: Vec<String>,
}

impl Report {
    /// Starts the clock.
    pub(crate) fn new() -> Self {
        Self { began: Instant::now(), results: Mutex::default() }
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().expect("no panic holds it")
    }

    /// Records the error, if there is one.
    pub(crate) fn record<T>(&self, result: Result<T>) -> Option<T> {
        result.map_err(|e| self.results().failures.push(format!("{e:#}"))).ok()
    }

    /// Counts tests that are run.
    pub(crate) fn count(&self, tests: usize) {
        self.results().run += tests;
    }

    /// Records a test that cannot run here.
    pub(crate) fn leave_out(&self, program: &str, test: &str, reason: &str) {
        self.results().left_out.push(format!("{program} {test} ({reason})"));
    }

    /// Prints the summary, and returns the failures. It is also a failure if there are filters and they have matched nothing.
    pub(crate) fn finish(self, filters: &[&str]) -> Result<()> {
        let Results { run, left_out, failures } = &*self.results();
        left_out.iter().for_each(|test| eprintln!("xtask: left out: {test}"));
        print_times(&format!("total ({run} tests run, {} left out)", left_out.len()), self.began, total_cpu());
        ensure!(failures.is_empty(), "{}", failures.join("\nxtask: "));
        ensure!(filters.is_empty() || run + left_out.len() > 0, "no test matches {}", filters.join(" or "));
        Ok(())
    }
}
