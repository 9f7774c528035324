//! The flags of `brickraft dev`.

use brickraft_management::protocol::BRICK_PORT;
use clap::Args;
use std::path::PathBuf;

/// `dev`'s flags.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Data directory [default: brickraft-dev in $XDG_STATE_HOME or ~/.local/state]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Mount the volume here [default: DIR/mnt]
    #[arg(long, conflicts_with = "no_mount")]
    pub mount: Option<PathBuf>,
    /// Do not mount
    #[arg(long)]
    pub no_mount: bool,
    /// Client port of the etcd endpoints on 127.0.0.1, 127.0.0.2 and 127.0.0.3
    #[arg(long, default_value_t = 2379, value_parser = clap::value_parser!(u16).range(1..))]
    pub client_port: u16,
    /// Port for peer traffic
    #[arg(long, default_value_t = 2380, value_parser = clap::value_parser!(u16).range(1..))]
    pub peer_port: u16,
    /// Port for brick, mount and management traffic
    #[arg(long, default_value_t = BRICK_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    pub brick_port: u16,
}
