//! How requests that are newer than the released enums are encoded in them. Bricks of 0.3.0 and 0.4.0 expect these encodings.
//!
//! No other module knows them. A new request gets a tag of its own instead, like a [`SealCall`](crate::store::seals::SealCall).

mod heal_calls;
mod peer_messages;
mod sim_store;
