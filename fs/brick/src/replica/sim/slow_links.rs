//! Ops and heal calls that are queued on a slow link are not sent again. [`super::seeds`] covers those that are lost.

use super::client::{Client, create, register};
use super::recipes::{act, begin, content, gfid, world, write};
use super::rejoin::disk;
use super::world::ms;
use crate::heal::HealCall;
use crate::replica::{BrickId, PeerMsg};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Fop, Gfid};
use std::collections::BTreeMap;
use std::time::Duration;

/// 1 MiB at 100 Mbit/s.
const OP_TIME: Duration = Duration::from_millis(88);
const WRITERS: usize = 8;
const WRITES_EACH: usize = 10;

fn has_data(call: &HealCall) -> bool {
    matches!(call, HealCall::Write { .. }) || matches!(call, HealCall::Batch(calls) if calls.iter().any(has_data))
}

/// Links between bricks that deliver in order, and take [`OP_TIME`] for each op, and for each message of a heal that has data.
#[derive(Default)]
pub struct SlowLinks {
    busy_until: BTreeMap<(BrickId, BrickId), Time>,
    /// By sender.
    ops_sent: BTreeMap<BrickId, usize>,
    /// What an answer to a heal takes in addition, for each byte.
    answer_byte_time: Duration,
}

impl SlowLinks {
    /// Queues a message, and returns the time until it arrives.
    pub fn transmit(&mut self, now: Time, link: (BrickId, BrickId), msg: &PeerMsg, payload: &[u8]) -> Duration {
        let is_op = matches!(msg, PeerMsg::Op { .. })
            || (matches!(msg, PeerMsg::Heal(_)) && postcard::from_bytes(payload).is_ok_and(|call| has_data(&call)));
        *self.ops_sent.entry(link.0).or_default() += usize::from(is_op);
        let until = self.busy_until.entry(link).or_default();
        *until = now.max(*until).after(if is_op { OP_TIME } else { Duration::from_micros(100) });
        if matches!(msg, PeerMsg::HealReturn(_)) {
            *until = until.after(self.answer_byte_time * payload.len() as u32);
        }
        until.since(now)
    }
}

#[test]
fn the_primary_sends_each_write_once_although_its_link_stalls() {
    for bricks in [2, 3] {
        let mut w = world(bricks, WRITERS);
        let (primary, epoch) = (w.config.primary, w.config.epoch);
        let busy_until = (1..=bricks).map(|to| ((primary, to), w.now.after(ms(400)))).collect();
        w.slow_links = Some(SlowLinks { busy_until, ..SlowLinks::default() });
        (0..WRITERS * WRITES_EACH).for_each(|n| begin(&mut w, n % WRITERS, write(0)));
        w.run_until("all writes", Duration::from_secs(60), |w| w.clients.iter().all(Client::is_idle));
        assert_eq!(w.slow_links.take().unwrap().ops_sent[&primary], WRITERS * WRITES_EACH, "with {bricks} bricks");
        assert_eq!(w.config.epoch, epoch, "a brick left");
        content(&mut w, 0);
    }
}

#[test]
fn a_heal_sends_each_file_once_although_its_calls_queue_up() {
    const FILES: u8 = 40;
    let mut w = world(2, 1);
    let primary = w.config.primary;
    w.stop(primary % 2 + 1);
    for n in 1..=FILES {
        act(&mut w, 0, create(Gfid::ROOT, &format!("file{n}"), gfid(n))).unwrap();
        act(&mut w, 0, Fop::Write { gfid: gfid(n), offset: 0 }).unwrap();
    }
    w.slow_links = Some(SlowLinks::default());
    w.settle();
    assert_eq!(w.slow_links.take().unwrap().ops_sent[&primary], usize::from(FILES));
    w.assert_equal();
}

#[test]
fn the_brick_with_the_good_copy_stays_while_a_repair_waits_for_its_link() {
    let mut w = world(2, 1);
    act(&mut w, 0, write(0)).unwrap();
    w.run_for(Duration::from_secs(80));
    let (primary, epoch) = (w.config.primary, w.config.epoch);
    disk(&mut w, primary).damage_flip(register(0), 3, 1).unwrap();
    w.slow_links = Some(SlowLinks { answer_byte_time: ms(80), ..SlowLinks::default() });
    act(&mut w, 0, Fop::Read { gfid: register(0), offset: 0, len: 100 }).unwrap();
    assert_eq!(w.config.epoch, epoch, "a brick left");
}
