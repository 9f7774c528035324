//! Small tools that know nothing of volumes.

pub(crate) mod counts;
pub(crate) mod parallel;
pub(crate) mod shards;
#[cfg(test)]
pub(crate) mod soak;
pub(crate) mod timeouts;
