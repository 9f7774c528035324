//! How far long work is, on standard error: a bar on a terminal, a plain line now and then elsewhere. Short work says nothing.

use super::endpoint::human_bytes;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

/// Between two pictures of a bar.
const REDRAW: Duration = Duration::from_millis(200);
/// Before the first plain line, and between the others.
const FIRST_LINE: Duration = Duration::from_secs(2);
const NEXT_LINE: Duration = Duration::from_secs(10);

/// How far some work is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reading {
    /// What is done, in any unit.
    pub done: u64,
    /// All of it, in the same; `None`: not known yet.
    pub total: Option<u64>,
    /// The data that it took so far.
    pub bytes: u64,
    /// The time that it took, if it did not begin with this command.
    pub elapsed: Option<Duration>,
    /// What else there is to say.
    pub note: String,
}

impl Reading {
    /// Of work that is counted in bytes.
    pub(crate) fn of_bytes(done: u64, total: Option<u64>) -> Self {
        Self { done, total, bytes: done, ..Self::default() }
    }

    /// From 0 to 1.
    fn share(&self) -> Option<f64> {
        self.total.filter(|total| *total > 0).map(|total| (self.done as f64 / total as f64).min(1.0))
    }

    fn text(&self, waited: Duration) -> String {
        let seconds = self.elapsed.unwrap_or(waited).as_secs_f64();
        let left = |share: f64| format!("{} left", clock((seconds * (1.0 - share) / share).ceil() as u64));
        let rate = || format!("{}/s", human_bytes((self.bytes as f64 / seconds) as u64));
        let parts = [
            self.share().map(|share| format!("{}%", (share * 100.0) as u64)),
            (self.bytes > 0 && seconds > 0.0).then(rate),
            self.share().filter(|share| *share > 0.0).map(left),
            // Names of files may stand in it.
            (!self.note.is_empty()).then(|| self.note.replace(char::is_control, "?")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

/// Hours, minutes and seconds, as GlusterFS has them.
pub(crate) fn clock(seconds: u64) -> String {
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// See the module's text. The bar is gone when this is.
pub(crate) struct Progress {
    bar: ProgressBar,
    what: String,
    began: Instant,
    due: Cell<Instant>,
}

impl Progress {
    /// For work that begins now.
    pub(crate) fn new(what: impl Into<String>) -> Self {
        let style = ProgressStyle::with_template("{prefix} [{bar:16}] {wide_msg}").expect("a fixed template").progress_chars("=> ");
        let bar = ProgressBar::with_draw_target(Some(100), ProgressDrawTarget::stderr()).with_style(style);
        let now = Instant::now();
        let due = now + if bar.is_hidden() { FIRST_LINE } else { REDRAW };
        Self { bar, what: what.into(), began: now, due: Cell::new(due) }
    }

    /// Shows how far it is. `reading` is asked only when it is time, so this may be called very often.
    pub(crate) fn tell(&self, reading: impl FnOnce() -> Reading) {
        let now = Instant::now();
        if now < self.due.get() {
            return;
        }
        let (reading, what) = (reading(), &self.what);
        let text = reading.text(now - self.began);
        if self.bar.is_hidden() {
            self.due.set(now + NEXT_LINE);
            return eprintln!("{what}: {text}");
        }
        self.due.set(now + REDRAW);
        self.bar.set_prefix(what.clone());
        self.bar.set_position((reading.share().unwrap_or(0.0) * 100.0) as u64);
        self.bar.set_message(text);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// A file that shows how much of it was read.
pub(crate) struct Metered<R> {
    inner: R,
    progress: Progress,
    read: u64,
    total: u64,
}

impl<R> Metered<R> {
    /// `total` bytes will be read: the file's length, as many times as it is gone through.
    pub(crate) fn new(what: &str, inner: R, total: u64) -> Self {
        Self { inner, progress: Progress::new(what), read: 0, total }
    }
}

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.inner.read(into)?;
        self.read += bytes as u64;
        self.progress.tell(|| Reading::of_bytes(self.read, Some(self.total)));
        Ok(bytes)
    }
}

impl<R: Seek> Seek for Metered<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_says_what_is_known_and_no_more() {
        let text = |reading: Reading| reading.text(Duration::from_secs(10));
        assert_eq!(text(Reading::of_bytes(250_000_000, Some(1_000_000_000))), "25%, 25 MB/s, 0:00:30 left");
        assert_eq!(text(Reading::of_bytes(250_000_000, None)), "25 MB/s");
        assert_eq!(text(Reading::of_bytes(0, Some(5))), "0%");
        assert_eq!(text(Reading::of_bytes(90, Some(5))), "100%, 9 B/s, 0:00:00 left", "it has grown meanwhile");
        let older = Reading { done: 1, total: Some(2), bytes: 0, elapsed: Some(Duration::from_secs(3725)), note: "a\x1b[2J".into() };
        assert_eq!(text(older), "50%, 1:02:05 left, a?[2J");
    }
}
