//! The real machine behind [`super::platform`].

mod disks;
mod homes;
mod network;

pub use disks::{LocalDisks, on_root_file_system};
pub(super) use homes::Homes;
pub use network::Tcp;
