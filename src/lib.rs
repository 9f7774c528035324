//! The wiring of the `brickraft` binary: it joins the command line, management and the stores to a running server.

pub mod cli;
pub mod dev;
pub mod node;
mod serve;

/// Moved to [`brickraft_management::client`].
#[deprecated(note = "use `brickraft_management::client`")]
pub mod client {
    pub use brickraft_management::client::*;
}

/// Moved to [`brickraft_management::protocol`].
#[deprecated(note = "use `brickraft_management::protocol`")]
pub mod management {
    pub use brickraft_management::protocol::*;
}

/// Moved to [`brickraft_management::profile`].
#[deprecated(note = "use `brickraft_management::profile`")]
pub mod profile {
    pub use brickraft_management::profile::*;
}

/// Moved to [`brickraft_management::records`].
#[deprecated(note = "use `brickraft_management::records`")]
pub mod records {
    pub use brickraft_management::records::*;
}

/// Moved to [`brickraft_management::recovery`].
#[deprecated(note = "use `brickraft_management::recovery`")]
pub mod recovery {
    pub use brickraft_management::recovery::*;
}

/// Moved to [`brickraft_cli::signals`].
#[deprecated(note = "use `brickraft_cli::signals`")]
pub mod signals {
    pub use brickraft_cli::signals::*;
}

/// Moved to [`brickraft_management::speaker`].
#[deprecated(note = "use `brickraft_management::speaker`")]
pub mod speaker {
    pub use brickraft_management::speaker::*;
}

/// Moved to [`brickraft_management::survey`].
#[deprecated(note = "use `brickraft_management::survey`")]
pub mod survey {
    pub use brickraft_management::survey::*;
}
