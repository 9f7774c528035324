//! The client of a volume.

#[doc(hidden)]
pub mod net;
