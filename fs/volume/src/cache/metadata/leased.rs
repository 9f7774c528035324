//! The cache under leases on single objects: what a recall drops, which changes may be deferred, and what the kernel may keep.

use super::{Accuracy, MetadataCache, Progress};
use brickraft_driver as driver;
use brickraft_driver::mutation::LeaseMutation;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::leases::{Footprint, Parts, Rights};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use std::ops::Range;
use std::time::Instant;

impl MetadataCache {
    /// Takes the rights that came with the reply to the request that was sent at `asked`.
    pub(super) fn grant(&mut self, granted: &[(Gfid, Rights)], asked: u64) {
        self.time += 1;
        granted.iter().for_each(|(gfid, rights)| self.leases.grant(*gfid, rights, asked, self.time));
    }

    /// The primary grants a deferred creation the new object when it arrives.
    pub(crate) fn lease_new(&mut self, gfid: Gfid) {
        self.grant(&[(gfid, Rights::ALL)], self.time);
    }

    pub(crate) fn recall_bucket(&mut self, bucket: Bucket) {
        self.time += 1;
        self.leases.recall_bucket(bucket, self.time);
    }

    /// Gives up rights, and drops what was cached under them. Names are checked when they are used.
    pub(crate) fn recall(&mut self, gfid: Gfid, rights: &Rights) {
        let keeps_range = LeaseMutation::KeepRecalledRange.is_on() && !rights.read.contains(&Parts::CONTENT);
        let rights = rights.without(&Rights::exclusive(if keeps_range { Parts::CONTENT } else { Parts::NONE }));
        self.time += 1;
        self.leases.recall(gfid, &rights, self.time);
        self.publish(gfid);
        let (Some(object), lost) = (self.objects.get_mut(&gfid), rights.read) else { return };
        if lost.contains(&Parts::PERMISSIONS) {
            (object.attr, object.project, object.dir.plain, object.is_bare, object.lacks, object.text) = Default::default();
        }
        if lost.contains(&Parts::ATTRIBUTES) {
            (object.accuracy, object.is_head_current, object.is_synced) = (Accuracy::Permissions, false, false);
        }
        object.far.take_if(|_| lost.contains(&Parts::LINKS));
        object.layout.take_if(|_| lost.contains(&Parts::LAYOUT));
        if let Some(range) = lost.span() {
            object.has_size &= object.attr.as_ref().is_some_and(|attr| range.end <= attr.size);
            (object.vouched, object.page_mtime, object.page_epoch, object.is_new, object.was_opened, object.was_read) = Default::default();
            (object.dir.is_whole, object.dir.next, object.dir.order, object.dir.made, object.dir.misses) = Default::default();
            object.dir.with_attrs = Progress::Start;
        }
    }

    /// The rights that are missing to defer an operation with `len` bytes of data. Names that are not cached count as free.
    pub(crate) fn missing_rights(&self, caller: &Caller, fop: &Fop, len: usize) -> Vec<(Gfid, Rights)> {
        if self.leases.is_exclusive() {
            return Vec::new();
        }
        let mut footprint = Footprint::new(false, caller.range());
        footprint.add(fop, len, &|query| {
            let to = query.names().find_map(|(dir, name)| self.target(dir, name));
            Some(to.map(|to| Reply::Pointer { pointer: to, to, kind: FileKind::File }).ok_or(Errno::ENOENT))
        });
        let (new, uses) = (fop.creates().map(|(_, new)| new), footprint.uses.into_iter());
        uses.filter_map(|(scope, used)| Some((scope.object?, used)))
            .filter(|(gfid, used)| Some(*gfid) != new && !self.leases.has(*gfid, used))
            .collect()
    }

    pub(crate) fn target(&self, dir: Gfid, name: &Bytes) -> Option<Gfid> {
        if dir == Gfid::FAR { self.far(name) } else { self.name(dir, name).map(|name| name.gfid) }
    }

