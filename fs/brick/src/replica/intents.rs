//! The primary enforces the locks of intents ([`brickraft_vocabulary::intent`]), and finds those that their mounts have abandoned.

use super::types::{ClientRequest, ReplicaError};
use super::{Disk, ReplicaCore, Role};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::intent::{IntentTable, Refusal};

/// Abandoned intents that are reported at a time.
const REPORTED_MAX: usize = 1024;

impl<S: Disk> ReplicaCore<S> {
    /// The table, which is read from the disk when it is first needed, and the disk.
    fn intents(&mut self) -> Result<(&mut IntentTable, &mut S), Errno> {
        let table = match self.p.intents.take() {
            Some(table) => table,
            None => IntentTable::load(self.now.since(Time(0)), |fop| self.store.query(fop))?,
        };
        Ok((self.p.intents.insert(table), &mut self.store))
    }

    pub(super) fn check_intents(&mut self, r: &ClientRequest) -> Result<(), ReplicaError> {
        let (table, store) = match self.intents() {
            Ok(loaded) => loaded,
            Err(e) => return Err(ReplicaError::Errno(e)),
        };
        table.check(&r.fop, r.session, r.fence, |fop| store.query(fop)).map_err(|refusal| match refusal {
            Refusal::Wait => ReplicaError::Busy,
            Refusal::Fail(e) => ReplicaError::Errno(e),
        })
    }

    /// A change of names was applied.
    pub(super) fn note_intent(&mut self, r: &ClientRequest) {
        let session = self.p.gate.as_ref().is_none_or(|gate| gate.mover != r.session).then_some(r.session);
        if let Some(table) = &mut self.p.intents {
            table.note(&r.fop, session, self.now.since(Time(0)));
        }
    }

    pub(super) fn intents_of_session_live(&mut self, session: u64) {
        if let Some(table) = &mut self.p.intents {
            table.heard(session, self.now.since(Time(0)));
        }
    }

    /// Whether the intents of other sessions allow a lease on this bucket; `None`: the exclusive lease.
    pub fn may_lease(&mut self, session: u64, bucket: Option<Bucket>) -> bool {
        self.role != Role::Primary || self.intents().is_ok_and(|(table, _)| !table.forbids_lease(session, bucket))
    }

    /// The intents that a server is to resolve, and the deleted files whose chunks it is to remove. Only a primary that serves has any.
    pub fn abandoned_intents(&mut self) -> Vec<Gfid> {
        if self.role != Role::Primary || !self.p.serving {
            return Vec::new();
        }
        let (gate, now) = (self.gate().clone(), self.now.since(Time(0)));
        let deleted: Vec<Gfid> = self.p.deleted.keys().copied().collect();
        let Ok((table, _)) = self.intents() else { return Vec::new() };
        table.abandoned(now).chain(deleted).filter(|intent| gate.passage(0, intent.bucket()) == Passage::Open).take(REPORTED_MAX).collect()
    }
}
