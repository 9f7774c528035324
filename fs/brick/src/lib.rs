//! A brick: what is on this disk, and do the copies agree? No sockets, no FUSE.
//!
//! [`store`] is the disk, [`replica`] keeps the copies of a group equal while they change, [`heal`] makes them equal again.

mod checksums;
mod compat;
pub mod heal;
mod hints;
#[doc(hidden)]
pub mod internal;
pub mod replica;
pub mod store;
mod touches;
