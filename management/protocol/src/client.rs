//! The client of a volume on TCP.

pub use brickraft_client::net::{network, open};
