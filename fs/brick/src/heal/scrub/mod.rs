//! Scrub: finds what was altered behind our back, and says which brick is right.
//!
//! Each brick goes over its own files in the background ([`Patrol`], and [`Hasher`], which reads them on a thread of its own), and
//! verifies their block checksums. A volume below format level 4 has none. There the brick
//! signs the files that were left alone: their content's sum, with the size and mtime that it had, goes into an extended attribute. A
//! file that is not what was signed is compared with another brick's. The store removes a signature before it changes the content,
//! and tells whether a file changed while it was read, so neither depends on the mtime.
//!
//! A [`Scrubber`] compares two bricks: attributes, names and contents. Where they differ it asks [`decide`].

mod content;
mod decide;
mod hasher;
mod names;
mod patrol;
mod round;
mod scrubber;
pub mod signature;
pub(crate) mod stored;

pub use content::{ContentSum, chunk_sum, names_sum};
pub use decide::{Doubt, Reason, Seen, Verdict, decide};
pub use hasher::{Hasher, Reading};
pub use patrol::{Job, Next, Pace, Patrol};
pub use scrubber::{Difference, FINDINGS_MAX, Finding, ScrubReport, Scrubber};
pub(crate) use stored::is_damaged;
