//! Cluster management: what a cluster should look like, and the next step towards it.
//!
//! | module | holds |
//! |---|---|
//! | [`records`] | servers, volumes, bricks and groups as the coordination store keeps them |
//! | [`protocol`], [`speaker`], [`client`] | requests to a server's management port, and who sends them |
//! | [`node`] | one server's part: its configuration, its answers to requests, its bricks, failover and rebalance |
//! | [`migrate`] | taking over the data of etcd and GlusterFS, and directory trees |
//! | [`level`] | the requests that choose a format level |
//! | [`quota`] | the requests and answers of `volume quota` |
//! | [`snapshot`] | the records and requests of `volume snapshot` |
//! | [`survey`] | the facts and the verdict of `brickraft status` |
//! | [`recovery`], [`export`] | rebuilding records from bricks, and copying files out of bricks |
//!
//! It knows neither FUSE nor the command line.

pub mod export;
mod files;
pub mod migrate;
mod names;
pub mod node;
mod racks;
pub mod recovery;

pub use brickraft_management_protocol::{
    address, client, level, profile, protocol, quota, records, snapshot, snapshot_job, speaker, survey,
};
#[doc(hidden)]
pub use brickraft_management_protocol::{geo, incident, internal, pool, snapshot_policy, snapshot_report, split_brain, writer};
