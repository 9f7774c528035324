//! The grants of one brick that heartbeats may extend. The management thread answers heartbeats from here, without waking the brick.

use crate::NodeLease;
use brickraft_driver::now;
use brickraft_engine::types::Time;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug)]
struct Slot {
    grant: u64,
    heard: Instant,
    /// A heartbeat after a longer silence is refused, since the brick may have taken the leases away.
    silence_max: Duration,
}

#[derive(Debug, Default)]
struct State {
    epoch: u64,
    slots: BTreeMap<u64, Slot>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct HeartbeatTable(Mutex<State>);

impl HeartbeatTable {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Extends a session's grant, if it is current and the brick may serve at this `time`.
    pub fn extend(&self, node_lease: &NodeLease, time: Time, session: u64, grant: u64) -> bool {
        let (State { epoch, slots }, now) = (&mut *self.state(), now());
        let slot = slots.get_mut(&session).filter(|slot| slot.grant == grant && now < slot.heard + slot.silence_max);
        slot.filter(|_| time < node_lease.until(*epoch)).map(|slot| slot.heard = now).is_some()
    }

    pub(super) fn set_epoch(&self, epoch: u64) {
        self.state().epoch = epoch;
    }

    pub(super) fn open(&self, session: u64, grant: u64, heard: Instant, silence_max: Duration) {
        self.state().slots.insert(session, Slot { grant, heard, silence_max });
    }

    /// The session's last heartbeat, if its grant can be extended.
    pub(super) fn heard(&self, session: u64) -> Option<Instant> {
        self.state().slots.get(&session).map(|slot| slot.heard)
    }

    /// The same, and refuses further heartbeats.
    pub(super) fn close(&self, session: u64) -> Option<Instant> {
        self.state().slots.remove(&session).map(|slot| slot.heard)
    }
}
