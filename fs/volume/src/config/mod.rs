//! What is recorded of a volume, and what its options mean.

pub mod buckets;
pub mod check_record;
pub(crate) mod client_options;
pub(crate) mod known;
pub mod options;
pub(crate) mod rebalance;
pub mod record;
