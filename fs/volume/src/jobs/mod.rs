//! The work that servers do on a volume, each with a client of its own.

pub mod apply;
pub(crate) mod check;
#[doc(hidden)]
pub mod compare;
mod locate;
pub mod maintenance;
pub mod rebalance;
pub(crate) mod relabel;
