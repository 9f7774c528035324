//! The pieces of the `brickraft` binary.

#[macro_use]
mod say;

mod address;
pub mod cli;
pub mod client;
pub mod dev;
mod export;
pub mod management;
pub mod node;
pub mod profile;
mod prometheus;
pub mod records;
pub mod recovery;
pub mod signals;
pub mod speaker;
pub mod survey;
