//! Members find damage, and refill themselves from each other.
//!
//! | file | what |
//! |---|---|
//! | `checks.rs` | when a running member scrubs its store and compares it with the others', and what follows from a difference |
//! | `refill.rs` | a damaged member fetches a new store before it opens |
//! | `protocol.rs` | the requests of both, each on a connection of its own; `serve.rs` answers them |
//!
//! Raft takes no part in this. A member that has found damage stops ([`crate::kv::Store::damage`]), and is down to the others until it has
//! been refilled.

mod checks;
mod protocol;
mod refill;
mod serve;

pub use checks::{Checks, Schedule};
pub use protocol::{Peers, Replies};
pub use refill::{LogState, Refilled, refill};
