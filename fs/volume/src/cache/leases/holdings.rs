//! The leases that a mount holds in one group.
//!
//! Times are those of the metadata cache, and count events. Replies and recalls arrive on different connections, in any order. So a
//! grant is dropped if the object was recalled since its request was sent. A mount may forget any lease: the primary then recalls it in vain.

use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::LeaseMutation;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::leases::{MARGIN, Parts, Rights};
use std::time::Instant;

/// The scope of a mount's leases, and how long they last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseScope {
    /// It holds the whole group.
    Group(Alone),
    /// It holds single objects.
    Objects(Alone),
}

impl LeaseScope {
    pub(crate) const fn time(self) -> Alone {
        match self {
            Self::Group(time) | Self::Objects(time) => time,
        }
    }

    /// Whether it expires too soon to be used. The lease on the group is not recalled, so deferred changes must arrive before it ends.
    pub(crate) fn is_expiring(self, now: Instant) -> bool {
        let margin = if self.exclusive().is_some() { 3 * MARGIN } else { MARGIN / 2 };
        now + margin >= self.time().until
    }

    /// The lease on the whole group.
    pub(crate) const fn exclusive(self) -> Option<Alone> {
        match self {
            Self::Group(time) => Some(time),
            Self::Objects(_) => None,
        }
    }
}

#[derive(Debug, Default)]
struct Held {
    rights: Rights,
    /// When the rights to read last grew. Replies to earlier requests may predate them.
    granted: u64,
    /// The exception: the request that brought them, by the time when it was sent.
    granted_to: u64,
    /// Since when it has had the right to read the links, and all content.
    links_since: u64,
    content_since: u64,
    recalled: u64,
}

#[derive(Debug, Default)]
struct InBucket {
    recalled: u64,
    objects: HashMap<Gfid, Held>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    /// When the present scope began, and whether it is the lease on the whole group.
    scope: Option<(Instant, bool)>,
    buckets: HashMap<Bucket, InBucket>,
    objects: usize,
    cleared: u64,
}

impl Holdings {
    /// True if the scope differs from the last one, whose leases are then gone.
    pub(crate) fn set_scope(&mut self, scope: LeaseScope) -> bool {
        let next = (scope.time().since, scope.exclusive().is_some());
        self.scope.replace(next) != Some(next)
    }

    /// Forgets all leases on objects, including those that are on their way.
    pub(crate) fn clear(&mut self, now: u64) {
        *self = Self { scope: self.scope, cleared: now, ..Self::default() };
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.scope.is_none_or(|(_, is_exclusive)| is_exclusive)
    }

    pub(crate) const fn len(&self) -> usize {
        self.objects
    }

    /// Nothing that was learned of an object before this time counts. `None`: it cannot be leased.
    pub(crate) fn since(&self, gfid: Gfid) -> Option<u64> {
        let recalled = self.buckets.get(&gfid.bucket()).map_or(0, |bucket| bucket.recalled);
        (self.is_exclusive() || !gfid.is_per_group()).then_some(recalled.max(self.cleared))
    }

    fn test(&self, gfid: Gfid, test: impl FnOnce(&Held) -> bool) -> bool {
        self.is_exclusive() || self.buckets.get(&gfid.bucket()).and_then(|bucket| bucket.objects.get(&gfid)).is_some_and(test)
    }

    pub(crate) fn has(&self, gfid: Gfid, rights: &Rights) -> bool {
        self.test(gfid, |held| held.rights.contains(rights))
    }

    pub(crate) fn reads(&self, gfid: Gfid, parts: &Parts) -> bool {
        self.test(gfid, |held| held.rights.read.contains(parts))
    }

    /// Whether no other mount has changed these parts since the request ran that was sent at `asked`.
    pub(crate) fn covers(&self, gfid: Gfid, parts: &Parts, asked: u64) -> bool {
        let is_covered = |held: &Held| held.rights.read.contains(parts) && (held.granted <= asked || held.granted_to == asked);
        self.cleared <= asked && self.test(gfid, is_covered)
    }

    /// Whether a name that led from `dir` to `target` at this `time` still does. Either lease is enough.
    pub(crate) fn keeps_name(&self, dir: Gfid, target: Gfid, time: u64) -> bool {
        self.test(dir, |held| held.rights.read.contains(&Parts::CONTENT) && held.content_since <= time)
            || self.test(target, |held| held.rights.read.contains(&Parts::LINKS) && held.links_since <= time)
    }

    fn entry(&mut self, gfid: Gfid) -> &mut Held {
        self.buckets.entry(gfid.bucket()).or_default().objects.entry(gfid).or_insert_with(|| {
            self.objects += 1;
            Held::default()
        })
    }

    /// Adds rights that came with the reply to the request that was sent at `asked`.
    pub(crate) fn grant(&mut self, gfid: Gfid, rights: &Rights, asked: u64, now: u64) {
        if self.is_exclusive() || self.since(gfid).is_none_or(|since| since > asked) {
            return;
        }
        let held = self.entry(gfid);
        if held.recalled > asked && !LeaseMutation::AcceptRecalledGrant.is_on() {
            return;
        }
        let before = &held.rights.read;
        for (parts, since) in [(Parts::LINKS, &mut held.links_since), (Parts::CONTENT, &mut held.content_since)] {
            *since = if before.contains(&parts) { *since } else { now };
        }
        if !before.contains(&rights.read) || held.granted > asked {
            held.granted_to = if held.granted <= asked || rights.read.contains(before) { asked } else { now };
            held.granted = if before.contains(&rights.read) { held.granted } else { now };
        }
        held.rights.add(rights);
    }

    pub(crate) fn recall(&mut self, gfid: Gfid, rights: &Rights, now: u64) {
        let held = self.entry(gfid);
        (held.rights, held.recalled) = (held.rights.without(rights), now);
    }

    pub(crate) fn recall_bucket(&mut self, bucket: Bucket, now: u64) {
        let before = self.buckets.insert(bucket, InBucket { recalled: now, ..InBucket::default() });
        self.objects -= before.map_or(0, |before| before.objects.len());
    }
}
