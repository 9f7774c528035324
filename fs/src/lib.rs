//! The distributed file system and the unions. Each part is a crate of its own, which keeps apart what must not know each
//! other; here they have one name.
//!
//! | part | answers | must not know |
//! |---|---|---|
//! | `vocabulary` ([`fop`], [`group`], [`wire`]) | what can be said? | anything else |
//! | `copy` | how does an object get from one place to another? | disks, sockets, threads |
//! | `brick` ([`store`], [`replica`], [`heal`]) | what is on this disk, and do the copies agree? | sockets, FUSE |
//! | [`server`] | who may do what to this brick now? | sockets, the cluster's records |
//! | [`volume`] | where does it go, and what may I keep? | disks, FUSE; sockets but through one trait |
//! | [`union`] | which branch shows through? | sockets, FUSE |
//! | [`fuse`] | what does the kernel want? | where things are |

pub use brickraft_brick::{heal, replica, store};
pub use brickraft_fuse as fuse;
pub use brickraft_server as server;
pub use brickraft_union as union;
pub use brickraft_vocabulary::{acl, caller, fop, gate, group, journal, key, killed, leases, level, project, steps, walk, wire};
pub use brickraft_volume as volume;
