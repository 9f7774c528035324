//! Object leases: read leases on single files and directories of a bucket that is too contended to be leased as a whole.
//!
//! On a file, the lease covers the attributes and the content. On a directory it covers only the mode, the owner and the name in its
//! parent, so others can create entries in it.
//!
//! A session's objects in one bucket form one lease, which is recalled, expires and ends like a lease on the whole bucket. Only the test
//! for conflicts differs: creating or writing another object leaves it alone. A removal or a rename does not name the object that it
//! changes, and so recalls all object leases of the bucket.

use super::{ALL_MAX, Extent, Lease, Leases};
use crate::fop::{Attr, Bucket, FileKind, Fop, Gfid};
use crate::stripe::StripeOp;
use brickraft_driver::collections::HashSet;
use brickraft_driver::mutation::Mutation;
use std::time::Instant;

/// Objects of one lease. A full lease is recalled, which makes room for the objects that are in use now.
const OBJECTS_MAX: usize = 1024;

/// The only object whose lease conflicts with a change. `None`: any object lease in its buckets may.
#[must_use]
pub fn sole_change(change: &Fop) -> Option<Gfid> {
    match change {
        Fop::Create { parent, gfid, .. }
        | Fop::MkNod { parent, gfid, .. }
        | Fop::MkDir { parent, gfid, .. }
        | Fop::Symlink { parent, gfid, .. } => (!parent.is_per_group()).then_some(*gfid),
        Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetAttr { gfid, .. }
        | Fop::Stripe { gfid, op: StripeOp::Commit { .. } } => Some(*gfid),
        _ => None,
    }
}

/// Whether an object can be leased, and all that its lease covers is the same in both sets of attributes.
#[must_use]
pub fn is_unchanged(before: &Attr, now: &Attr) -> bool {
    let permissions = |attr: &Attr| (attr.gfid, attr.mode, attr.uid, attr.gid);
    match now.kind {
        // A file without a name ends with its last close, which recalls nothing.
        FileKind::File => now.nlink > 0 && before == now,
        FileKind::Dir => !now.gfid.is_per_group() && permissions(before) == permissions(now),
        _ => false,
    }
}

impl Lease {
    /// Whether a change of `only` this object, or of any, concerns the lease.
    pub(super) fn covers(&self, only: Option<Gfid>) -> bool {
        self.objects.as_ref().zip(only).is_none_or(|(objects, gfid)| objects.contains(&gfid) && !Mutation::KeepObjectLease.is_on())
    }
}

impl Leases {
    /// Whether the bucket's objects can be leased: leases on the whole of it are backing off, and those on objects are not.
    #[must_use]
    pub fn offers_objects(&self, now: Instant, bucket: Bucket) -> bool {
        self.backs_off(now, bucket, Extent::Whole) && !self.backs_off(now, bucket, Extent::Objects)
    }

    /// Grants an object lease, unless it conflicts with a change in flight or with another lease.
    pub fn ask_object(&mut self, now: Instant, session: u64, gfid: Gfid) -> bool {
        let bucket = gfid.bucket();
        if !self.offers_objects(now, bucket) || self.may_be_changing(session, gfid) || !self.can_grant(now, session, bucket, false) {
            return false;
        }
        let is_new = !self.holder(session).buckets.contains(&bucket);
        if is_new {
            self.lend(now, session, bucket, false);
        }
        let Some(lease) = self.buckets.get_mut(&bucket).into_iter().flatten().find(|lease| lease.session == session) else { return false };
        if is_new {
            lease.objects = Some(HashSet::default());
        }
        // A lease on the whole bucket covers the object too.
        let Some(objects) = &mut lease.objects else { return true };
        if objects.len() >= OBJECTS_MAX || self.objects >= ALL_MAX {
            self.recall_objects(now, bucket, |holder| holder == session);
            return false;
        }
        self.objects += usize::from(objects.insert(gfid));
        true
    }

    fn may_be_changing(&self, session: u64, gfid: Gfid) -> bool {
        let all: u32 = self.changing.get(&gfid.bucket()).into_iter().flatten().map(|(_, count)| count).sum();
        let named = self.changing_objects.get(&gfid.bucket()).map_or(&[][..], Vec::as_slice);
        all as usize > named.len() || named.iter().any(|&(other, changed)| other != session && changed == gfid)
    }

