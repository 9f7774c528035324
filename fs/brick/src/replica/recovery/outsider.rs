//! A brick that is out of sync, on its way back: it asks the primary to be healed ([`super::join`]), and syncs its disk.

use super::lineage::Lineage;
use crate::replica::protocol::tasks::DataTask;
use crate::replica::verify::scrub;
use crate::replica::{BrickId, Cx, LocalCopy, PeerMsg, ReplyTable, Role};
use crate::store::DataOp;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

/// The interval between syncs during a heal. They shorten the final sync, for which all changes wait.
const SYNC_PAUSE: Duration = Duration::from_secs(5);

/// The role of a brick that is not in sync.
#[derive(Default)]
pub struct Outsider {
    attempt: u64,
    sent: Time,
    ready: Option<Ready>,
    /// The last sync of what was healed; `None`: nothing was healed since.
    synced: Option<Time>,
    syncing: bool,
    /// A heal call has arrived since the last `Join`.
    is_being_healed: bool,
}

/// What the primary has handed over at the end of a heal.
struct Ready {
    primary: (BrickId, Option<u64>),
    seq: u64,
    replies: ReplyTable,
    history: Bytes,
    synced: bool,
}

impl Outsider {
    pub fn new(attempt: u64) -> Self {
        Self { attempt, ..Self::default() }
    }

    pub const fn attempt(&self) -> u64 {
        self.attempt
    }

    pub fn may_be_healed(&self, cx: &Cx, lineage: &Lineage) -> bool {
        lineage.may_be_healed(cx, self.is_healed(cx))
    }

    pub fn tick(&mut self, cx: &mut Cx, local: &mut LocalCopy) {
        if cx.now.since(self.sent) < cx.timing.hello {
            return;
        }
        if cx.group.epoch == 0 || cx.group.in_sync.contains(&cx.brick) {
            self.sent = cx.now;
            return cx.other_members().into_iter().for_each(|brick| local.lineage.send_hello(cx, brick));
        }
        self.sync_early(cx);
        if self.may_be_healed(cx, &local.lineage) {
            self.ask_for_heal(cx, local);
        } else {
            // The answer brings the primary's history.
            self.sent = cx.now;
            let primary = cx.group.primary;
            local.lineage.send_hello(cx, primary);
        }
    }

    pub fn ask_for_heal(&mut self, cx: &mut Cx, local: &mut LocalCopy) {
        // Without a lease it would soon be taken out again. A write that is still running would overwrite healed data.
        if cx.leaving || cx.closing || cx.wiped || cx.now >= cx.lease || cx.tasks.is_writing() || cx.store.is_recovering() {
            return;
        }
        self.sent = cx.now;
        local.integrity.mark_damaged_dirty(cx);
        let msg = PeerMsg::Join { identity: cx.identity(), attempt: self.attempt };
        let is_detailed = cx.format_level >= FormatLevel::V4;
        // During a heal the message is only a sign of life.
        let is_heartbeat = std::mem::take(&mut self.is_being_healed) && is_detailed;
        let payload = if is_heartbeat { Vec::new() } else { cx.journal.join_payload(cx.store.dirty(), is_detailed) };
        cx.send_with(cx.group.primary, msg, payload.into());
    }

    /// Whether the present primary has finished a heal of this brick, which has not been taken in yet.
    pub fn is_healed(&self, cx: &Cx) -> bool {
        self.ready.as_ref().is_some_and(|ready| ready.primary == primary_process(cx))
    }

    /// The primary has sent a heal call.
    pub fn note_healed(&mut self, now: Time) {
        self.synced.get_or_insert(now);
        self.is_being_healed = true;
    }

    fn sync_early(&mut self, cx: &mut Cx) {
        if !self.syncing && self.synced.is_some_and(|last| cx.now.since(last) >= SYNC_PAUSE) {
            (self.syncing, self.synced) = (true, None);
            cx.submit(DataTask::EarlySync, DataOp::SyncAll);
        }
    }

    pub fn on_early_sync(&mut self) {
        self.syncing = false;
    }

    pub fn on_ready(&mut self, cx: &mut Cx, attempt: u64, seq: u64, orphans: &[Gfid], replies: ReplyTable, history: Bytes) {
        if attempt != self.attempt {
            return;
        }
        if self.ready.as_ref().is_some_and(|r| r.seq == seq) {
            if self.ready.as_ref().is_some_and(|r| r.synced) {
                cx.send(cx.group.primary, PeerMsg::JoinReadyDone { epoch: cx.group.epoch, attempt, seq });
            }
            return;
        }
        if !cx.offer_incarnation(cx.incarnation) {
            return;
        }
        drop_other_orphans(cx, orphans);
        // The scrub may have ended while this brick was away.
        scrub::forget_cursor(cx);
        self.ready = Some(Ready { primary: primary_process(cx), seq, replies, history, synced: false });
        cx.submit(DataTask::JoinSync(seq), DataOp::SyncAll);
    }

    pub fn on_final_sync(&mut self, cx: &mut Cx, lineage: &mut Lineage, seq: u64) {
        let (epoch, attempt) = (cx.group.epoch, self.attempt);
        let Some(r) = &mut self.ready else { return };
        if r.seq == seq {
            r.synced = true;
            lineage.adopt(&r.history);
            lineage.save(cx);
            cx.send(cx.group.primary, PeerMsg::JoinReadyDone { epoch, attempt, seq });
        }
    }

    /// The brick is in sync now, and takes over the reply table. Returns the next sequence number if its primary is the one that healed it.
    pub fn enter_group(self, cx: &mut Cx) -> Option<u64> {
        if self.ready.is_none() && cx.role == Role::Primary {
            // It has restarted as the last in-sync brick, so nobody knows what clients were told.
            cx.sessions.begin_lost();
        }
        let ready = self.ready?;
        cx.sessions.replace_table(ready.replies);
        (ready.primary == primary_process(cx)).then_some(ready.seq + 1)
    }
}

fn primary_process(cx: &Cx) -> (BrickId, Option<u64>) {
    (cx.group.primary, cx.group.incarnations.get(&cx.group.primary).copied())
}

/// Keeps the nameless files that the primary keeps, and drops others.
pub fn drop_other_orphans(cx: &mut Cx, keep: &[Gfid]) {
    let (keep, own): (BTreeSet<_>, BTreeSet<_>) = (keep.iter().copied().collect(), cx.store.orphans().into_iter().flatten().collect());
    for &gfid in keep.difference(&own) {
        if let Err(e) = cx.store.heal_orphan(gfid) {
            cx.note_damage(format!("cannot keep the unlinked open file {gfid}: {e}"));
        }
    }
    for &gfid in own.difference(&keep) {
        if let Err(e) = cx.store.keep_orphan(gfid, false) {
            cx.note_damage(format!("cannot remove the unlinked file {gfid}: {e}"));
        }
    }
}
