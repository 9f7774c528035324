//! Who a caller is and what it may do: certificates, credentials, and the rights of mounts.

pub mod access;
pub mod authority;
mod authorize;
mod clients;
mod directories;
pub mod keys;
mod names;
pub mod redact;
mod store_access;

pub(super) use access::{Caller, Proof, is_secure, who_may_mount};
pub(super) use authority::AUTHORITIES_MAX;
pub(super) use authorize::authorize;
pub(super) use clients::Clients;
pub(super) use keys::Keys;
pub(super) use redact::disclose;
pub(super) use store_access::OpenPortWarning;
