//! The work that servers do on a volume, each with a client of its own.

pub mod apply;
#[doc(hidden)]
pub mod compare;
pub mod maintenance;
pub mod rebalance;
