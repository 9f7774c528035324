//! The whole system in one thread: real members, management, brick servers and volume clients on simulated hosts, clocks, disks and a
//! simulated network. A seed decides everything, so it replays a run exactly. tests/README.md has the commands.
//!
//! | module | job |
//! |---|---|
//! | [`os`] | threads, time and the network, behind [`brickraft_driver::Driver`] |
//! | [`server`], [`mount`] | the processes: the product's code, with what `src/` would wire around it |
//! | [`workload`] | applications, and a model of what they did |
//! | [`faults`], [`operator`] | what happens to the system, and the administrator's commands |
//! | [`promises`] | which promises hold under the faults of the moment |
//! | [`checks`] | the properties |
//! | [`scenario`] | the course of one run |
//!
//! Not simulated: FUSE, TLS, gRPC, `DirStore`, and servers that join.

mod absent_mount;
mod bit_rot;
mod busy_directory;
mod checks;
mod damaged_store;
mod failover;
mod faults;
mod idle_mount;
mod large_pool;
mod mount;
mod operator;
mod os;
mod promises;
mod racks;
mod rename_race;
mod resume;
mod revocation;
mod round_trips;
mod runner;
mod scenario;
mod server;
mod shared_names;
mod sharing;
mod snapshots;
mod split_brain;
mod stale_copy;
mod streaming;
mod striping;
mod tenants;
mod tests;
mod tree_scan;
mod workload;
mod world;
