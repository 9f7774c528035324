//! Tracks whether leases have covered all file data that the kernel has cached.

use super::MetadataCache;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::invalidation::Coverage;
use brickraft_vocabulary::leases::{Parts, Rights};
use brickraft_vocabulary::steps::Step;
use std::sync::Arc;

/// The state behind a file's [`PageLease`](brickraft_vocabulary::invalidation::PageLease). A recall of content, or a transfer that ends without a lease, resets it.
#[derive(Debug)]
pub(super) struct PageEpoch {
    number: u64,
    /// Each transfer in flight that began without a lease holds a reference. No recall would tell that its data is outdated.
    unleased: Arc<()>,
}

impl MetadataCache {
    /// Returns a guard to hold while `step` is in flight, if it transfers data without a lease.
    pub(super) fn begin_transfer(&self, step: &Step) -> Option<Arc<()>> {
        let (gfid, offset, len) = match *step.fop()? {
            Fop::Read { gfid, offset, len } => (gfid, offset, len.into()),
            Fop::Write { gfid, offset } => (gfid, offset, step.bytes() as u64),
            _ => return None,
        };
        let epoch = self.object(gfid)?.page_epoch.as_ref()?;
        (!self.leases.reads(gfid, &Parts::bytes(offset..offset.saturating_add(len)))).then(|| Arc::clone(&epoch.unleased))
    }

    pub(crate) fn page_epoch(&mut self, gfid: Gfid) -> Option<(u64, Coverage)> {
        self.object(gfid).filter(|_| !self.leases.is_exclusive())?;
        self.time += 1;
        let epoch =
            self.objects.get_mut(&gfid)?.page_epoch.get_or_insert_with(|| PageEpoch { number: self.time, unleased: Arc::default() });
        Some(if Arc::strong_count(&epoch.unleased) > 1 {
            (self.time, Coverage::Ranges)
        } else if self.leases.has(gfid, &Rights::new(Parts::CONTENT, Parts::ATTRIBUTES)) {
            (epoch.number, Coverage::Unshared)
        } else if self.leases.reads(gfid, &Parts::CONTENT) {
            (epoch.number, Coverage::File)
        } else {
            (epoch.number, Coverage::Ranges)
        })
    }
}
