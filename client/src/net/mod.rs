//! Reaches servers over TCP and TLS. Mounts, commands and servers share this code through `brickraft_management`'s re-exports.

pub mod address;
mod open;
pub mod request;
pub mod speaker;
mod tcp;

#[doc(hidden)]
pub use open::ask_all;
pub use open::open;
pub use tcp::network;
