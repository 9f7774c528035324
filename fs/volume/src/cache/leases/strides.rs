//! Recognizes a process that writes records at a fixed stride.
//!
//! Other hosts write the records in between, so a lease on the gap around a write would be recalled at once. A mount asks for its next
//! [`Records`] instead, as with Lustre's lockahead. A group sees only parts of a striped file's writes, so its caller names the records.

use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::leases::Records;
use brickraft_vocabulary::stripe::is_chunk;
use std::ops::Range;

/// Files that are tracked.
const FILES_MAX: usize = 4096;

/// A file's last three records. One may come in several writes, because the kernel splits it at pages that it does not have.
#[derive(Debug, Default)]
pub(crate) struct Stride {
    /// The two before the last one, the older first.
    earlier: [Range<u64>; 2],
    last: Range<u64>,
}

impl Stride {
    /// This range is written. Returns the last record and the next ones, if the last three have the same distance.
    pub(crate) fn note(&mut self, offset: u64, len: usize) -> Option<Records> {
        let (Self { earlier, last }, end) = (self, offset.saturating_add(len as u64));
        if (last.start..=last.end).contains(&offset) {
            last.end = last.end.max(end);
        } else {
            *earlier = [earlier[1].clone(), std::mem::replace(last, offset..end)];
        }
        let [first, second] = earlier;
        let (stride, len) = (last.start.checked_sub(second.start)?, second.end - second.start);
        let is_regular = second.start.checked_sub(first.start) == Some(stride) && first.end - first.start == len;
        Records::new(last.start, len, stride).filter(|_| is_regular && end - last.start <= len)
    }
}

/// The strides of the files that one group holds.
#[derive(Debug, Default)]
pub(crate) struct Strides(HashMap<Gfid, Stride>);

impl Strides {
    /// See [`Stride::note`].
    pub(crate) fn note(&mut self, file: Gfid, offset: u64, len: usize) -> Option<Records> {
        if self.0.len() >= FILES_MAX {
            self.0.clear();
        }
        (!is_chunk(file)).then(|| self.0.entry(file).or_default().note(offset, len))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn predicted(writes: &[(u64, usize)]) -> Option<Vec<Range<u64>>> {
        let mut stride = Stride::default();
        let records = writes.iter().fold(None, |_, (offset, len)| stride.note(*offset, *len));
        records.map(|records| records.rights().write.ranges()[..2].to_vec())
    }

    #[test]
    fn only_three_records_at_one_distance_predict_more() {
        assert_eq!(predicted(&[(10, 4), (14, 6), (50, 10), (90, 3)]), Some(vec![90..100, 130..140]));
        assert_eq!(predicted(&[(0, 10), (40, 10), (80, 10)]), Some(vec![80..90, 120..130]));
        for writes in [[(0, 9), (9, 9), (18, 9)], [(0, 9), (40, 9), (90, 9)], [(80, 9), (40, 9), (0, 9)], [(0, 9), (40, 9), (80, 10)]] {
            assert_eq!(predicted(&writes), None, "{writes:?}");
        }
    }
}
