//! Finds and repairs differences between copies that are supposed to be in sync.
//!
//! From format level 5 the store keeps a *seal* of each object's attributes and names (`store/seals.rs`). A broken one, or a difference
//! between bricks, starts an `arbitration`, which asks the *judge* (`heal/judge.rs`), as the repairs of blocks and signatures do.
//!
//! - Objects without a winner are `undecided`, and `known_damage` has them examined again after a restart. The operator's choice of a
//!   copy starts another arbitration, which that copy wins if the judge still finds no winner.
//! - A lost inode write leaves a valid seal. So a brick caches the versions that it has written (`store/dir/seal/versions.rs`), and a
//!   primary compares an object with a second brick at its `first_use`. An unsealed list of snapshots is arbitrated before it is used.
//! - A lookup that contradicts a name that the brick has seen has its directory verified again (`store/dir/seal/known_names.rs`).
//! - The index and the seals restore each other (`store/dir/namespace/entry.rs`, `store/dir/seal/reindex.rs`).
//!
//! The simulator's store has neither seals nor held objects.

pub mod access;
pub mod arbitration;
pub mod blocks;
pub mod confirm;
pub mod direct_reads;
pub mod first_use;
pub mod integrity;
pub mod known_damage;
pub mod regions;
pub mod repair;
pub mod scrub;
pub mod scrub_outcome;
pub mod undecided;
