//! What is public only so that other crates of this workspace can reach it. It may change in any release.

pub mod copier;
pub mod effects;
pub mod envelope;
pub mod inspect;
