//! Makes a file's disk space equal once its data is: what fallocate has reserved or zeros have filled is reserved on the target,
//! also beyond the end of the file, and the source's holes are holes there.

use crate::Copier;
use crate::calls::{BATCH_CALLS_MAX, CHUNK_BYTES, HealCall};
use crate::object::length;
use crate::ranges::{Ranges, normalize, round_down, round_up, subtract};
use crate::wire::{self, Side};
use brickraft_vocabulary::fop::{Attr, Errno, Gfid};
use bytes::Bytes;

impl Copier {
    /// Within `start..end`, widened to whole chunks as the data was. `source` has the size that the target has by now. Returns whether
    /// anything changed.
    pub(crate) async fn copy_space(&self, source: &Attr, (start, end): (u64, u64)) -> Result<bool, Errno> {
        let (gfid, eof) = (source.gfid, round_up(source.size));
        let mut end = end.checked_next_multiple_of(CHUNK_BYTES).unwrap_or(u64::MAX);
        let mut at = start / CHUNK_BYTES * CHUNK_BYTES;
        let (mut changed, mut truncated) = (false, false);
        while at < end {
            let Some((wanted, until)) = self.page(self.source, gfid, at, end).await? else { break };
            let Some((found, next)) = self.page(self.target, gfid, at, until).await? else { break };
            let wanted = normalize(wanted, at, next);
            let excess = subtract(&found, &wanted);
            if !truncated && excess.last().is_some_and(|range| range.1 > eof) {
                // Only truncation releases space beyond the end of a file, and it releases all of it.
                self.tell(HealCall::Truncate { gfid, size: source.size }).await?;
                (at, end, changed, truncated) = (at.min(eof), u64::MAX, true, true);
                continue;
            }
            let punch = |(from, to)| HealCall::Write { gfid, hole: Some((from, to - from)), extents: Vec::new() };
            let reserve = |(offset, to)| HealCall::Reserve { gfid, offset, len: to - offset };
            let calls: Vec<_> =
                normalize(excess, at, eof).into_iter().map(punch).chain(subtract(&wanted, &found).into_iter().map(reserve)).collect();
            for part in calls.chunks(BATCH_CALLS_MAX) {
                changed = true;
                match self.batch(part.to_vec()).await {
                    // The content is equal, and the target's file system can do no more.
                    Err(Errno::EOPNOTSUPP) => return Ok(true),
                    other => other?,
                }
            }
            at = next;
        }
        Ok(changed)
    }

    /// Whether the source has space outside of `data`, which is all the data of the file, or holes within it.
    pub(crate) async fn space_differs(&self, source: &Attr, data: &[(u64, Bytes)]) -> Result<bool, Errno> {
        let blocks = data.iter().map(|(at, bytes)| (round_down(*at), round_up(at + bytes.len() as u64)));
        let written = normalize(blocks.collect(), 0, u64::MAX);
        let space = source.blocks.saturating_mul(512);
        if space <= written.iter().map(|(from, to)| to - from).sum() {
            return Ok(space < length(data));
        }
        let found = self.page(self.source, source.gfid, 0, u64::MAX).await?;
        Ok(found.is_some_and(|(ranges, next)| next != u64::MAX || !subtract(&ranges, &written).is_empty()))
    }

    /// The ranges that have space from `offset` on, and up to where they are complete. `None`: that brick cannot tell.
    async fn page(&self, side: Side, gfid: Gfid, offset: u64, end: u64) -> Result<Option<(Ranges, u64)>, Errno> {
        let (ranges, next) = match self.wire.call(side, HealCall::Allocated { gfid, offset, end }).await {
            // `EINVAL`: a brick of an earlier release does not know the call.
            Err(Errno::EINVAL | Errno::EOPNOTSUPP) => return Ok(None),
            answer => wire::allocated(answer?)?,
        };
        let next = next.unwrap_or(end);
        if next <= offset || next > end {
            return Err(wire::PROTOCOL);
        }
        Ok(Some((normalize(ranges, offset, next), next)))
    }
}
