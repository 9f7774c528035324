//! Finds and repairs differences between copies that are supposed to be in sync.

pub mod access;
pub mod arbitration;
pub mod blocks;
pub mod confirm;
pub mod first_use;
pub mod integrity;
pub mod known_damage;
pub mod regions;
pub mod repair;
pub mod scrub;
pub mod scrub_outcome;
pub mod undecided;
