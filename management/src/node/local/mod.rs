//! The real machine behind [`super::platform`].

mod disks;
mod homes;
mod network;

pub use disks::LocalDisks;
pub use network::Tcp;
