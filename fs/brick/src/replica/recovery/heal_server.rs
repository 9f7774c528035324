//! The far end of a heal: executes each call once, and answers a repeated one from memory.

use super::heal_session::answer_seal_call;
use crate::heal::request::Request;
use crate::heal::{HealCall, HealResult, HealReturn, Pass, SPREAD_MAX};
use crate::replica::dispatch::RoleState;
use crate::replica::protocol::tasks::{DataTask, Waiter};
use crate::replica::{Cx, HealTag, LocalCopy, PeerMsg};
use crate::store::{Access, DataOp};
use brickraft_vocabulary::fop::Errno;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Answers are kept of calls up to this far below the newest; a healer waits for all that are older.
const ANSWERS_MAX: u64 = 2 * SPREAD_MAX;

/// Heals whose answers are kept: the running ones, and one that has just ended.
const HEALS_MAX: usize = 4;

#[derive(Default)]
pub struct HealServer {
    /// The answers given, by (epoch, heal) and call.
    heals: BTreeMap<(u64, u64), BTreeMap<u64, Bytes>>,
    /// Heals below this one are over.
    floor: (u64, u64),
    /// Others that were forgotten to make room, so are over too.
    forgotten: BTreeSet<(u64, u64)>,
}

impl HealServer {
    /// The answers of a heal; `None`: it is over.
    fn of(&mut self, heal: (u64, u64)) -> Option<&mut BTreeMap<u64, Bytes>> {
        if !self.heals.contains_key(&heal) && self.heals.len() >= HEALS_MAX {
            // The heal at the floor is still running, and may take long (a scrub, with repairs beside it).
            let oldest = self.heals.keys().copied().find(|h| *h != self.floor)?;
            self.heals.remove(&oldest);
            self.forgotten.insert(oldest);
        }
        (heal >= self.floor && !self.forgotten.contains(&heal)).then(|| self.heals.entry(heal).or_default())
    }

    /// Heals below `floor` are over. **Invariant**: nothing of a heal that was given up is executed after anything that
    /// its primary did later, so it cannot bring back what a later change took away.
    pub fn over(&mut self, floor: (u64, u64)) {
        if floor > self.floor {
            self.floor = floor;
            self.heals = self.heals.split_off(&floor);
            self.forgotten = self.forgotten.split_off(&floor);
        }
    }

    pub fn serve(&mut self, cx: &mut Cx, local: &mut LocalCopy, role: &mut RoleState, tag: HealTag, payload: &Bytes, is_prefetched: bool) {
        let attempt = match role {
            // A change after its last sync would leave a whole bucket to compare.
            RoleState::Outsider(_) if cx.closing => return,
            RoleState::Outsider(outsider) => outsider.attempt(),
            RoleState::Secondary(_) => 0,
            RoleState::Primary(_) => return,
        };
        if tag.attempt != attempt {
            return;
        }
        self.over((tag.epoch, tag.floor));
        let Some(answers) = self.of((tag.epoch, tag.heal)) else { return };
        if let Some(answer) = answers.get(&tag.id) {
            return cx.send_with(cx.group.primary, PeerMsg::HealReturn(tag), answer.clone());
        }
        let newest = answers.last_key_value().map_or(0, |(&id, _)| id);
        if tag.id + ANSWERS_MAX <= newest {
            // The primary has received the answer to this old call.
            return;
        }
        if let RoleState::Outsider(outsider) = role {
            outsider.note_healed(cx.now);
            local.lineage.note_heal_begun();
        }
        // The primary decides which objects belong here.
        let _ = cx.store.heal_swept(false);
        let result: HealResult = match postcard::from_bytes::<HealCall>(payload) {
            Ok(call) => {
                let waiter = || Waiter::PeerHeal(tag, payload.clone());
                if !is_prefetched && call.is_query() && cx.start_prefetch(Access::Heal(&call), waiter).is_some() {
                    return;
                }
                execute(cx, local, role, &call)
            }
            Err(_) => Err(Errno::EINVAL),
        };
        let answer = answer_seal_call(cx, payload).unwrap_or_else(|| postcard::to_vec(&result).unwrap_or_default().into());
        if let Some(answers) = self.of((tag.epoch, tag.heal)) {
            answers.insert(tag.id, answer.clone());
            *answers = answers.split_off(&newest.max(tag.id).saturating_sub(ANSWERS_MAX));
        }
        cx.send_with(cx.group.primary, PeerMsg::HealReturn(tag), answer);
    }
}

fn execute(cx: &mut Cx, local: &mut LocalCopy, role: &mut RoleState, call: &HealCall) -> HealResult {
    match (Request::decode(call), role) {
        (Request::StoreCursor(record), RoleState::Outsider(_)) => {
            if cx.journal.begin_heal_checkpoint(record) {
                cx.submit(DataTask::LocalCheckpoint, DataOp::SyncAll);
            }
        }
        (Request::StoreCursor(record), _) => cx.store.heal_set_cursor(Pass::Scrub, record),
        (Request::Basic(_) | Request::Blocks(..) | Request::Repair(_), role) => {
            if let RoleState::Secondary(secondary) = role {
                secondary.forget_undone(cx, call);
            }
            return local.serve_heal_call(cx, role, call);
        }
    }
    Ok(HealReturn::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_a_heal_that_was_given_up_is_executed() {
        let mut server = HealServer::default();
        let answer = Bytes::from_static(b"done");
        server.of((4, 1)).expect("in hand").insert(1, answer.clone());
        server.over((4, 2));
        assert!(server.of((4, 1)).is_none(), "a late call of heal 1, although its answers were remembered");
        server.of((4, 2)).expect("in hand").insert(1, answer.clone());
        server.over((4, 1));
        assert_eq!(server.of((4, 2)).expect("a lower floor comes late").get(&1), Some(&answer));
        for heal in 3..=2 + HEALS_MAX as u64 {
            assert!(server.of((4, heal)).is_some());
        }
        assert!(server.of((4, 2)).is_some(), "the one at the floor is in hand");
        assert!(server.of((4, 3)).is_none(), "forgotten, so over");
        assert!(server.of((5, 1)).is_some(), "a new epoch counts anew");
    }
}
