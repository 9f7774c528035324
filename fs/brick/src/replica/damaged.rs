//! Files whose copy on this brick is known to be damaged.
//!
//! Such a copy is not read, and takes no change that would keep a part of it, because that would remove its signature. At the primary a
//! request waits while the copy is repaired from the other bricks, and gets `EIO` if none has the content. A secondary refuses the
//! change, and so leaves the in-sync set until it is healed.

use super::types::{ClientRequest, ReplicaError};
use super::{Disk, ReplicaCore};
use crate::heal::repair_call::{Action, RepairCall};
use crate::heal::scrub::{State, Stored};
use crate::heal::{self, HealCall, HealResult, HealReturn};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::level::FormatLevel;
use rustix::fs::OFlags;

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

impl<S: Disk> ReplicaCore<S> {
    /// The state that new signatures get.
    pub(super) fn signature_state(&self) -> State {
        if self.format_level() >= FormatLevel::V4 { State::Strict } else { State::Advisory }
    }

    /// The file whose content `fop` needs, if this brick's copy is damaged.
    pub(super) fn damaged_file(&mut self, fop: &Fop) -> Option<Gfid> {
        let gfid = content_needed_by(fop)?;
        Stored::load(&mut self.store, gfid).ok()?.filter(|stored| stored.state == State::Damaged)?;
        self.found_damaged(gfid);
        Some(gfid)
    }

    /// At the primary: refuses a request that needs a damaged copy, with `Busy` while a repair may still succeed.
    pub(super) fn check_damage(&mut self, r: &ClientRequest) -> Result<(), ReplicaError> {
        let gfid = match r.fop {
            Fop::Inspect { gfid, query: Inspection::REPAIR } => {
                self.found_damaged(gfid);
                self.start_verification(gfid);
                return Ok(());
            }
            _ => self.damaged_file(&r.fop),
        };
        match gfid {
            None => Ok(()),
            Some(gfid) if self.start_verification(gfid) => Err(ReplicaError::Busy),
            Some(_) => Err(ReplicaError::Errno(Errno::EIO)),
        }
    }

    /// Has a file compared with the other bricks, once in each epoch. False: that is over.
    fn start_verification(&mut self, gfid: Gfid) -> bool {
        if !self.p.verified.contains(&gfid) {
            if !self.queue_verification(gfid) {
                return true;
            }
            self.p.verified.insert(gfid);
        }
        self.is_being_verified(gfid)
    }

    fn found_damaged(&mut self, gfid: Gfid) {
        if self.patrol.add_rotten(gfid) {
            self.note_about(gfid, "does not match its checksum");
        }
    }

    /// Reports something about this brick's copy of a file, by its path.
    pub(super) fn note_about(&mut self, gfid: Gfid, what: &str) {
        let path = self.paths(&[gfid]).concat();
        self.note_damage(format!("{path} on brick {:016x} {what}", self.brick));
    }

    /// Executes a call of a heal on this brick, and keeps the list of damaged files current.
    pub(super) fn execute_heal_call(&mut self, call: &HealCall) -> HealResult {
        if let HealCall::Sign { gfid, signature } = *call {
            let state = self.signature_state();
            heal::sign(&mut self.store, gfid, signature, state)?;
            self.found_intact(gfid);
            return Ok(HealReturn::Done);
        }
        let result = heal::execute(&mut self.store, call);
        match (RepairCall::decode(call), &result) {
            (Some(RepairCall { action: Action::Clear, gfid, .. }), Ok(_)) => self.found_intact(gfid),
            (Some(RepairCall { gfid, .. }), Ok(_) | Err(Errno::EOPNOTSUPP)) => self.found_damaged(gfid),
            _ => {}
        }
        result
    }

    fn found_intact(&mut self, gfid: Gfid) {
        self.p.verified.remove(&gfid);
        if self.patrol.remove_rotten(&mut self.store, gfid) {
            self.note_about(gfid, "was repaired");
        }
    }

    /// Forgets the damaged files that were replaced or removed, and looks for what was set aside.
    pub(super) fn refresh_damage(&mut self) {
        let rotten = self.patrol.rotten_files();
        self.p.verified.retain(|gfid| rotten.binary_search(gfid).is_ok());
        for gfid in rotten {
            if matches!(self.store.heal_signature(gfid), Ok(None) | Err(Errno::ENOENT)) {
                self.patrol.remove_rotten(&mut self.store, gfid);
            }
        }
        self.set_aside = self.store.set_aside();
    }

    /// Before this brick is healed: its damaged files must be compared whole, whatever has changed in them.
    pub(super) fn mark_damaged_dirty(&mut self) {
        for gfid in self.patrol.rotten_files() {
            // A failure latches, and keeps the brick out of sync.
            let _ = self.store.mark_dirty(gfid.bucket());
        }
    }
}
