//! Frames, connections, TLS and the links between servers. No gRPC, no files.

pub mod client;
pub mod congestion;
pub mod duration;
pub mod etcd_version;
pub mod frame;
pub mod hex;
pub mod identity;
#[cfg(feature = "server")]
pub mod link;
#[cfg(feature = "server")]
mod peer_pages;
#[cfg(feature = "server")]
pub mod peers;
pub mod places;
#[cfg(feature = "server")]
pub mod prometheus;
#[doc(hidden)]
pub mod resolver;
pub mod seal;
pub mod server;
pub mod stream;
pub mod tcp;
pub mod tls;
#[cfg(feature = "server")]
pub mod traffic;
pub mod trust;
