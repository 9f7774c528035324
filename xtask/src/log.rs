//! The output of a test program. It goes to a file, because a pipe would stay open as long as any daemon that a test left behind.

use anyhow::{Context, Result};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The summary repeats this many panics of a program.
const PANICS_MAX: usize = 3;
/// Characters of each.
const MESSAGE_MAX: usize = 1600;

/// A file below target/logs.
pub(crate) struct Log {
    pub(crate) path: PathBuf,
    pub(crate) file: File,
}

impl Log {
    /// Replaces the log of the last run.
    pub(crate) fn create(title: &str) -> Result<Self> {
        let path = PathBuf::from(format!("target/logs/{}.log", title.replace(['/', ' '], "-")));
        let _ = fs::remove_file(&path);
        let file = fs::create_dir_all("target/logs").and_then(|()| File::create(&path)).context("create a file in target/logs")?;
        Ok(Self { path, file })
    }

    /// Prints what is appended while `work` runs.
    pub(crate) fn follow(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut reader = File::open(&self.path)?;
        std::thread::scope(|scope| {
            let (_running, ended) = channel::<()>();
            scope.spawn(move || {
                let mut is_running = true;
                while is_running {
                    is_running = ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout);
                    let _ = io::copy(&mut reader, &mut io::stdout());
                }
            });
            work()
        })
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.path).unwrap_or_default()).into_owned()
    }
}

/// The first panic messages in a program's output. CI may keep only the end of a long run, so the summary repeats them.
pub(crate) fn panics(output: &str) -> String {
    let messages = output.split("\nthread '").skip(1).filter_map(|rest| rest.split("\n\n").next()).take(PANICS_MAX);
    messages.flat_map(|message| "\nthread '".chars().chain(message.chars().take(MESSAGE_MAX))).collect()
}

#[test]
fn the_summary_has_the_message_of_a_failed_test() {
    let panic = "\nthread 'a' panicked at a.rs:1:1:\nit is wrong";
    assert_eq!(panics(&format!("test a ... FAILED\n\n---- a stdout ----\n{panic}\n\nfailures:\n    a\n")), panic);
}
