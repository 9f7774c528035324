//! The transport and etcd's API under one name. Code that needs no gRPC depends on `brickraft-net-transport` instead.

pub use brickraft_net_etcd as etcd;
pub use brickraft_net_etcd::discovery;
pub use brickraft_net_transport::*;
