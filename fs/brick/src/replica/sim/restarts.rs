//! All bricks of a group stop at once.

use super::client::{log, register};
use super::recipes::{act, begin, content, world, write, wrote};
use super::world::ms;
use brickraft_vocabulary::fop::{Fop, SetAttr};
use std::time::Duration;

#[test]
fn rot_in_an_open_region_is_neither_served_nor_spread() {
    for victim in 1..=2 {
        let mut w = world(2, 1);
        w.nodes.values_mut().for_each(|node| node.core.as_mut().unwrap().set_sync_interval(Some(ms(100))));
        act(&mut w, 0, write(0)).unwrap();
        let written = wrote(&w, 0);
        w.run_for(ms(500));
        (1..=2).for_each(|brick| w.power_cut(brick));
        w.nodes.get_mut(&victim).unwrap().disk.as_mut().unwrap().damage_flip(register(0), 3, 1).unwrap();
        (1..=2).for_each(|brick| w.start(brick));
        act(&mut w, 0, Fop::Read { gfid: register(0), offset: 0, len: 8 }).unwrap();
        assert_eq!(w.clients[0].last_read, written, "brick {victim} is damaged");
        assert_eq!(content(&mut w, 0), written, "brick {victim} is damaged");
    }
}

#[test]
fn a_retried_append_is_not_repeated_however_much_has_followed_it() {
    const SIZE: u64 = 40 << 20;
    for was_applied in [false, true] {
        let mut w = world(1, 2);
        act(&mut w, 0, Fop::GetAttr { gfid: log() }).unwrap();
        w.client_cut.extend((!was_applied).then_some((0, 1)));
        begin(&mut w, 0, Fop::Append { gfid: log() });
        while !w.clients[0].awaits_answer() {
            w.run_for(Duration::from_micros(10));
        }
        // A request that is on its way arrives, but its answer is lost.
        w.client_cut.insert((0, 1));
        w.run_for(ms(100));
        assert_eq!(w.picture(1)["/log"].0.size, if was_applied { 8 } else { 0 });
        act(&mut w, 1, Fop::SetAttr { gfid: log(), set: SetAttr { size: Some(SIZE), ..SetAttr::default() } }).unwrap();
        w.crash(1);
        w.start(1);
        w.client_cut.clear();
        w.run_until("an answer", Duration::from_secs(30), |w| w.clients[0].is_idle());
        assert_eq!(w.clients[0].results.last().unwrap().is_err(), was_applied);
        assert_eq!(w.picture(1)["/log"].0.size, if was_applied { SIZE } else { SIZE + 8 });
    }
}
