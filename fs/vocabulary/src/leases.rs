//! Leases: what a mount may cache and defer while others use the volume too.
//!
//! A lease has a scope, [`Rights`] and an expiry. Scopes nest: the group, a bucket, an object, a range of its bytes. Leases come with the
//! replies that show or change their objects, and last as long as their [session](crate::session). Below format level 5, one renewal
//! extends all leases of a session by [`LEASE`].
//!
//! Before a request runs, the primary recalls the rights that conflict with its [`Footprint`]. The holder delivers its deferred changes to
//! that object, and keeps everything else. A holder that does not answer loses its leases when they expire. A directory that mounts use in
//! turns is not leased to them (`contention`), and a series of removals recalls its readers' leases together (`removals`).
//!
//! The [`LeaseTable`] is bounded. It records a reader of many objects as a reader of their bucket, and splits an object off again when
//! another mount changes it. The group's only mount holds all of it and needs no entries (`fs/server/src/roster`).

mod compat;
mod contention;
mod footprint;
mod holders;
mod in_flight;
mod messages;
mod policy;
mod records;
mod registry;
mod removals;
mod rights;
mod table;
#[cfg(test)]
mod tests;

pub use compat::{Leases, Touched, objects};
pub use footprint::{Footprint, Resolver};
pub use holders::Liveness;
pub use in_flight::Ticket;
pub use messages::{LeaseReply, LeaseRequest, Recall, SPLIT_LEASES, WANTED_MAX};
#[doc(hidden)]
pub use records::Records;
pub use rights::{Parts, Rights, Scope};
pub use table::{LeaseTable, Recalls, Wait};

use crate::wire::LEASE;
use std::time::Duration;

/// The allowance for delays in a mount and its kernel. The server's lease outlasts the client's by this much.
pub const MARGIN: Duration = LEASE.checked_div(4).expect("not zero");
/// How long a change may take: the group stands still for some seconds when it loses a brick.
pub const DELIVERY: Duration = LEASE.saturating_mul(25);
/// Byte ranges of one lease.
const RANGES_MAX: usize = 32;