    /// Whether no other mount writes this range, or moves the end of the file into or past it.
    pub(crate) fn leases_content(&self, gfid: Gfid, range: Range<u64>) -> bool {
        let knows_end = |attr: &Attr| range.end <= attr.size || self.has_size(gfid);
        self.attr(gfid, Accuracy::Permissions).is_some_and(knows_end) && self.leases.reads(gfid, &Parts::bytes(range))
    }

    fn has_size(&self, gfid: Gfid) -> bool {
        self.object(gfid).is_some_and(|object| object.accuracy >= Accuracy::Approximate || object.has_size)
    }

    /// The kernel may have pages of a file that no lease covers, or that lack an append.
    pub(crate) fn expire_pages(&mut self, gfid: Gfid) {
        self.objects.entry(gfid).and_modify(|object| (object.page_mtime, object.page_epoch) = (None, None));
    }

    /// The answer for [`Caller::reading`], if it is not the exact attributes. It lets the kernel keep its pages while this mount writes
    /// the file, or others write other ranges.
    pub(crate) fn attr_for_reading(&mut self, gfid: Gfid) -> Option<Attr> {
        let attr = self.shown(self.attr(gfid, Accuracy::Permissions).filter(|_| !self.leases.is_exclusive() && self.has_size(gfid))?);
        let object = self.objects.get_mut(&gfid)?;
        let is_settled = object.page_mtime.is_none() || object.seen.is_some_and(|seen| driver::since(seen) >= LEASE);
        self.time += 1;
        let unique = TimeSpec { sec: attr.mtime.sec.wrapping_sub(1), nsec: (self.time % 1_000_000_000) as u32 };
        (object.accuracy < Accuracy::Predicted || !is_settled).then(|| Attr { mtime: *object.page_mtime.get_or_insert(unique), ..attr })
    }

    /// Lets `caller` keep an answer `until` the leases end, as far as the cache has the same. A recall then reaches both.
    pub(crate) fn set_validity(&mut self, caller: &Caller, fop: &Fop, outcome: &Outcome, until: Instant) {
        let has_attr = |attr: &Attr| self.attr(attr.gfid, Accuracy::Predicted).is_some_and(|cached| self.shown(cached) == *attr);
        let has_name = |dir, name, gfid| self.target(dir, name) == Some(gfid) && self.leases.reads(gfid, &Parts::LINKS);
        let is_named = |gfid| fop.names().all(|(dir, name)| has_name(dir, name, gfid));
        let (names, attributes) = match (fop, outcome) {
            (Fop::ReadDir { gfid, plus: true, .. }, Ok((Reply::Entries { entries, .. }, _))) => (
                entries.iter().all(|entry| has_name(*gfid, &entry.name, entry.gfid)) && self.leases.reads(*gfid, &Parts::CONTENT),
                entries.iter().filter_map(|entry| entry.attr.as_ref()).all(has_attr),
            ),
            (_, Ok((Reply::Attr(attr), _))) => (is_named(attr.gfid), has_attr(attr)),
            (_, Ok((Reply::Pointer { to, .. }, _))) => (is_named(*to), true),
            (_, Ok((Reply::Head(head), _))) => (true, self.object(head.attr.gfid).is_some_and(|object| object.is_head_current)),
            (Fop::Lookup { parent, name }, Err(Errno::ENOENT)) => (self.lacks_name(*parent, name), true),
            (Fop::GetXattr { .. } | Fop::Open { .. } | Fop::Project { .. }, _) => return,
            _ => (false, false),
        };
        caller.valid_until(if names { until } else { driver::now() });
        match outcome {
            _ if !attributes => caller.expire_attributes(),
            Ok((Reply::Attr(attr), _)) if !matches!(fop, Fop::Stripe { .. }) => {
                let mtime = self.leases.reads(attr.gfid, &Parts::CONTENT).then_some(attr.mtime);
                self.objects.entry(attr.gfid).and_modify(|object| object.page_mtime = mtime);
            }
            _ => {}
        }
    }
}
