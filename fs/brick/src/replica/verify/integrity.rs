//! Finds this brick's damaged files by reading them in the background ([`Patrol`]), and keeps them from being used.
//!
//! Such a copy is not read, and takes no change that would keep a part of it, because that would remove its signature. At the primary a
//! request waits while the copy is repaired from the other bricks, and gets `EIO` if none has the content. A secondary refuses the
//! change, and so leaves the in-sync set until it is healed.

use super::repair::Repairs;
use crate::heal;
use crate::heal::repair_call::{Action, RepairCall};
use crate::heal::scrub::{Job, Next, Pace, Patrol, State, Stored};
use crate::heal::{HealCall, HealResult, HealReturn};
use crate::replica::paths::note_about;
use crate::replica::protocol::tasks::Waiter;
use crate::replica::{ClientRequest, Cx, ReplicaError, Role};
use crate::store::{Access, BucketSet};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr, TimeSpec};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::level::FormatLevel;
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::time::Duration;

/// A brick that is out of sync has other things to do.
const AWAY: Duration = Duration::from_secs(5);
/// Between two checks whether the prefetch of a listing has ended.
const PREFETCH_PAUSE: Duration = Duration::from_millis(5);

/// The file whose present content an operation depends on.
fn content_needed_by(fop: &Fop) -> Option<Gfid> {
    match *fop {
        // The kernel sends no read for a file that has lost all its content.
        Fop::Open { gfid, flags } if flags & (OFlags::RWMODE | OFlags::PATH).bits() == 0 => Some(gfid),
        Fop::Read { gfid, .. }
        | Fop::Lseek { gfid, .. }
        | Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetAttr { gfid, set: SetAttr { size: Some(1..), .. } } => Some(gfid),
        _ => None,
    }
}

/// The state that new signatures get.
fn signature_state(cx: &Cx) -> State {
    if cx.format_level >= FormatLevel::V4 { State::Strict } else { State::Advisory }
}

pub struct Integrity {
    patrol: Patrol,
    /// The token of the prefetch for the patrol's next listing.
    prefetch: Option<u64>,
    /// Damaged files for which a request has started a repair in this epoch.
    verified: BTreeSet<Gfid>,
    /// The store's last report of files that it has set aside.
    set_aside: Option<String>,
}

impl Integrity {
    pub fn new(seed: u64) -> Self {
        Self { patrol: Patrol::new(seed), prefetch: None, verified: BTreeSet::new(), set_aside: None }
    }

    pub fn on_new_epoch(&mut self) {
        self.verified.clear();
    }

    /// The files in these buckets need new signatures.
    pub fn note_changed(&mut self, buckets: &BucketSet) {
        self.patrol.note(buckets);
    }

    /// The number of damaged files, and what was set aside.
    pub fn status(&self) -> (u64, Option<&String>) {
        (self.patrol.rotten() as u64, self.set_aside.as_ref())
    }

    /// The next file to be read and summed.
    pub fn next_to_read(&mut self, cx: &mut Cx, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        if cx.role == Role::Outsider || cx.wiped || cx.dead {
            return Next::At(now.after(AWAY));
        }
        let (tasks, last) = (&mut cx.tasks, &mut self.prefetch);
        let next = self.patrol.next_or_defer(&mut cx.store, (now, wall), pace, &mut |store, call| {
            *last = match *last {
                Some(token) => Some(token).filter(|token| tasks.is_prefetching(*token)),
                None => tasks.prefetch(store, Access::Heal(call), || Waiter::Patrol),
            };
            last.is_some()
        });
        let waits = self.prefetch.is_some_and(|token| cx.tasks.is_prefetching(token));
        if waits && next == Next::At(now) { Next::At(now.after(PREFETCH_PAUSE)) } else { next }
    }

