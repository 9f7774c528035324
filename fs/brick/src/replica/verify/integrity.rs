//! Finds this brick's damaged files by reading them in the background ([`Patrol`]), and reports them.

use super::undecided::{NAMED_MAX, PATHS_VALID_FOR, report_unnamed};
use crate::checksums::HealExecutor;
use crate::checksums::calls::{BlockCall, Fix};
use crate::heal::repair_call::RepairCall;
use crate::heal::request::Request;
use crate::heal::scrub::{Job, Next, Pace, Patrol};
use crate::heal::{HealCall, HealPlan, HealResult, HealReturn, Pass};
use crate::replica::paths::{note_about, paths};
use crate::replica::protocol::tasks::Waiter;
use crate::replica::{Cx, Role};
use crate::store::seals::NameCheck;
use crate::store::{Access, BucketSet, NO_GOOD_COPY};
use brickraft_engine::types::Time;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid, TimeSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A brick that is out of sync has other things to do.
const AWAY: Duration = Duration::from_secs(5);
/// Between two checks whether the prefetch of a listing has ended.
const PREFETCH_PAUSE: Duration = Duration::from_millis(5);
/// The scrub pauses while more regions than this wait for their comparison.
const BACKLOG_MAX: usize = 1024;

pub struct Integrity {
    patrol: Patrol,
    /// The token of the prefetch for the patrol's next listing.
    prefetch: Option<u64>,
    /// Objects that the patrol could not verify by their seals, until the primary is told.
    pub suspects: Vec<Gfid>,
    /// At the primary: the paths of files with blocks that no copy in sync has.
    lost: BTreeMap<Gfid, String>,
    named_at: Time,
    /// How many there are, with those that are not named.
    lost_count: usize,
    /// Damaged files that were removed, and are only kept in case they are open. They are not reported.
    unlinked: BTreeSet<Gfid>,
    /// The store's last reports of files that it has set aside.
    set_aside: Vec<String>,
    /// Checksum errors from before the brick was opened.
    earlier_errors: u64,
    /// The total that is stored.
    saved_errors: u64,
}

impl Integrity {
    pub fn new(cx: &mut Cx, seed: u64) -> Self {
        let errors = postcard::from_bytes(&cx.store.heal_cursor(Pass::ErrorCount)).unwrap_or(0);
        Self {
            patrol: Patrol::new(seed),
            prefetch: None,
            suspects: Vec::new(),
            lost: BTreeMap::new(),
            named_at: cx.now,
            lost_count: 0,
            unlinked: BTreeSet::new(),
            set_aside: Vec::new(),
            earlier_errors: errors,
            saved_errors: errors,
        }
    }

    /// The checksum errors in the brick's lifetime.
    pub const fn total_errors(&self, since_opened: u64) -> u64 {
        self.earlier_errors.saturating_add(since_opened)
    }

    /// Stores the total, without a sync.
    pub fn save_error_count(&mut self, cx: &mut Cx) {
        let total = self.total_errors(cx.checksums.suspects.errors());
        if std::mem::replace(&mut self.saved_errors, total) != total {
            cx.store.heal_set_cursor(Pass::ErrorCount, &postcard::to_vec(&total).expect("plain data"));
        }
    }

    /// The files in these buckets need new signatures.
    pub fn note_changed(&mut self, buckets: &BucketSet) {
        self.patrol.note(buckets);
    }

    /// The number of damaged files, and the reports that hold as long as their cause.
    pub fn status(&self, cx: &Cx) -> (u64, Vec<String>) {
        let lost = self.lost.values().map(|path| format!("{NO_GOOD_COPY}: {path}")).chain(report_unnamed(self.lost_count));
        let errors = Some(self.total_errors(cx.checksums.suspects.errors())).filter(|errors| *errors > 0);
        let errors = errors.map(|errors| format!("checksum errors on brick {:016x} since it was created: {errors}", cx.brick));
        let damaged = self.patrol.rotten() + cx.checksums.suspects.damaged_files().difference(&self.unlinked).count();
        (damaged as u64, self.set_aside.iter().cloned().chain(lost).chain(errors).collect())
    }

    /// The next file to be read and summed.
    pub fn next_to_read(&mut self, cx: &mut Cx, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        if cx.role == Role::Outsider || cx.wiped || cx.dead || cx.checksums.suspects.backlog() > BACKLOG_MAX {
            return Next::At(now.after(AWAY));
        }
        self.patrol.has_block_sums = cx.checksums.is_on();
        let (tasks, last) = (&mut cx.tasks, &mut self.prefetch);
        let next = self.patrol.next_or_defer(&mut cx.store, (now, wall), pace, &mut |store, call| {
            *last = match *last {
                Some(token) => Some(token).filter(|token| tasks.is_prefetching(*token)),
                None => tasks.prefetch(store, Access::Heal(call), || Waiter::Patrol),
            };
            last.is_some()
        });
        for &gfid in &self.patrol.visited {
            let Some(seals) = cx.store.seals() else { break };
            // The primary's scrub lists a large directory in parts.
            if (seals.is_broken(gfid, true) || seals.check_names(gfid) != NameCheck::Passed) && self.suspects.len() < BACKLOG_MAX {
                self.suspects.push(gfid);
            }
        }
        let waits = self.prefetch.is_some_and(|token| cx.tasks.is_prefetching(token));
        if waits && next == Next::At(now) { Next::At(now.after(PREFETCH_PAUSE)) } else { next }
    }

    /// Takes the checksum and length of a file that was read. Returns whether it is damaged.
    pub fn was_read(&mut self, cx: &mut Cx, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        if cx.role == Role::Outsider || cx.wiped || cx.dead || !self.patrol.done(&mut cx.store, now, job, read) {
            return false;
        }
        note_about(cx, job.gfid, "does not match its checksum");
        true
    }

