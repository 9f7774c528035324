//! How many keys remain of the lists that clients are reading in pages.
//!
//! Each page tells the count of all keys that remain, and counting walks them. The next page starts right after the last key, at the
//! same revision, so its count is known. A whole list then costs two walks, and not one for each page.

use super::error::ReadError;
use super::store::{Reading, lock};
use super::types::{Keyspace, RangeRequest, RangeResponse, SortOrder, SortTarget};
use crate::types::Revision;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Mutex;

/// Lists that are remembered. Those that were abandoned drop out.
const LISTS_MAX: usize = 256;
/// Longer bounds are not worth their memory.
const BOUNDS_BYTES_MAX: usize = 8 << 10;

/// The keys from `key` to `range_end` at a revision, whose number never changes.
#[derive(Debug, PartialEq, Eq)]
struct Rest {
    keyspace: Keyspace,
    revision: Revision,
    key: Bytes,
    range_end: Bytes,
}

/// The counts, the newest last.
#[derive(Debug, Default)]
pub(super) struct Remainders(Mutex<VecDeque<(Rest, u64)>>);

/// Whether the answer has the first keys of the range, without gaps.
fn is_page(r: &RangeRequest) -> bool {
    let bounds = [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    let is_ascending = r.sort_target == SortTarget::Key && r.sort_order != SortOrder::Descend;
    r.limit > 0 && !r.range_end.is_empty() && !r.count_only && is_ascending && bounds == [Revision(0); 4]
}

impl Remainders {
    /// Answers a range.
    pub(super) fn range(&self, keyspace: Keyspace, reading: &Reading, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
        if !is_page(request) {
            return reading.view().range(request);
        }
        let revision = if request.revision.0 == 0 { reading.revision() } else { request.revision };
        let rest = Rest { keyspace, revision, key: request.key.clone(), range_end: request.range_end.clone() };
        let known = {
            let mut lists = lock(&self.0);
            lists.iter().rposition(|(other, _)| *other == rest).and_then(|place| lists.remove(place)).map(|(_, count)| count)
        };
        let page = reading.view().range_with_count(request, known)?;
        if let Some(last) = page.kvs.last().filter(|last| page.more && last.key.len() + rest.range_end.len() <= BOUNDS_BYTES_MAX) {
            // Copied, since the request's bytes may be part of a large buffer.
            let next = Rest { key: [&last.key[..], &[0]].concat().into(), range_end: Bytes::copy_from_slice(&rest.range_end), ..rest };
            let mut lists = lock(&self.0);
            if lists.len() == LISTS_MAX {
                lists.pop_front();
            }
            lists.push_back((next, page.count - page.kvs.len() as u64));
        }
        Ok(page)
    }

    /// The store has got other content.
    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}
