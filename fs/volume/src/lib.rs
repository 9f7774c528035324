//! The client of a volume, and the jobs that servers run with it.
//!
//! Each folder is a layer, and imports only from those below it. A test in `tests/pages` checks that.
//!
//! | layer | holds |
//! |---|---|
//! | `jobs` | servers' work: [`rebalance`], [`apply`], [`maintenance`] and the comparison of volumes |
//! | `stack` | [`VolumeClient`], with subdirectories, snapshots, read-ahead and remounts |
//! | `stripe` | files whose chunks are in several groups |
//! | `distribute` | several groups as one tree |
//! | `cache` | for one group: held leases, names and attributes, write-back, prefetching, unsynced changes |
//! | `group` | the client of one group: sessions, connections, compound requests, direct reads, locks, renewals and recalls |
//! | `shared` | what the groups of a mount share: its view of the volume, the [`network`], [`stats`], the lock fence |
//! | `config` | the volume's [`record`], its [`options`], and the table of its buckets ([`placement`]) |
//! | `support` | small tools |
//!
//! # Time, randomness and threads
//!
//! They come from [`brickraft_driver`], and the network from [`network::Network`], so the simulator runs this code as it ships.
//! `clippy.toml` forbids the alternatives.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "unit tests run on real threads"))]

mod cache;
mod config;
mod distribute;
mod group;
mod jobs;
mod shared;
mod stack;
mod stripe;
mod support;

pub use brickraft_vocabulary::volume::{Through, Volume};
pub use config::client_options::ClientOptions;
pub use config::{buckets as placement, check_record as check, options, record};
#[doc(hidden)]
pub use jobs::compare;
pub use jobs::{apply, maintenance, rebalance};
pub use shared::view::OpenError;
pub use shared::{network, stats};
pub use stack::VolumeClient;
pub use stack::browse::split_snapshot_source;
pub use stack::subdirectory::path_error;
