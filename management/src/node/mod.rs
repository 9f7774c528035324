//! One server's part in the management of its cluster.
//!
//! Each part imports only those before it: `context`, `security`, [`bricks`], `controllers`, `commands`, [`admin`], [`figures`].
//!
//! # How a server joins
//!
//! - **`peer probe HOST`**: the prober asks HOST who it is (`Ask::Whoami`), adds a learner with a fresh id to the
//!   membership, tells HOST (`Ask::Join`), and promotes it once it has caught up, unless there are enough voters
//!   (`controllers/voters.rs`). HOST must be a lone server that holds
//!   nothing. It writes `join.json`, and starts the process anew (exec) as that member. A lone server does not know its own
//!   address until the first probe shows it. The learner is added without an address, which the members learn once HOST has
//!   started anew.
//! - **etcd's recipe**: after `member add`, a server with `--initial-cluster-state existing` asks the members that
//!   `--initial-cluster` names for the membership (a preface of its own on the peer port). It finds itself by its peer
//!   URLs, writes `join.json`, and goes on as a probed one.
//!
//! A member that was removed while it was down is told by nobody, since nobody lets it in. So without a leader for 3 s it
//! asks the question of etcd's recipe, and believes an answer only from who has applied at least what it has itself. It
//! notes the removal, so that it does not start again.
//!
//! Greetings and that answer also say whether the member is `etcd` or `brickraft server` (`Kind` in `net/transport/src/peers.rs`).
//! The bricks' keeper and controller run in the server that leads, so the two kinds must not mix, and do not let each other
//! in. One that has had no leader since its start ends when it hears that the others have one. So the odd one ends,
//! whichever kind it is, and never one of those that work.
//!
//! # Failure of a server, and who decides
//!
//! - *Process dead* (its port refuses the connection): bricks of the same group see it at once. Any in-sync one proposes
//!   the configuration without it, naming the dead incarnation. No lease is waited for.
//! - *Host gone or cut off*: its node lease runs out, 0.9 s after the last renewal that was *sent*, plus 0.15 s on the
//!   leader's clock. The controller at the Raft leader then takes its bricks out. A new leader counts from the start of its
//!   own term. The primary also takes out a secondary that does not answer for a second.
//! - *Disk hung or failed*: the brick's own server takes it out (`bricks/watchdog.rs`).
//! - *Clients* ask a few servers at once for the volume's view when an answer takes longer than 0.6 s, and every 0.2 s from
//!   then on. They send the operation again, with its number, to whoever is primary now.
//!
//! Management (`protocol.rs`) is JSON over the frames that all our protocols use: one question, one answer. The
//! command line, mounts and servers use it.

pub mod admin;
pub mod bricks;
mod commands;
pub mod compat;
mod context;
mod controllers;
pub mod figures;
pub mod local;
pub mod restore;
mod security;

pub use commands::survey;
pub use config::ServerConfig;
pub use context::{cluster, config, data_dir, join, lookup, platform, tls, url};
pub use controllers::keeper;
pub use security::{access, keys, redact};

/// What [`Admin::accept`](admin::Admin::accept) takes.
pub mod connections {
    pub use super::bricks::connections::Adopt;
}
