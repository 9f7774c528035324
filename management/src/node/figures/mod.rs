//! What is counted of the bricks of this process, for `/metrics` and for `volume profile` and `volume top`.
//!
//! | file | holds |
//! |---|---|
//! | `kind.rs` | the kinds of operations |
//! | `counts.rs` | the numbers |
//! | `files.rs` | which files are used most |
//! | `meter.rs` | what counts, beside each brick |
//! | `disks.rs` | the room on the bricks' disks |
//! | `hosts.rs` | what passed between bricks and the mounts of each host |
//! | `history.rs` | the last hour, for the plots of the web page |
//! | `look.rs` | a copy of all, once a second |
//! | `page.rs` | `/metrics`, written from such copies |
//!
//! Each brick's thread counts in its own meter. The page is written on another thread, from copies.

mod counts;
mod disks;
mod files;
mod history;
mod hosts;
mod kind;
mod look;
mod meter;
mod page;

pub(super) use counts::{Asker, Counts, KINDS, Span, Times};
pub use history::Recorder;
pub(super) use kind::Kind;
pub use look::follow;
pub(super) use meter::Meter;
pub use page::page;
