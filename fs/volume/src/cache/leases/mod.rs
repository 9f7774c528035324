//! The leases that a mount holds in one group, and those that it asks for in advance.

pub(crate) mod ahead;
pub(crate) mod holdings;
pub(crate) mod spare;
pub(crate) mod strides;
