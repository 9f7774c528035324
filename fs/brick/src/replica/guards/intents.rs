//! The primary enforces the locks of intents ([`brickraft_vocabulary::intent`]), and finds those that their mounts have abandoned.

use super::migration::passage;
use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, Gfid};
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::intent::{IntentTable, Refusal};

/// Abandoned intents that are reported at a time.
const REPORTED_MAX: usize = 1024;

/// The table is loaded from the disk on first use.
#[derive(Default)]
pub struct Intents(Option<IntentTable>);

impl Guard for Intents {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Admission {
        self.check(cx, r, behind)
    }

    fn observe(&mut self, cx: &mut Cx, _: &mut Pipeline, event: Event<'_>) {
        let (Some(table), now) = (&mut self.0, cx.now.since(Time(0))) else { return };
        match event {
            Event::Applied { request: r, .. } => table.note(&r.fop, (cx.gate().mover != r.session).then_some(r.session), now),
            // A mount that may not write cannot finish its intents, so it counts as silent.
            Event::SessionAlive(session) if !cx.is_read_only => table.heard(session, now),
            Event::Healed => self.0 = None,
            _ => {}
        }
    }
}

impl Intents {
    fn table(&mut self, cx: &mut Cx) -> Result<&mut IntentTable, Errno> {
        match &mut self.0 {
            Some(table) => Ok(table),
            empty => Ok(empty.insert(IntentTable::load(cx.now.since(Time(0)), |fop| cx.store.query(fop))?)),
        }
    }

    pub fn check(&mut self, cx: &mut Cx, r: &ClientRequest, behind: &[Attr]) -> Admission {
        // The mover copies and removes intents together with the names that they lock.
        if cx.is_mover(r) && passage(cx.gate(), &r.fop, behind) != Passage::Open {
            return Ok(());
        }
        let table = self.table(cx).map_err(ReplicaError::Errno)?;
        table.admit(&r.fop, r.session, r.fence, |fop| cx.store.query(fop)).map_err(|refusal| match refusal {
            Refusal::Wait => ReplicaError::Busy,
            Refusal::Fail(e) => ReplicaError::Errno(e),
        })
    }

    pub fn may_lease(&mut self, cx: &mut Cx, session: u64, bucket: Option<Bucket>) -> bool {
        self.table(cx).is_ok_and(|table| !table.forbids_lease(session, bucket))
    }

    /// The abandoned intents and the `deleted` heads that lie in open buckets.
    pub fn abandoned(&mut self, cx: &mut Cx, deleted: impl Iterator<Item = Gfid>) -> Vec<Gfid> {
        let (Ok(table), now, gate) = (self.table(cx), cx.now.since(Time(0)), cx.gate()) else { return Vec::new() };
        table.abandoned(now).chain(deleted).filter(|intent| gate.passage(0, intent.bucket()) == Passage::Open).take(REPORTED_MAX).collect()
    }
}
