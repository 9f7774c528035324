//! The TCP congestion control of the bricks' connections. One setting holds for the whole process.

use rustix::net::sockopt::set_tcp_congestion;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::io;
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};

/// BBR, the default of many hosts, leaves a rack's links idle. It takes acknowledgements that queue behind the mounts' data for
/// congestion, and one connection of a mount's read-ahead stays slow.
pub const DEFAULT: &str = "cubic";
/// Keeps the host's `net.ipv4.tcp_congestion_control`.
const SYSTEM: &str = "system";

static SELECTED: Mutex<Option<String>> = Mutex::new(None);

/// Selects one of the kernel's algorithms, or `system`, for later calls of [`apply`].
///
/// # Errors
/// The kernel lacks the algorithm, or denies it to this user. [`DEFAULT`] falls back to the host's algorithm instead.
pub fn select(name: &str) -> io::Result<()> {
    if ![DEFAULT, SYSTEM].contains(&name) {
        set_tcp_congestion(socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?, name)?;
    }
    *SELECTED.lock().unwrap_or_else(PoisonError::into_inner) = Some(name.to_owned());
    Ok(())
}

/// Sets the selected algorithm on a connection, or on a listener for all that it accepts.
pub fn apply(socket: impl AsFd) {
    let selected = SELECTED.lock().unwrap_or_else(PoisonError::into_inner);
    let name = selected.as_deref().unwrap_or(DEFAULT);
    if name != SYSTEM
        && let Err(e) = set_tcp_congestion(socket, name)
    {
        tracing::debug!(%e, name, "cannot set the TCP congestion control; using the host's default");
    }
}
