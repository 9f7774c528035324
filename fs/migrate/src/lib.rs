//! Converts bricks in place: from a plain tree or GlusterFS's format into ours, and from ours into GlusterFS's.
//!
//! A coordinator ([`Migration`]) drives an [`Agent`] on each brick's server through three phases:
//!
//! 1. **Survey.** It walks the namespace of all bricks together (`walk`, `names`), and picks the right copies (`replicas`, `damage`).
//!    It converts `quotas`, and names what would make a later phase fail (`findings`). Nothing changes.
//! 2. **Stage.** It walks again, and builds the new bricks in a work directory of each (`layout`, `queue`). A right copy is hard-linked,
//!    and any other is copied. The old tree keeps its names and data, so discarding the work directories rolls back.
//! 3. **Switch.** Each agent exchanges the two trees, and removes the old names of the files that were linked. This only rolls forward,
//!    and can be repeated from any point.
//!
//! The commit point lies between 2 and 3, when all staged trees are durable. The caller records it. A plain tree is not rebuilt: only
//! its index is staged.

mod agent;
mod damage;
mod findings;
mod format;
mod layout;
mod migration;
mod names;
mod parallel;
mod parent_links;
mod protocol;
mod queue;
mod quotas;
mod replicas;
mod shards;
#[cfg(test)]
mod tests;
mod walk;

pub use agent::{Agent, Poll, Reach};
pub use format::{Format, GlusterOptions};
pub use migration::{Brick, GlusterState, Migration, Plan, Report, Role, Transport};
pub use protocol::{Attributes, Inspection, Job};
pub use quotas::Quota;
