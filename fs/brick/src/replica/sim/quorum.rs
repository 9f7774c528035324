//! A group that needs more copies than it has in sync.

use super::client::register;
use super::recipes::{act, content, world, write, wrote};
use crate::replica::ReplicaError;
use brickraft_vocabulary::fop::{Errno, Fop};

#[test]
fn an_fsync_that_loses_its_quorum_in_flight_fails_and_so_do_later_changes() {
    for bricks in [2, 3] {
        let mut w = world(bricks, 1);
        w.nodes.values_mut().for_each(|node| node.core.as_mut().unwrap().set_quorum(bricks as usize));
        let (fsync, refused) = (Fop::Fsync { gfid: register(0), data_only: false }, Err(ReplicaError::Errno(Errno::EROFS)));
        act(&mut w, 0, write(0)).unwrap();
        let written = wrote(&w, 0);
        w.cut(1, 2);
        w.cut(2, 1);
        assert_eq!(act(&mut w, 0, fsync.clone()), refused);
        let config = w.config.clone();
        assert_eq!(act(&mut w, 0, write(0)), refused);
        act(&mut w, 0, Fop::Read { gfid: register(0), offset: 0, len: 8 }).unwrap();
        assert_eq!(w.config, config, "the refusal is no failure of the primary's disk");
        w.mend_all();
        assert_eq!(content(&mut w, 0), written);
        act(&mut w, 0, fsync).unwrap();
    }
}
