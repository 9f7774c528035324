//! Builds the kernel's entries and attributes, and decides how long it may cache them.

use super::MountOptions;
use super::filesystem::{Asker, Entry, Stat};
use super::kernel_cache::{KernelCache, Ticket, Ttl};
use super::nodes::{Nodes, generation, inode_number};
use super::permissions::SET_GID;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, FileKind, Gfid};
use fuser::INodeNo;
use std::sync::Arc;
use std::time::Duration;

const SET_UID: u32 = 0o4000;

/// The caller that got an answer, and the ticket from before it asked.
pub(super) type Answer<'a> = (&'a Caller, Ticket);

/// Records in the table of nodes and in the kernel's cache what each reply tells the kernel.
pub(super) struct Replies {
    nodes: Arc<Nodes>,
    cache: Arc<KernelCache>,
    attribute_timeout: Duration,
    entry_timeout: Duration,
    ino32: bool,
}

impl Replies {
    pub(super) fn new(nodes: Arc<Nodes>, cache: Arc<KernelCache>, options: &MountOptions) -> Self {
        let MountOptions { attribute_timeout, entry_timeout, ino32, .. } = *options;
        Self { nodes, cache, attribute_timeout, entry_timeout, ino32 }
    }

    /// To be taken before the volume is asked for anything that the kernel may cache.
    pub(super) fn ticket(&self) -> Ticket {
        self.cache.timeouts.ticket()
    }

    /// How long the kernel may use the attributes that it is told now. Those of a program that runs with its owner's rights
    /// it asks for each time: a write takes the right away, at the servers.
    fn attr_ttl(&self, caller: &Caller, attr: &Attr, is_entry: bool) -> Duration {
        let has_stale_pages = attr.kind == FileKind::File && !self.cache.content.announce(attr, is_entry);
        let set_id = attr.kind == FileKind::File && attr.mode & (SET_UID | SET_GID) != 0;
        let lease = caller.exclusive_lease();
        // A recall could void a reply that the kernel needs: see `kernel_cache`.
        // Expired attributes make the kernel drop its ACLs before it checks permissions.
        if set_id || has_stale_pages || (lease.is_none() && self.nodes.is_changed(attr)) || self.nodes.has_stale_acl(attr, lease) {
            Duration::ZERO
        } else {
            caller.cache_timeout(self.attribute_timeout)
        }
    }

    /// Whether only a stale ACL keeps the kernel from caching `attr`. The notification that drops it also voids the reply, so it has to
    /// wait for a reply whose attributes the kernel already has.
    pub(super) fn should_drop_acl(&self, caller: &Caller, attr: &Attr) -> bool {
        self.nodes.has_stale_acl(attr, caller.exclusive_lease())
            && !self.nodes.is_changed(attr)
            && !caller.cache_timeout(self.attribute_timeout).is_zero()
    }

    pub(super) fn stat(&self, attr: Attr, ttl: Duration) -> Stat {
        Stat { number: self.number(attr.gfid), attr, ttl }
    }

    /// The attributes, and for how long the kernel may keep them.
    pub(super) fn told(&self, (caller, ticket): Answer<'_>, attr: Attr) -> Stat {
        let wanted = Ttl { name: Duration::ZERO, attributes: self.attr_ttl(caller, &attr, false) };
        self.nodes.seen(&attr);
        let ttl = self.cache.timeouts.grant(ticket, attr.gfid, None, wanted, caller.exclusive_lease().is_some());
        self.stat(attr, ttl.attributes)
    }

    /// The same for the reply to a SETATTR. The kernel takes a new mtime from that without dropping the file's pages, and would then never
    /// notice another mount's earlier write. So it gets an mtime that is off by a nanosecond and already expired: the next read or stat
    /// fetches the right one, and drops the pages.
    pub(super) fn told_after_setattr(&self, (caller, ticket): Answer<'_>, ino: INodeNo, mut attr: Attr) -> Stat {
        self.nodes.reset_owner(ino, &attr);
        self.cache.content.setattr(ino, &attr);
        if attr.kind == FileKind::File && attr.size > 0 && !self.nodes.has_mtime(ino, attr.mtime) {
            attr.mtime.nsec ^= 1;
            caller.answered_under(None);
        }
        forgo_recallable(caller);
        self.told((caller, ticket), attr)
    }

    /// Without a `parent` the name is cached only under the exclusive lease. That suits new files, which other mounts often take away.
    pub(super) fn entry(&self, (caller, ticket): Answer<'_>, parent: Option<Gfid>, attr: Attr) -> Entry {
        let wanted = Ttl { name: caller.name_timeout(self.entry_timeout), attributes: self.attr_ttl(caller, &attr, true) };
        let (ino, place) = (self.nodes.looked_up(&attr), parent.map(|parent| (parent, attr.kind == FileKind::Dir)));
        let ttl = self.cache.timeouts.grant(ticket, attr.gfid, place, wanted, caller.exclusive_lease().is_some());
        Entry { ino, generation: generation(attr.gfid), name_ttl: ttl.name, stat: self.stat(attr, ttl.attributes) }
    }

    /// The same for an object that has this name.
    pub(super) fn entry_at(&self, answer: Answer<'_>, parent: Gfid, name: &[u8], attr: Attr) -> Entry {
        let entry = self.entry(answer, Some(parent), attr);
        self.nodes.found_at(entry.ino, parent, name);
        entry
    }

    /// A directory that the kernel asks for may be, or become, a working directory.
    pub(super) fn note_use(&self, asker: Asker, ino: INodeNo, attr: &Attr) {
        if attr.kind == FileKind::Dir {
            self.cache.dirs.used(ino, asker.acts_as());
        }
    }

    /// An object's `st_ino`.
    pub(super) fn number(&self, gfid: Gfid) -> u64 {
        inode_number(gfid, self.ino32)
    }

    /// Validates the pages of a file that was just opened with `attr`. Returns whether the kernel may keep them.
    pub(super) fn confirm_pages(&self, (caller, ticket): Answer<'_>, ino: INodeNo, attr: &Attr) -> bool {
        let is_leased = || !caller.cache_timeout(Duration::MAX).is_zero() && !self.cache.timeouts.is_overtaken(ticket, attr.gfid, None);
        self.cache.content.open(ino, attr, is_leased)
    }
}

/// The kernel applies the replies to SETATTR and LINK even after an invalidation, so it may cache them only under the exclusive lease.
pub(super) fn forgo_recallable(caller: &Caller) {
    caller.answered_under(caller.exclusive_lease());
}
