//! The cluster's [`records`], the management [`protocol`] with its answers, and the clients that speak it.
//!
//! `brickraft_management` re-exports these modules. Hidden items exist for that crate only, and may change.
//! The codecs of requests and records are behind non-generic functions, so that they are compiled here, once.

pub use brickraft_client::net::address;

pub mod agent_call;
pub mod client;
#[doc(hidden)]
pub mod geo;
#[doc(hidden)]
pub mod incident;
#[doc(hidden)]
pub mod internal;
pub mod level;
pub mod migration;
#[doc(hidden)]
pub mod pool;
pub mod profile;
pub mod protocol;
pub mod quota;
pub mod records;
pub mod recovery;
pub mod snapshot;
pub mod snapshot_job;
#[doc(hidden)]
pub mod snapshot_policy;
#[doc(hidden)]
pub mod snapshot_report;
pub mod speaker;
pub mod split_brain;
pub mod survey;
#[doc(hidden)]
pub mod writer;
