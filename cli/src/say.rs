//! `println!` and `eprintln!` for the whole crate. Std's own panic when nobody reads any more, as in `brickraft volume status | head -1` or
//! once a terminal was closed.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;

/// What kept an answer from standard output, other than that its reader had gone.
static UNSAID: OnceLock<io::Error> = OnceLock::new();

/// Prints a line on standard output; does not panic if the reader is gone.
#[macro_export]
macro_rules! println {
    ($($words:tt)*) => { $crate::say::line(format_args!($($words)*)) };
}

/// Prints a line on standard error; does not panic if the reader is gone.
#[macro_export]
macro_rules! eprintln {
    ($($words:tt)*) => { $crate::say::aside(format_args!($($words)*)) };
}

/// A line on standard output.
pub fn line(words: Arguments<'_>) {
    let mut out = io::stdout().lock();
    if let Err(e) = writeln!(out, "{words}").and_then(|()| out.flush())
        && !is_gone(&e)
    {
        let _ = UNSAID.set(e);
    }
}

/// A line on standard error, for as long as somebody reads it.
pub fn aside(words: Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{words}");
}

/// A closed terminal answers with EIO.
fn is_gone(e: &io::Error) -> bool {
    e.kind() == ErrorKind::BrokenPipe || e.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

/// Why an answer is not where it should be: a full disk, say. A command that lost it has failed.
pub(crate) fn unsaid() -> Option<&'static io::Error> {
    UNSAID.get()
}
