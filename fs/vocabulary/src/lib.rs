//! What all parts of the file system say to each other.
//!
//! - [`fop`], [`steps`], [`translator`] and [`volume`]: an operation, several in one request, the answer, and who carries it out;
//! - [`group`] and [`wire`]: who holds the copies, and what a mount and a brick write to each other;
//! - [`pointer`]: names that stand for objects of other groups;
//! - [`stripe`]: which parts of a large file are stored in other groups;
//! - [`project`] and [`quota`]: directory trees with a boundary or a limit;
//! - [`snapshot`]: the earlier states of a volume or project;
//! - [`intent`]: what a group records of an operation that spans several buckets;
//! - [`gate`] and [`changes`]: which buckets a group keeps from its clients, and what changes in them while they are copied;
//! - [`leases`] and [`invalidation`]: what a mount and its kernel may cache while others use the volume;
//! - [`caller`], [`killed`] and [`roam`]: what a thread that serves the kernel knows beside the operation;
//! - [`listing`]: a directory page by page, whichever brick answers;
//! - [`walk`]: the position and progress of a pass over all objects;
//! - [`errseq`]: which descriptor gets the error of a change that was already acknowledged;
//! - [`journal`]: the state that the next process of a mount resumes from;
//! - [`level`]: which releases may use a volume;
//! - [`checksum`]: the checksums of blocks and of payloads;
//! - [`key`]: who speaks for a mount;
//! - [`locks`]: who has locked what;
//! - [`acl`] and [`lru`]: small things that several parts need.

pub mod acl;
pub mod caller;
pub mod changes;
pub mod checksum;
mod compat;
pub mod copy;
pub mod errseq;
pub mod fop;
pub mod gate;
pub mod group;
pub mod inspection;
pub mod intent;
#[doc(hidden)]
pub mod internal;
pub mod invalidation;
pub mod journal;
pub mod key;
pub mod killed;
pub mod leases;
pub mod level;
pub mod listing;
pub mod locks;
pub mod lru;
pub mod pipeline;
pub mod pointer;
pub mod project;
pub mod quota;
pub mod roam;
#[doc(hidden)]
pub mod session;
pub mod shared_map;
pub mod snapshot;
pub mod steps;
pub mod stripe;
pub mod translator;
pub mod user_groups;
pub mod volume;
pub mod walk;
pub mod wire;
