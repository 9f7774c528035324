//! etcd's own client against a three-member cluster, and what becomes of its data when members die.

mod as_etcd;
mod auth;
mod commands;
mod damage;
mod failures;
mod membership;
mod metrics;
mod protocol;
mod recovery;
mod servers;
mod setup;
mod snapshot;
mod space;
mod stalls;

#[path = "../support/mod.rs"]
mod support;
