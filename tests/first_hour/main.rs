//! What a new user types in the first hour, as typed: commands, hints and errors.

mod addresses;
mod commands;
mod config;
mod debian;
mod dev;
mod fusermount;
mod machine;
mod package;
mod running;
#[path = "../support/mod.rs"]
mod support;
