//! The ownership that the kernel has for each node of a union.
//!
//! The kernel knows a caller's credentials, whereas the union finds them only for processes in its own PID namespace. So the union
//! repeats a [permission check](crate::permissions) only if the kernel may have used another ownership than the current one.

use crate::permissions::Ownership;
use brickraft_vocabulary::fop::Attr;
use fuser::INodeNo;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

/// `None`: the kernel was told different values, and may have discarded a reply or be using an older one.
type ByNode = HashMap<u64, Option<Ownership>>;

#[derive(Debug, Default)]
pub(super) struct Owners(Mutex<ByNode>);

impl Owners {
    fn nodes(&self) -> MutexGuard<'_, ByNode> {
        self.0.lock().expect("no panic holds it")
    }

    /// Notes the attributes in a reply. The kernel makes up the first ones of the root.
    pub(super) fn note(&self, node: u64, attr: &Attr) {
        let owner = Ownership::of(attr);
        self.nodes().entry(node).or_insert((node != INodeNo::ROOT.0).then_some(owner)).take_if(|known| *known != owner);
    }

    /// Notes the reply to a SETATTR. The kernel always applies that, under the lock that it also holds for its permission checks.
    pub(super) fn reset(&self, node: u64, attr: &Attr) {
        self.nodes().insert(node, Some(Ownership::of(attr)));
    }

    /// Whether the kernel has certainly checked permissions against this ownership.
    pub(super) fn is_current(&self, node: u64, attr: &Attr) -> bool {
        self.nodes().get(&node) == Some(&Some(Ownership::of(attr)))
    }

    pub(super) fn forget(&self, node: u64) {
        self.nodes().remove(&node);
    }
}
