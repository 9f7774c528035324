//! The pieces of the `brickraft` binary.

#[macro_use]
mod say;

pub mod cli;
pub mod dev;
pub mod node;
pub mod signals;

use brickraft_management::{address, export, prometheus};
pub use brickraft_management::{client, profile, protocol as management, records, recovery, speaker, survey};
