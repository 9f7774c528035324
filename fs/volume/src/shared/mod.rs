//! What the clients of a mount's groups share. The [`view`] holds most of it.

pub(crate) mod disputes;
pub(crate) mod lock_fence;
pub mod network;
pub(crate) mod polling;
pub mod stats;
pub(crate) mod trouble;
pub(crate) mod view;
