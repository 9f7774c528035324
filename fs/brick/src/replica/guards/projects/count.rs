//! Counts all objects of the brick in the order of their gfids, a few at a time, while changes go on.
//!
//! A change behind the cursor adjusts the result. One ahead of it does not, because the count will see its effect.

use super::accounts::{Accounts, add_to, optional};
use crate::heal::HealCall;
use crate::replica::Cx;
use crate::replica::protocol::tasks::Waiter;
use crate::store::Access;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use std::ops::Bound::{Excluded, Included};

/// Objects of one step.
const STEP_MAX: u32 = 128;
/// Below every gfid.
const START: Gfid = Gfid([0; 16]);

/// When to call [`ProjectControl::count_step`](super::ProjectControl::count_step) again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountStep {
    /// After other work has had its turn.
    Continue,
    /// When [`crate::replica::ReplicaCore::poll_prefetched`] has returned this ticket.
    Prefetch(u64),
    /// After a pause.
    Idle,
}

#[derive(Default)]
pub enum Count {
    #[default]
    Due,
    Running {
        /// Objects up to this one are counted.
        cursor: Gfid,
        /// The first byte of the gfids that are being counted.
        part: u8,
        /// The remaining buckets of that part, in descending order.
        buckets: Vec<Bucket>,
    },
    Done,
}

impl Count {
    pub fn has_passed(&self, gfid: Gfid) -> bool {
        match self {
            Self::Due => false,
            Self::Running { cursor, .. } => gfid <= *cursor,
            Self::Done => true,
        }
    }

    /// Whether the object may be newer than the listing that the count follows. It is found by its entry then.
    pub fn may_overlook(&self, gfid: Gfid) -> bool {
        matches!(self, Self::Running { cursor, part, .. } if gfid > *cursor && gfid.0[0] == *part)
    }
}

impl Accounts {
    pub fn count_next(&mut self, cx: &mut Cx, is_loaded: bool) -> Result<CountStep, Errno> {
        match self.count {
            Count::Done => return Ok(CountStep::Idle),
            Count::Due => {
                // The index does not list these.
                for gfid in cx.store.orphans()? {
                    optional(self.entry(cx, gfid))?;
                }
                self.begin_part(cx, START, 0)?;
            }
            Count::Running { cursor, part, ref buckets } => match buckets.last().copied() {
                Some(bucket) => return self.count_in(cx, bucket, cursor, is_loaded),
                None => {
                    let end = last_of(Bucket(u16::from_be_bytes([part, u8::MAX])));
                    self.advance_count(end);
                    if let Some(next) = part.checked_add(1) {
                        self.begin_part(cx, end, next)?;
                    } else {
                        self.count = Count::Done;
                        self.sum_open_buckets(cx);
                    }
                }
            },
        }
        Ok(CountStep::Continue)
    }

    fn begin_part(&mut self, cx: &mut Cx, cursor: Gfid, part: u8) -> Result<(), Errno> {
        let mut buckets = cx.store.heal_filled(part)?;
        buckets.sort_unstable_by(|a, b| b.cmp(a));
        self.count = Count::Running { cursor, part, buckets };
        if part == 0 { self.entry(cx, Gfid::ROOT).map(drop) } else { Ok(()) }
    }

    fn count_in(&mut self, cx: &mut Cx, bucket: Bucket, cursor: Gfid, is_loaded: bool) -> Result<CountStep, Errno> {
        let after = Some(cursor).filter(|cursor| *cursor != START && cursor.bucket() == bucket);
        let listing = HealCall::Objects { bucket, after, max: STEP_MAX };
        if !is_loaded && let Some(ticket) = cx.start_prefetch(Access::Heal(&listing), || Waiter::Caller) {
            return Ok(CountStep::Prefetch(ticket));
        }
        let objects = cx.store.heal_objects(bucket, after, STEP_MAX as usize)?;
        for &gfid in &objects {
            optional(self.entry(cx, gfid))?;
        }
        self.advance_count(objects.get(STEP_MAX as usize - 1).copied().unwrap_or(last_of(bucket)));
        Ok(CountStep::Continue)
    }

    /// Moves the cursor over the entries up to `end`.
    fn advance_count(&mut self, end: Gfid) {
        let Count::Running { cursor, buckets, .. } = &mut self.count else { return };
        for (gfid, entry) in self.entries.range((Excluded(*cursor), Included(end.max(*cursor)))) {
            add_to(&mut self.by_bucket, (gfid.bucket(), entry.label), entry.charge);
        }
        *cursor = end.max(*cursor);
        buckets.pop_if(|bucket| last_of(*bucket) <= end);
    }
}

fn last_of(bucket: Bucket) -> Gfid {
    Gfid::in_bucket(bucket, [u8::MAX; 14])
}
