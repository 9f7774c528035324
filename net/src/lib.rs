//! Frames, peer transport, brick RPC and the etcd gRPC services. No files.

pub mod client;
pub mod discovery;
pub mod duration;
pub mod etcd;
pub mod frame;
pub mod hex;
pub mod identity;
pub mod link;
mod payload_pool;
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
