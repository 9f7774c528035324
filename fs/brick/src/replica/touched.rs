//! What has to be cleared of other mounts' leases before an operation.

use super::buckets;
use brickraft_vocabulary::fop::{Bucket, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::intent::Intent;
use brickraft_vocabulary::leases::Touched;
use bytes::Bytes;
use rustix::fs::OFlags;

/// Whether somebody else's lease to read is in an operation's way.
#[must_use]
pub fn changes(fop: &Fop) -> bool {
    fop.effects().is_change()
}

/// The buckets that an operation has to do with, those of what stands behind its names too; `look` asks the primary's disk for that, unless
/// it is of no matter. It must be asked anew after a lease was given back: something else may stand there then.
pub fn touched(fop: &Fop, look: impl Fn(&Fop) -> Option<FopResult>) -> Vec<Touched> {
    // So a mount tells a new primary what it has open, before it can give anything back. Two of them would wait for each other.
    if matches!(fop, Fop::Open { flags, .. } if *flags == OFlags::PATH.bits()) {
        return Vec::new();
    }
    let changes = changes(fop);
    buckets(fop).into_iter().chain(behind(fop, look)).map(|bucket| Touched { bucket, changes }).collect()
}

fn behind(fop: &Fop, look: impl Fn(&Fop) -> Option<FopResult>) -> Vec<Bucket> {
    let names = match fop {
        Fop::Lookup { parent, name } | Fop::Unlink { parent, name } | Fop::RmDir { parent, name } => [Some((parent, name)), None],
        Fop::Rename { parent, name, new_parent, new_name, .. } => [Some((parent, name)), Some((new_parent, new_name))],
        Fop::Leave { gfid, .. } => return vec![gfid.bucket()],
        Fop::Symlink { .. } => return Intent::recorded_by(fop).iter().flat_map(Intent::locked_buckets).collect(),
        Fop::ReadDir { gfid, cookie, bytes, plus: true } => {
            let names = Fop::ReadDir { gfid: *gfid, cookie: *cookie, bytes: *bytes, plus: false };
            let Some(Ok(Reply::Entries { entries, .. })) = look(&names) else { return Vec::new() };
            let mut others: Vec<Bucket> =
                entries.iter().map(|entry| entry.gfid.bucket()).filter(|bucket| *bucket != gfid.bucket()).collect();
            others.sort_unstable();
            others.dedup();
            return others;
        }
        _ => return Vec::new(),
    };
    let object = |(parent, name): (&Gfid, &Bytes)| match look(&Fop::Lookup { parent: *parent, name: name.clone() }) {
        Some(Ok(reply)) => reply.object().map(Gfid::bucket),
        _ => None,
    };
    names.into_iter().flatten().filter_map(object).collect()
}
