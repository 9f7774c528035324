//! Frames, connections, TLS and the links between servers. No gRPC, no files.

pub mod client;
pub mod congestion;
pub mod duration;
pub mod etcd_version;
pub mod frame;
pub mod hex;
pub mod identity;
pub mod link;
mod peer_pages;
pub mod peers;
pub mod places;
pub mod prometheus;
pub mod seal;
pub mod server;
pub mod stream;
pub mod tls;
pub mod traffic;
pub mod trust;
