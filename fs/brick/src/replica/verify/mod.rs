//! Finds and repairs differences between copies that are supposed to be in sync.

pub mod confirm;
pub mod integrity;
pub mod repair;
pub mod scrub;
