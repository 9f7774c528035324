//! The unanswered calls of a heal, and their retransmission.
//!
//! A timeout cannot tell a lost call from one that is queued on a slow link, where copies would soon leave no room for anything new. So an
//! overdue call only causes a *probe*: an empty query, which every release answers. It follows the calls on the same connection, so those
//! that are still unanswered after it are lost, or are queries that wait for the disk. Only they are sent again.

use crate::heal::HealCall;
use brickraft_engine::types::Time;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

struct Call {
    payload: Bytes,
    sent: Time,
    /// The probes that had begun when it was last sent.
    probes: u64,
}

#[derive(Clone, Copy)]
struct Probe {
    id: u64,
    /// `None` once it is answered.
    sent: Option<Time>,
}

/// The work bounds their number.
#[derive(Default)]
pub struct Calls {
    calls: BTreeMap<u64, Call>,
    probe: Option<Probe>,
    /// The probes that have begun, and those that were answered.
    begun: u64,
    answered: u64,
}

impl Calls {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub fn on_sent(&mut self, now: Time, id: u64, payload: Bytes) {
        self.calls.insert(id, Call { payload, sent: now, probes: self.begun });
    }

    /// Returns the call that a reply answers, unless it is a probe or was answered before.
    pub fn on_reply(&mut self, id: u64) -> Option<Bytes> {
        if self.probe.as_mut().filter(|probe| probe.id == id).and_then(|probe| probe.sent.take()).is_some() {
            self.answered = self.begun;
        }
        self.calls.remove(&id).map(|call| call.payload)
    }

    pub fn is_probe(&self, id: u64) -> bool {
        self.probe.is_some_and(|probe| probe.id == id)
    }

    /// The calls to send again now, with their ids.
    pub fn take_lost(&mut self, now: Time) -> Vec<(u64, Bytes)> {
        let lost = self.calls.iter_mut().filter(|(_, call)| call.probes < self.answered);
        let resend = |(id, call): (&u64, &mut Call)| {
            (call.sent, call.probes) = (now, self.begun);
            (*id, call.payload.clone())
        };
        lost.map(resend).collect()
    }

    /// The probe to send now, if a call and the last probe have waited for `timeout`.
    pub fn next_probe(&mut self, now: Time, timeout: Duration, new_id: impl FnOnce() -> u64) -> Option<(u64, Bytes)> {
        let is_overdue = |sent| now.since(sent) >= timeout;
        // A probe that follows no unanswered call can prove nothing any more.
        let pending = self.probe.and_then(|probe| probe.sent).filter(|_| self.calls.values().any(|call| call.probes < self.begun));
        if !self.calls.values().any(|call| is_overdue(call.sent)) || !pending.is_none_or(is_overdue) {
            return None;
        }
        self.begun += u64::from(pending.is_none());
        // The other brick ignores a call whose id is far below the newest, so probes may not use up ids while it waits for its disk.
        let is_newest = |id: &u64| self.calls.last_key_value().is_none_or(|(last, _)| last < id);
        let id = self.probe.map(|probe| probe.id).filter(|id| pending.is_some() || is_newest(id)).unwrap_or_else(new_id);
        self.probe = Some(Probe { id, sent: Some(now) });
        Some((id, postcard::to_vec(&HealCall::Stat { gfids: Vec::new() }).expect("plain data").into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_micros(10);

    #[test]
    fn only_calls_before_an_answered_probe_are_sent_again() {
        let mut calls = Calls::default();
        let probe = |calls: &mut Calls, now, new| calls.next_probe(Time(now), TIMEOUT, || new).map(|(id, _)| id);
        let lost = |calls: &mut Calls, now| Vec::from_iter(calls.take_lost(Time(now)).into_iter().map(|(id, _)| id));
        [1, 2].into_iter().for_each(|id| calls.on_sent(Time(0), id, Bytes::new()));
        assert_eq!([9, 10, 19].map(|now| probe(&mut calls, now, 3)), [None, Some(3), None]);
        calls.on_sent(Time(19), 4, Bytes::new());
        assert_eq!((probe(&mut calls, 20, 5), lost(&mut calls, 20)), (Some(3), vec![]));
        assert_eq!([2, 3].map(|id| calls.on_reply(id).is_some()), [true, false]);
        assert_eq!([21, 22].map(|now| lost(&mut calls, now)), [vec![1], vec![]]);
        assert_eq!(probe(&mut calls, 29, 5), Some(5));
        calls.on_reply(3);
        assert_eq!(lost(&mut calls, 30), [0; 0], "the second answer to the first probe proves nothing");
        calls.on_reply(5);
        assert_eq!((lost(&mut calls, 31), probe(&mut calls, 41, 6)), (vec![1, 4], Some(5)));
        [1, 4].into_iter().for_each(|id| drop(calls.on_reply(id)));
        calls.on_sent(Time(50), 900, Bytes::new());
        assert_eq!(probe(&mut calls, 60, 901), Some(901), "the id of the lost probe is too old");
    }
}
