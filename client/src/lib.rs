//! Files and directories of a brickraft volume, in the manner of [`std::fs`], without root or FUSE.
//!
//! [`Client`] blocks, and [`aio::Client`] works with any executor. Both run the same volume client as a mount does, so they share its
//! caching, failover and guarantees. docs/library.md is the manual.
//!
//! ```no_run
//! use std::io::Write;
//!
//! let client = brickraft_client::Client::connect("server1,server2:volume")?;
//! client.create_dir_all("reports/2026")?;
//! let mut file = client.create("reports/2026/draft")?;
//! file.write_all(b"hello")?;
//! file.sync_all()?;
//! client.rename("reports/2026/draft", "reports/2026/final")?;
//! client.close()?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Paths
//!
//! Every path starts at the client's root, with or without a leading slash. As after chroot(2), neither `..` nor a symbolic link leads
//! out of it.
//!
//! # Permissions
//!
//! Servers trust the user that a client names. So the library makes the checks that the kernel makes for a mount, for the user and groups
//! that the process had when it connected. See [`Builder::user`].
//!
//! # Errors
//!
//! An [`io::Error`](std::io::Error) has the kind that a mount would give, and names the operation and the path. [`errno`] returns its
//! number. Changes may be deferred, so a failure can also show later, in [`File::sync_all`], [`Client::sync`] or [`Client::close`].

pub mod aio;
mod attributes;
mod builder;
mod client;
mod dir;
mod error;
mod file;
mod identity;
mod metadata;
mod names;
#[doc(hidden)]
pub mod net;
mod permissions;
mod session;
mod walk;

pub use brickraft_vocabulary::fop::{FileKind, StatFs};
pub use builder::Builder;
pub use client::Client;
pub use dir::{DirEntry, ReadDir};
pub use error::errno;
pub use file::{File, LockKind, OpenOptions};
pub use metadata::Metadata;
pub use net::speaker::Credential;
