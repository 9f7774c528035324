//! How much is granted and recalled. Any choice would be correct; these save round trips.

use super::footprint::target;
use super::registry::Lease;
use super::{Footprint, LeaseRequest, Parts, Rights, Ticket};
use crate::fop::{Errno, Fop, FopResult, Gfid, Reply};
use brickraft_driver::mutation::LeaseMutation;
use std::collections::BTreeMap;

/// How a request has used an object, which decides on its lease.
#[derive(Debug, Default)]
pub(super) struct Offer {
    pub used: Rights,
    pub size: Option<u64>,
}

/// The objects on which a request can get leases.
pub(super) fn offers<'a>(
    ticket: &Ticket,
    request: &LeaseRequest,
    executed: impl Iterator<Item = (&'a Fop, usize, &'a FopResult)>,
) -> BTreeMap<Gfid, Offer> {
    let mut offers = BTreeMap::<Gfid, Offer>::new();
    let mut offer = |gfid, used: &Rights, size: Option<u64>| {
        let offer = offers.entry(gfid).or_default();
        offer.used.add(used);
        offer.size = size.or(offer.size);
    };
    let shown = |size: Option<u64>| Rights::read(if size.is_some() { Parts::STAT } else { Parts::LINKS });
    for (fop, len, result) in executed {
        let size = match result {
            Ok(Reply::Attr(attr) | Reply::Written { attr, .. }) => Some(attr.size),
            Ok(Reply::Head(head)) => Some(head.attr.size),
            _ => None,
        };
        let data = |range| Rights::read(Parts::bytes(range).with(&Parts::PERMISSIONS));
        match (fop, result, request.range.clone()) {
            (Fop::Lookup { parent, .. }, Ok(reply), _) => {
                offer(*parent, &Rights::read(Parts::PERMISSIONS), None);
                target(reply).into_iter().for_each(|gfid| offer(gfid, &shown(size), size));
            }
            (Fop::ReadDir { gfid, plus, .. }, Ok(Reply::Entries { entries, .. }), _) => {
                offer(*gfid, &Rights::read(Parts::CONTENT), None);
                for (gfid, size) in entries.iter().filter(|_| *plus).map(|entry| (entry.gfid, entry.attr.as_ref().map(|attr| attr.size))) {
                    offer(gfid, &shown(size), size);
                }
            }
            (&Fop::Read { gfid, offset, len }, Ok(_), _) => offer(gfid, &data(offset..offset.saturating_add(len.into())), None),
            (_, Ok(Reply::Head(head)), Some(range)) => offer(head.attr.gfid, &data(range), size),
            (_, Ok(_), range) | (Fop::Lookup { .. }, Err(Errno::ENOENT), range) | (Fop::GetXattr { .. }, Err(Errno::ENODATA), range) => {
                let mut footprint = Footprint::new(false, range);
                footprint.add(fop, len, &|_| Some(Err(Errno::ENOENT)));
                for (gfid, used) in footprint.uses.into_iter().filter_map(|(scope, used)| Some((scope.object?, used))) {
                    // A directory is of use only to a mount that knows its names, so the mount has to ask. After a recall the other
                    // mount may well be next.
                    let is_new = fop.creates().is_some_and(|(_, new)| new == gfid);
                    let writes = is_new || (fop.names().next().is_none() && !ticket.has_waited);
                    offer(gfid, &if writes { used } else { Rights::read(used.read) }, size);
                }
            }
            _ => {}
        }
    }
    request.wanted.iter().for_each(|(gfid, rights)| offer(*gfid, rights, None));
    offers
}

/// The lease for a use, beside the rights of `others`. An object's only user gets all of it. A mount that names several ranges to write
/// expects others to write between them, so it gets those that are free, and no more.
pub(super) fn grant(used: &Rights, others: &Rights) -> Rights {
    let ignored = Rights::exclusive(if LeaseMutation::GrantOverlappingRange.is_on() { Parts::CONTENT } else { Parts::NONE });
    let others = &others.without(&ignored);
    let has_records = used.write.ranges().len() > 1;
    let wanted = if used.read == Parts::LINKS {
        // The target of a pointer, which may be in another group.
        used.clone()
    } else if others.is_empty() {
        Rights::new(Parts::ALL, if used.writes() { Parts::ALL } else { Parts::NONE })
    } else if has_records {
        Rights::new(used.write.within(&Parts::CONTENT).with(&Parts::STABLE), used.write.clone())
    } else {
        let written = used.write.span().map_or(Parts::NONE, |span| others.read.clone().with(&others.write).gap_around(&span));
        // Whoever looks at the attributes may read the content next.
        let read = used.read.span().or_else(|| used.read.contains(&Parts::ATTRIBUTES).then_some(0..u64::MAX));
        let read = read.map_or(Parts::NONE, |span| others.write.gap_around(&span)).with(&written).with(&Parts::STABLE);
        Rights::new(read.with(&used.read.without(&Parts::CONTENT)), written.with(&used.write.without(&Parts::CONTENT)))
    };
    let granted = wanted.without(&wanted.conflict(others));
    let needed = used.write.without(&if has_records { Parts::CONTENT } else { Parts::NONE });
    if granted.write.contains(&needed) { granted } else { Rights::read(granted.read) }
}

/// What to recall of a lease on a file of this `size`, of which `conflict` is needed.
///
/// As with the byte-range tokens of GPFS, the holder keeps the side of the file that it is working in. It also keeps the right to read
/// past the end, which tells it that the size is the same.
pub(super) fn recall(lease: &Lease, conflict: &Rights, size: u64) -> Rights {
    let mut recalled = if lease.is_presumed { Rights::ALL } else { conflict.clone() };
    if let Some(needed) = conflict.span() {
        let side = match lease.position {
            Some(position) if position < needed.start => needed.start..u64::MAX,
            Some(position) if position >= needed.end => 0..position,
            _ => 0..u64::MAX,
        };
        let read = side.start..if needed.end <= size { side.end.min(size) } else { side.end };
        recalled.add(&Rights::new(conflict.read.span().map_or(Parts::NONE, |_| Parts::bytes(read)), Parts::bytes(side)));
    }
    if conflict.writes() {
        // Every change writes the attributes, and none of the stable parts can be written while another mount uses the object.
        recalled.write = recalled.write.with(&if conflict.write.contains(&Parts::ATTRIBUTES) { Parts::ALL } else { Parts::STABLE });
    }
    Rights::new(recalled.read.within(&lease.rights.read), recalled.write.within(&lease.rights.write))
}
