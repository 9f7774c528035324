//! Predicts where a process that writes records at a fixed stride will write next.
//!
//! Other hosts write the records in between, so a lease on the gap around a write would be recalled at once. A mount asks for its next
//! records instead, as with Lustre's lockahead.

use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::leases::{Parts, Rights};
use brickraft_vocabulary::stripe::is_chunk;
use std::ops::Range;

/// Files that are tracked.
const FILES_MAX: usize = 4096;
/// Records in one request. The primary recalls a lease that has more ranges, before it adds any.
const RECORDS: u64 = 31;

/// A record may come in several writes, because the kernel splits it at pages that it does not have.
#[derive(Debug, Default)]
struct Records {
    /// The two before the last one, the older first.
    earlier: [Range<u64>; 2],
    last: Range<u64>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Strides(HashMap<Gfid, Records>);

impl Strides {
    /// This range of a file is written.
    pub(crate) fn note(&mut self, file: Gfid, offset: u64, len: usize) {
        if self.0.len() >= FILES_MAX {
            self.0.clear();
        }
        let (Records { earlier, last }, end) = (self.0.entry(file).or_default(), offset.saturating_add(len as u64));
        if (last.start..=last.end).contains(&offset) {
            last.end = last.end.max(end);
        } else {
            *earlier = [earlier[1].clone(), std::mem::replace(last, offset..end)];
        }
    }

    /// The rights to write the last record and the next ones, if the last three have the same distance. A chunk has only parts of its
    /// file, so the distance does not hold there.
    pub(crate) fn wanted(&self, file: Gfid) -> Option<Rights> {
        let Records { earlier: [first, second], last } = self.0.get(&file).filter(|_| !is_chunk(file))?;
        let (stride, len) = (last.start.checked_sub(second.start)?, second.end - second.start);
        let is_regular = second.start.checked_sub(first.start) == Some(stride) && first.end - first.start == len;
        let end = last.start.checked_add(stride.checked_mul(RECORDS)?).filter(|_| is_regular && (1..stride).contains(&len))?;
        let records = (0..RECORDS).map(|number| end - (number + 1) * stride).map(|start| Parts::bytes(start..start + len));
        Some(Rights::new(Parts::NONE, records.fold(Parts::ATTRIBUTES, |all, record| all.with(&record))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn predicted(writes: &[(u64, usize)]) -> Option<Vec<Range<u64>>> {
        let mut strides = Strides::default();
        writes.iter().for_each(|(offset, len)| strides.note(Gfid::ROOT, *offset, *len));
        strides.wanted(Gfid::ROOT).map(|rights| rights.write.ranges()[..2].to_vec())
    }

    #[test]
    fn only_three_records_at_one_distance_predict_more() {
        assert_eq!(predicted(&[(10, 4), (14, 6), (50, 10), (90, 3)]), Some(vec![90..100, 130..140]));
        assert_eq!(predicted(&[(0, 10), (40, 10), (80, 10)]), Some(vec![80..90, 120..130]));
        let far = u64::MAX / 4;
        for writes in [[(0, 9), (9, 9), (18, 9)], [(0, 9), (40, 9), (90, 9)], [(80, 9), (40, 9), (0, 9)], [(0, 9), (far, 9), (2 * far, 9)]]
        {
            assert_eq!(predicted(&writes), None, "{writes:?}");
        }
    }
}
