//! All bricks of a group lose power, and one of them is damaged meanwhile.

use super::client::register;
use super::recipes::{act, content, world, write, wrote};
use super::world::ms;
use brickraft_vocabulary::fop::Fop;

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