    /// Takes the checksum and length of a file that was read. Returns whether it is damaged.
    pub fn was_read(&mut self, cx: &mut Cx, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        self.patrol.new_signatures = signature_state(cx);
        if cx.role == Role::Outsider || cx.wiped || cx.dead || !self.patrol.done(&mut cx.store, now, job, read) {
            return false;
        }
        note_about(cx, job.gfid, "does not match its checksum");
        true
    }

    /// The file whose content `fop` needs, if this brick's copy is damaged.
    pub fn damaged_file(&mut self, cx: &mut Cx, fop: &Fop) -> Option<Gfid> {
        let gfid = content_needed_by(fop)?;
        Stored::load(&mut cx.store, gfid).ok()?.filter(|stored| stored.state == State::Damaged)?;
        self.found_damaged(cx, gfid);
        Some(gfid)
    }

    /// At the primary: refuses a request that needs a damaged copy, with `Busy` while a repair may still succeed.
    pub fn check(&mut self, cx: &mut Cx, repairs: &mut Repairs, r: &ClientRequest) -> Result<(), ReplicaError> {
        if let Fop::Inspect { gfid, query: Inspection::REPAIR } = r.fop {
            self.found_damaged(cx, gfid);
            self.start_verification(cx, repairs, gfid);
        }
        match self.damaged_file(cx, &r.fop) {
            None => Ok(()),
            Some(gfid) if self.start_verification(cx, repairs, gfid) => Err(ReplicaError::Busy),
            Some(_) => Err(ReplicaError::Errno(Errno::EIO)),
        }
    }

    /// Has a file compared with the other bricks, once in each epoch. False: that is over.
    fn start_verification(&mut self, cx: &Cx, repairs: &mut Repairs, gfid: Gfid) -> bool {
        if !self.verified.contains(&gfid) {
            if !repairs.queue_verification(cx, gfid) {
                return true;
            }
            self.verified.insert(gfid);
        }
        repairs.is_being_verified(gfid)
    }

    fn found_damaged(&mut self, cx: &mut Cx, gfid: Gfid) {
        if self.patrol.add_rotten(gfid) {
            note_about(cx, gfid, "does not match its checksum");
        }
    }

    /// Executes a call of a heal on this brick, and keeps the list of damaged files current.
    pub fn execute_heal_call(&mut self, cx: &mut Cx, call: &HealCall) -> HealResult {
        if let HealCall::Sign { gfid, signature } = *call {
            let state = signature_state(cx);
            heal::sign(&mut cx.store, gfid, signature, state)?;
            self.found_intact(cx, gfid);
            return Ok(HealReturn::Done);
        }
        cx.journal.note_heal_call(&mut cx.store, call);
        let result = heal::execute(&mut cx.store, call);
        if let (HealCall::Link { gfid, .. }, Ok(_)) = (call, &result) {
            // It may have been an orphan, which its next unlink must not keep.
            cx.store.keep_orphan(*gfid, false)?;
        }
        match (RepairCall::decode(call), &result) {
            (Some(RepairCall { action: Action::Clear, gfid, .. }), Ok(_)) => self.found_intact(cx, gfid),
            (Some(RepairCall { gfid, .. }), Ok(_) | Err(Errno::EOPNOTSUPP)) => self.found_damaged(cx, gfid),
            _ => {}
        }
        result
    }

    fn found_intact(&mut self, cx: &mut Cx, gfid: Gfid) {
        self.verified.remove(&gfid);
        if self.patrol.remove_rotten(&mut cx.store, gfid) {
            note_about(cx, gfid, "was repaired");
        }
    }

    /// Forgets the damaged files that were replaced or removed, and looks for what was set aside.
    pub fn refresh(&mut self, cx: &mut Cx) {
        let rotten = self.patrol.rotten_files();
        self.verified.retain(|gfid| rotten.binary_search(gfid).is_ok());
        for gfid in rotten {
            if matches!(cx.store.heal_signature(gfid), Ok(None) | Err(Errno::ENOENT)) {
                self.patrol.remove_rotten(&mut cx.store, gfid);
            }
        }
        self.set_aside = cx.store.set_aside();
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
