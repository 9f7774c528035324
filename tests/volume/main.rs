//! The GlusterFS lab on three hosts: real processes in network namespaces, bricks on file systems of their own.
//! See ARCHITECTURE.md, "Tests".

mod access;
mod adopt;
mod bad_copies;
mod bricks;
mod coherence;
mod crowd;
mod cuts;
mod damage;
mod export;
mod faults;
mod faulty_disks;
mod figures;
mod geo;
mod grow;
mod heal;
mod hung_disk;
mod lab;
mod levels;
mod locks;
mod memory;
mod midway;
mod mounts;
mod moved;
mod options;
mod racks;
mod recovery;
mod refusals;
mod replace;
mod scale;
mod snapshot_admin;
mod spared;
mod spread;
mod squash;
mod status;
mod streaming;
mod stripes;
#[path = "../support/mod.rs"]
mod support;
mod tenants;
mod traffic;
mod tree;
mod walk;
mod warnings;
mod web;
mod writer;
