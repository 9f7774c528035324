//! Heal: one mechanism that makes one brick equal to another, for whatever reason they differ.
//!
//! The primary (or whoever holds the right copy) runs a [`Healer`] against its own store and, by messages, against the
//! other brick, which answers each [`HealCall`] with [`execute`]. Nothing here knows sockets, clocks or threads, save
//! the hasher, which is an edge.
//!
//! # How it goes
//!
//! It is written as straight-line `async fn`s that are polled by hand ([`brickraft_copy::wire`], `task.rs`): every `await` is a `HealCall`
//! to one of the two bricks. So `Healer` stays sans-io and deterministic (fixed polling order, no waker, at most 32 calls
//! under way) while reading like a script. Push and pull are the same code with the sides exchanged. `execute.rs` is the
//! far end, on the primitives of `HealStore`.
//!
//! **Order**:
//!
//! 1. in each bucket files, then directories (place, names, attributes), buckets side by side
//! 2. whatever turned up besides: objects whose names were taken away, directories in limbo
//! 3. removals
//! 4. the times of all directories whose names changed
//!
//! A directory is placed only when all its ancestors are where the source has them. What is in the way of a name goes to
//! `.brickraft/limbo` and is looked at again at the end. So no order of renames that a heal can come upon makes a directory
//! move into itself: the chain above it consists of links that the source has too, and the source has no cycle.
//!
//! Files that only the target has go once the directories of their bucket are equal; directories last.
//!
//! **Objects** are copied by [`brickraft_copy::Copier`]. Data is compared by the sums of 128 KiB chunks, and only chunks that
//! differ travel; a chunk of zeros counts as a hole. Disk space is compared after that. The source is verified, and
//! repaired from the target if it is damaged: by its block checksums (`blocks.rs`), or below format level 4 by its signature (`comparison.rs`).
//!
//! **The source may have lost things itself**, by somebody's hand in its directory (`loss.rs`): its index knows an object
//! that has no name. A heal that takes a brick back in asks (`HealCall::Lost`) before it takes a name away. Where the
//! source is the only brick in sync, it gets the name back from the target, one at a time after the plan's units, by one
//! call each, since users go on meanwhile. Where there is a third, the heal is refused and a scrub makes the source whole
//! first, since the third has what is newest.
//!
//! **A heal needs a `Permit`** to overwrite data or attributes, or to delete a file without holding it. A verdict, a saved copy, or an
//! absent or equal target yields one. It checks its source's seals (`proof.rs`), and for a lost write before each change of its target.
//! It believes that an object is absent only while its brick is intact, and pauses while a repair rewrites its source. What it removes
//! without proof is *held*. Data that it repairs on the primary is then pushed to the bricks that were in sync already.
//! After a restart of all bricks, the target's copies are current for what has not changed since: where the source is damaged, the
//! heal leaves them to an arbitration (`replica/verify`).
//!
//! **Starting again from nothing is always right**, so an interrupted heal keeps no state; `limbo` is read first. Races
//! with a changing source (ENOENT, EEXIST and their like) are counted (`Progress::unresolved`), not failed: the `ChangeSet`
//! that the core keeps from before the bulk round brings those objects up again. The last round runs under freeze and must
//! end with `unresolved == 0`; otherwise heal the buckets, or everything.
//!
//! **Scrub** repairs a file that does not match its signature at once. Its other findings are suspicions (an operation may have
//! reached one brick only); the core freezes, scrubs the suspects again, and heals by the second report. `judge.rs`
//! chooses among the copies, by their signatures (`scrub/decide.rs`) or seals (`copies.rs`); what it cannot decide is reported.
//!
//! Invariants of absence: heal has no clock, socket, thread or file of its own, save `scrub/hasher.rs`, the one place that
//! hosts tokio-uring (hashing cold files off the brick's thread).
//!
//! **Memory** is bounded, whatever the number of files: objects come page by page, names of a directory in parts
//! (`tree.rs`), and what is to be looked at later in sets of a fixed size (`cx.rs`), or by another heal. A full heal or
//! scrub is a series of short ones over ranges of gfids (`leg.rs`), between which the caller stores a cursor.
//!
//! Weaker than it could be: equal files are read on both sides, since there is no tree of sums over buckets that would make
//! their comparison cheap.

pub(crate) mod blocks;
mod changes;
mod comparison;
mod compat;
pub(crate) mod copies;
mod cx;
mod execute;
mod filled;
mod healer;
pub(crate) mod judge;
mod leg;
mod loss;
mod proof;
pub(crate) mod repair_call;
pub(crate) mod request;
mod rewrite;
pub mod scrub;
pub(crate) mod seals;
mod store;
mod task;
#[cfg(test)]
pub(crate) mod tests;
mod tree;
mod work;

use brickraft_copy::{calls, wire};

pub use calls::{
    BATCH_CALLS_MAX, CALL_BYTES_MAX, CHUNK_BYTES, ENTRIES_MAX, ExactAttr, HealCall, HealResult, HealReturn, NameEntry, OBJECTS_MAX,
    ObjectInfo, Place, STRANGER, SUM_BYTES_MAX, Signature, XATTRS_BYTES_MAX,
};
pub use changes::{ChangeLimits, ChangeSet};
pub use compat::Loss;
pub(crate) use execute::{batch, chunk_sums, inspect};
pub use execute::{execute, xattr_sum};
pub(crate) use healer::{Absence, Peers};
pub use healer::{Direction, HealItem, HealPlan, Healer, Progress, Step, heal_objects};
pub(crate) use leg::Leg;
pub use store::{HealStore, Pass, Reader};
pub use task::{Task, Work};
pub use wire::{SPREAD_MAX, Side, WINDOW_MAX};
