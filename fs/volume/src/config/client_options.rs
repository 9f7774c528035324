//! What a mount's options and its volume's allow its client.

use std::time::Duration;

/// How a client behaves.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// An operation that no server could carry out for so long fails with `ENOTCONN`.
    pub op_timeout: Duration,
    /// How long opening a connection may take.
    pub connect_timeout: Duration,
    /// A call that waits for longer asks whether its brick is still the primary.
    pub patience: Duration,
    /// Idle connections that are kept.
    pub idle_max: usize,
    /// Changes may be deferred, where the volume's options allow that too.
    pub write_behind: bool,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            op_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_millis(700),
            patience: Duration::from_millis(600),
            idle_max: 32,
            write_behind: true,
        }
    }
}

/// What the volume's options allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Behind {
    /// Changes may be deferred.
    pub(crate) writes: bool,
    /// close(2) need not wait for deferred changes.
    pub(crate) flushes: bool,
    /// Small files are fetched before they are read.
    pub(crate) fetches: bool,
    /// A copy on this host is read from.
    pub(crate) nearby: bool,
    /// Bricks on other hosts are read directly, and so is the primary.
    pub(crate) direct: bool,
}
