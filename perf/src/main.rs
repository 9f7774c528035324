//! Load generators, and runs side by side with the peers. `perf/README.md` says what is measured and how.

mod circumstances;
mod command;
mod disk;
mod files;
mod fleet;
mod fs;
mod grow;
mod heal;
mod kv;
mod path;
mod placement;
mod proc;
mod publish;
mod rack;
mod reserve;
mod samples;
mod scale;
mod servers;
mod sessions;
mod snapshots;
mod union;

use clap::{Parser, Subcommand};
use samples::Samples;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "brickraft-perf", about = "Runs brickraft and a peer in turn, on the same work, and prints one table")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Regenerates the published results; run it through perf/publish
    Publish(publish::Options),
    /// The coordination store beside etcd: three members of each, on this machine
    Kv(kv::Options),
    /// Union mounts beside the kernel's overlayfs and the FUSE unions
    Union(union::Options),
    /// Volumes beside GlusterFS, MooseFS and a plain ext4 directory
    Fs(fs::Options),
    /// A part of `fs`
    #[command(hide = true)]
    FsTurn(fs::Inside),
    /// Volumes beside GlusterFS, MooseFS and CephFS on several hosts: applications, limited links and spinning disks
    Rack(rack::Options),
    /// A part of `rack`
    #[command(hide = true)]
    RackTurn(rack::Turn),
    /// A brick's steps by splice, zero-copy sends, registered buffers, linked and batched operations, and plainly
    Path(path::Options),
    /// Where data goes in a volume of up to 10,000 bricks: a simulation
    Placement(placement::Options),
    /// A writer's speed, and the server's memory, while a brick is healed
    Heal(heal::Options),
    /// A volume that gets another replica group while it is used
    Grow(grow::Options),
    /// How the cost of a start, failover, rejoin, check, scrub and rebalance grows with the number of files
    Scale(scale::Options),
    /// What snapshots and geo-replication cost
    Snapshots(snapshots::Options),
    /// Thousands of idle mounts on one server: its memory and CPU, and how another mount fares beside them
    Sessions(sessions::Options),
    /// Thousands of busy clients of the library: throughput, latency, fairness, the servers' CPU and memory, and a failover
    Clients(fleet::clients::Options),
    /// A part of `clients`
    #[command(hide = true)]
    ClientsWorker(fleet::worker::Options),
    /// The servers' CPU and memory under many real mounts that each stat a cached file now and then
    Idle(fleet::idle::Options),
}

impl Command {
    /// Runs the command. Those that compare systems add their results to `samples`.
    fn run(self, samples: &mut Samples) -> anyhow::Result<()> {
        match self {
            Self::Publish(options) => publish::run(&options),
            Self::Kv(options) => kv::run(&options, samples),
            Self::Union(options) => union::run(&options, samples),
            Self::Fs(options) => fs::run(&options, samples),
            Self::FsTurn(inside) => fs::inside(&inside),
            Self::Rack(options) => rack::run(&options, samples, |_| Ok(())),
            Self::RackTurn(turn) => rack::turn(&turn),
            Self::Path(options) => path::run(&options),
            Self::Placement(options) => placement::run(&options),
            Self::Heal(options) => heal::run(&options),
            Self::Grow(options) => grow::run(&options),
            Self::Scale(options) => scale::run(&options),
            Self::Snapshots(options) => snapshots::run(&options),
            Self::Sessions(options) => sessions::run(&options),
            Self::Clients(options) => fleet::clients::run(&options),
            Self::ClientsWorker(options) => fleet::worker::run(&options),
            Self::Idle(options) => fleet::idle::run(&options),
        }
    }
}

fn main() -> ExitCode {
    match Cli::parse().command.run(&mut Samples::default()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("brickraft-perf: {e:#}");
            ExitCode::from(1)
        }
    }
}
