//! What all other parts build on: the server's configuration and directory, the records, other servers, and the loop of background jobs.

pub mod claims;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod data_dir;
mod disk_calls;
pub mod failure;
mod jobs;
pub mod join;
pub mod lookup;
pub mod outdated_jobs;
pub mod platform;
pub mod policy_version;
mod server;
pub mod session_records;
pub mod tls;
pub mod url;
mod volumes;
mod worker;

pub(super) use clock::{clock_s, clock_us, retry};
pub(super) use cluster::{BATCH_MAX, Change, Cluster, Expect, TRIES_MAX, all_records, build, is_refusal, unchanged};
pub(super) use config::{ServerConfig, host_of_url};
pub(super) use disk_calls::DiskCalls;
pub(super) use jobs::{Registry, Service, Subject};
pub(super) use join::{JoinFile, member_dir};
pub(super) use lookup::{check_reachable, find_node, own_address_towards, own_name, servers_on};
pub(super) use platform::{Disks, LinkEvent, Network, PeerLink, ask_over};
pub(super) use server::{Context, LocalService, PEER_ALIVE, PEER_ANSWER, random_id, value};
pub(super) use tls::TlsFiles;
pub(super) use url::{peer_address, sorted};
pub(super) use volumes::{
    WithLevel, brick_names, check_not_replica, exists, is_rebalancing, not_started, select, started, view_without_servers,
};
pub(super) use worker::{Progress, Worker};
