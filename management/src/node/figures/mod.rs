//! What is counted of the bricks of this process, for `/metrics`.
//!
//! | file | holds |
//! |---|---|
//! | `disks.rs` | the room on the bricks' disks |
//! | `hosts.rs` | what passed between bricks and the mounts of each host |
//! | `look.rs` | a copy of all, once a second |
//! | `page.rs`, `jobs.rs`, `snapshots.rs` | `/metrics`, written from such copies |
//!
//! Each brick's thread counts in its own meter (`bricks/meter`). The page is written on another thread, from copies.

mod disks;
mod hosts;
mod jobs;
mod look;
mod page;
mod snapshots;

pub use super::controllers::history::Recorder;
pub use look::follow;
pub use page::page;
