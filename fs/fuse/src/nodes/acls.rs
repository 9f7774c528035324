//! Which of the ACLs in the kernel's cache may be stale.
//!
//! The kernel trusts an ACL for as long as the attributes. But stat(2), and a lookup under a new name, renew only the attributes.

use super::Nodes;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::fop::{Attr, TimeSpec};
use fuser::INodeNo;
use std::time::Instant;

/// When the kernel read an object's ACL. The default is stale.
#[derive(Debug, Default)]
pub(super) struct CachedAcl {
    ctime: Option<TimeSpec>,
    /// The start of the exclusive lease. While that lasts, all changes go through this kernel.
    exclusive_since: Option<Instant>,
}

impl Nodes {
    /// The kernel is about to read and cache an ACL. `lease` is the exclusive lease.
    pub(crate) fn reads_acl(&self, ino: INodeNo, lease: Option<Alone>) {
        if let Some(node) = self.live.of(ino.0).get_mut(&ino.0) {
            node.acl.get_or_insert(CachedAcl { ctime: node.ctime, exclusive_since: lease.map(|lease| lease.since) });
        }
    }

    /// Whether another client may have changed an ACL since then. `lease` is the exclusive lease that covers `attr`.
    pub(crate) fn has_stale_acl(&self, attr: &Attr, lease: Option<Alone>) -> bool {
        let Some(ino) = self.id_of(attr.gfid) else { return false };
        let live = self.live.of(ino.0);
        let cached = live.get(&ino.0).and_then(|node| node.acl.as_ref());
        cached.is_some_and(|acl| acl.ctime != Some(attr.ctime) && lease.is_none_or(|lease| acl.exclusive_since != Some(lease.since)))
    }

    /// The caller invalidates the kernel's ACLs next.
    pub(crate) fn forget_acl(&self, ino: INodeNo) {
        self.live.of(ino.0).entry(ino.0).and_modify(|node| node.acl = None);
    }
}
