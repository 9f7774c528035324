//! The mount as applications see it, over a whole cluster on one machine.

mod applications;
mod browse;
mod busy_directory;
mod caches;
mod cluster;
mod coherence;
mod durability;
mod fencing;
mod fsx;
mod groups;
mod hung;
mod kernel_cache;
mod mixed_disks;
mod model;
mod mounting;
mod outage;
mod posix;
mod quotas;
mod remount;
mod round_trips;
mod semantics;
mod stats;
mod streams;
mod stripes;
mod survival;
mod users;

#[path = "../support/mod.rs"]
mod support;
