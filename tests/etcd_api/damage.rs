//! A member whose disk has changed its store.

use crate::servers::{PATIENCE, Servers};
use crate::support::{output, text};
use std::fs;

#[test]
fn a_member_with_a_rotten_value_stops_and_says_what_to_do() {
    let mut s = Servers::cluster(3);
    s.ctl_in_time(0, &["put", "account", "balance=1000"]);
    s.wait_keys(2, "account", 1);
    // A clean stop writes the value to the store's file.
    s.stop(2);
    let path = s.data(2).join("member/kv.redb");
    let mut file = fs::read(&path).expect("read the store");
    let places = Vec::from_iter(file.windows(9).enumerate().filter(|(_, bytes)| bytes == b"balance=1").map(|(at, _)| at + 8));
    assert!(!places.is_empty(), "the value is not in the file");
    places.into_iter().for_each(|at| file[at] ^= 1);
    fs::write(&path, file).expect("write the store");

    // The first start has the pages' checksums, and the second one verifies the whole file.
    for _ in 0..2 {
        s.start(2, &[]);
        let read = output(&mut s.etcdctl(2, &["get", "account", "--command-timeout=3s"]));
        assert!(!read.status.success(), "{}", text(&read.stdout));
        let mut server = s.daemons.remove(&2).expect("it was started");
        assert!(!server.ended_well(PATIENCE));
        assert!(server.log().contains("let it join again") && server.log().contains("snapshot restore"), "{}", server.log());
    }
    assert_eq!(s.ctl_in_time(0, &["get", "account", "--print-value-only"]).trim(), "balance=1000");
}
