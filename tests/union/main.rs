//! Union mounts as applications and containers see them, beside the kernel's overlayfs where it has an opinion.

mod ahead;
mod container;
mod fsx;
mod guarded;
mod killed;
mod lazy;
mod lifecycle;
mod links;
mod live;
mod metrics;
mod notify;
mod objects;
mod passthrough;
mod posix;
mod refused;
mod replicated;
mod rootless;
mod stack;
mod tenant;
mod unnamed;
mod volatile;

#[path = "../volume/lab.rs"]
#[allow(dead_code, reason = "not all of it is used here")]
mod lab;
#[path = "../support/mod.rs"]
mod support;