    /// As [`Self::changes`]. If the change affects `only` one object, the others can still be leased.
    pub fn begin_change(&mut self, session: u64, bucket: Bucket, only: Option<Gfid>) {
        self.changes(session, bucket);
        if let Some(gfid) = only {
            self.changing_objects.entry(bucket).or_default().push((session, gfid));
        }
    }

    /// Ends the change that [`Self::begin_change`] began with the same arguments.
    pub fn end_change(&mut self, session: u64, bucket: Bucket, only: Option<Gfid>) {
        self.changed(session, bucket);
        if let Some(gfid) = only
            && let Some(changes) = self.changing_objects.get_mut(&bucket)
            && let Some(index) = changes.iter().position(|change| *change == (session, gfid))
        {
            changes.swap_remove(index);
            if changes.is_empty() {
                self.changing_objects.remove(&bucket);
            }
        }
    }

    /// Recalls the object leases of some sessions. Nobody waits for that, so it does not count towards the back-off.
    pub(super) fn recall_objects(&mut self, now: Instant, bucket: Bucket, of: impl Fn(u64) -> bool) {
        let leases = self.buckets.get_mut(&bucket).into_iter().flatten();
        for lease in leases.filter(|lease| lease.objects.is_some() && lease.asked_back.is_none() && of(lease.session)) {
            let Some(holder) = self.sessions.get_mut(&lease.session) else { continue };
            lease.asked_back = Some(now);
            holder.asked_back.push(bucket);
            self.news.push(lease.session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{change, three};
    use super::super::{FREE_RECALLS, PAUSE};
    use super::*;

    const BUCKET: Bucket = Bucket(7);

    fn file(number: usize) -> Gfid {
        Gfid((number as u128).to_be_bytes()).moved_to(BUCKET)
    }

    fn contended() -> (Leases, Instant) {
        let (mut leases, now) = three();
        for _ in 0..=FREE_RECALLS {
            assert!(!leases.ask_object(now, 1, file(1)) && leases.ask(now, 1, BUCKET, false));
            leases.clear(now, 2, &[change(BUCKET)]).expect("a conflict");
            leases.answered(1, &[BUCKET]);
        }
        (leases, now)
    }

    #[test]
    fn only_a_change_that_may_affect_the_object_conflicts() {
        for (only, conflicts) in [(Some(file(2)), false), (Some(file(1)), true), (None, true)] {
            let (mut leases, now) = contended();
            leases.begin_change(2, BUCKET, only);
            assert_eq!(leases.ask_object(now, 1, file(1)), !conflicts);
            leases.end_change(2, BUCKET, only);
            assert!(leases.ask_object(now, 1, file(1)));
            assert_eq!(leases.clear_for(now, 2, &[change(BUCKET)], only).is_some(), conflicts);
            assert_eq!(leases.asked_back(1).len(), usize::from(conflicts));
        }
    }

    #[test]
    fn repeated_recalls_cause_a_back_off() {
        let (mut leases, now) = contended();
        for _ in 0..=FREE_RECALLS {
            assert!(leases.ask_object(now, 1, file(1)));
            leases.clear(now, 2, &[change(BUCKET)]).expect("a conflict");
            leases.answered(1, &[BUCKET]);
        }
        assert!(!leases.ask_object(now, 1, file(1)));
    }

    #[test]
    fn a_writer_gets_the_whole_bucket_after_the_back_off() {
        let (mut leases, now) = contended();
        assert!(leases.ask_object(now, 1, file(1)) && leases.ask_object(now, 2, file(1)));
        assert!(!leases.ask(now + PAUSE, 2, BUCKET, true));
        leases.answered(1, &[BUCKET]);
        assert!(leases.ask(now + PAUSE, 2, BUCKET, true));
        assert!(leases.clear_for(now + PAUSE, 3, &[change(BUCKET)], Some(file(2))).is_some());
        assert_eq!(leases.objects, 0);
    }

    #[test]
    fn a_full_lease_starts_anew() {
        let (mut leases, now) = contended();
        assert_eq!((0..2 * OBJECTS_MAX).filter(|number| leases.ask_object(now, 1, file(*number))).count(), OBJECTS_MAX);
        leases.answered(1, &[BUCKET]);
        assert!(leases.ask_object(now, 1, file(OBJECTS_MAX)));
        assert_eq!(leases.objects, 1);
    }
}