    /// Executes a call of a heal on this brick, and keeps the list of damaged files current.
    pub fn execute_heal_call(&mut self, cx: &mut Cx, call: &HealCall) -> HealResult {
        if cx.wiped {
            return Err(Errno::EBUSY);
        }
        let request = Request::decode(call);
        match request {
            Request::Basic(_) | Request::Repair(_) | Request::StoreCursor(_) => cx.journal.note_heal_call(&mut cx.store, call),
            Request::Blocks(gfid, BlockCall::Fix(Fix::Resize(_))) => cx.journal.note(|set| set.note_object(gfid)),
            Request::Blocks(gfid, BlockCall::Fix(Fix::Patch(ref patches))) => {
                for patch in patches.iter().filter(|patch| patch.data.is_some()) {
                    cx.journal.note(|set| set.note_data(gfid, patch.block.saturating_mul(BLOCK_BYTES), BLOCK_BYTES));
                }
            }
            Request::Blocks(..) => {}
        }
        cx.journal.log_noted(&mut cx.store);
        let result = HealExecutor { checksums: &mut cx.checksums, store: &mut cx.store }.execute(call);
        if cx.role == Role::Primary && shows_deletion(call, &result) && !cx.check_intact() {
            return Err(Errno::EBUSY);
        }
        if result == Err(Errno::EIO) {
            leave_if_unlistable(cx, call);
        }
        if let (HealCall::Link { gfid, .. }, Ok(_)) = (call, &result) {
            // It may have been an orphan, which its next unlink must not keep.
            cx.store.keep_orphan(*gfid, false)?;
        }
        if let Request::Basic(&HealCall::Sign { gfid, .. }) | Request::Repair(RepairCall { gfid, .. }) = request
            && result.is_ok()
            && self.patrol.remove_rotten(&mut cx.store, gfid)
        {
            note_about(cx, gfid, "was repaired");
        }
        result
    }

    /// Updates the reports: forgets the damaged files that were replaced or removed, and looks for what was set aside.
    pub fn refresh(&mut self, cx: &mut Cx) {
        self.save_error_count(cx);
        let news: Vec<_> = cx.checksums.suspects.take_news().into_iter().take(NAMED_MAX).collect();
        for ((_, is_repaired), path) in news.iter().zip(paths(cx, &news.iter().map(|(gfid, _)| *gfid).collect::<Vec<_>>())) {
            let what = if *is_repaired { "was repaired" } else { "does not match its checksum" };
            cx.note_damage(format!("{path} on brick {:016x} {what}", cx.brick));
        }
        let mut damaged = cx.checksums.suspects.damaged_files();
        damaged.retain(|gfid| !cx.checksums.forget_if_deleted(&mut cx.store, *gfid));
        self.unlinked = damaged.iter().copied().filter(|gfid| !cx.sessions.is_open(*gfid) && cx.is_discarded(*gfid)).collect();
        damaged.retain(|gfid| !self.unlinked.contains(gfid));
        damaged.retain(|gfid| cx.role == Role::Primary && (cx.group.in_sync.len() == 1 || cx.checksums.suspects.is_lost(*gfid)));
        self.lost_count = damaged.len();
        let named: Vec<_> = damaged.into_iter().take(NAMED_MAX).collect();
        if cx.now.since(self.named_at) >= PATHS_VALID_FOR || !self.lost.keys().eq(&named) {
            (self.lost, self.named_at) = (named.iter().copied().zip(paths(cx, &named)).collect(), cx.now);
        }
        for gfid in self.patrol.rotten_files() {
            if matches!(cx.store.heal_signature(gfid), Ok(None) | Err(Errno::ENOENT)) {
                self.patrol.remove_rotten(&mut cx.store, gfid);
            }
        }
        self.set_aside = cx.store.set_aside().into_iter().chain(cx.store.seals().and_then(|seals| seals.expire_held(cx.wall))).collect();
    }

    /// Before this brick is healed: its damaged files must be compared whole, whatever has changed in them.
    pub fn mark_damaged_dirty(&self, cx: &mut Cx) {
        for gfid in self.patrol.rotten_files() {
            cx.journal.note(|set| set.note_whole(gfid));
            // A failure latches, and keeps the brick out of sync.
            let _ = cx.store.mark_dirty(gfid.bucket());
        }
    }
}

/// Whether a heal may delete another brick's copy because of this answer, which an emptied brick gives for everything.
fn shows_deletion(call: &HealCall, result: &HealResult) -> bool {
    matches!(call, HealCall::Lost { .. }) || matches!(result, Ok(HealReturn::Stats(found)) if found.iter().any(Option::is_none))
}

/// The disk has failed a call. If that has listed the index, no scrub can verify this brick. It leaves, and its heal lists the same again.
fn leave_if_unlistable(cx: &mut Cx, call: &HealCall) {
    let buckets: Vec<_> = match *call {
        _ if cx.role == Role::Outsider || cx.group.in_sync.len() == 1 => return,
        HealCall::Objects { bucket, .. } => vec![bucket],
        HealCall::Filled { part } => (0..=u8::MAX).map(|low| Bucket(u16::from_be_bytes([part, low]))).collect(),
        _ => return,
    };
    cx.journal.note(|set| set.note_plan(HealPlan::buckets(buckets.iter().copied())));
    cx.journal.log_noted(&mut cx.store);
    let _ = buckets.iter().try_for_each(|bucket| cx.store.mark_dirty(*bucket));
    cx.fatal("the disk cannot read .brickraft/index; run fsck".to_owned());
}
