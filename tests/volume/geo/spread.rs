//! A target whose groups are each too small for one directory of the source.

use super::{SMALL, bytes, create_volume, follow, geo, sh, tree};
use crate::lab::{Host, Lab};

/// `rep` has one large group, and `copy` four of 48 MiB.
fn unequal_sites() -> Lab {
    let mut lab = Lab::of(2);
    lab.hosts.iter_mut().for_each(Host::start);
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    sh(
        h2,
        ".",
        "for n in 0 1 2 3; do truncate -s 48M $n.img; mkfs.ext4 -q -b 4096 -O ^has_journal $n.img; mount --mkdir -o loop $n.img small$n; done",
    );
    let bricks = Vec::from_iter((0..4).map(|n| format!("h2:{}/small{n}/brick", h2.dir.display())));
    sh(h2, ".", &format!("brickraft volume create copy {}; brickraft volume start copy", bricks.join(" ")));
    create_volume(h1, "rep", 1);
    h1.mount("h1", "rep", "mnt");
    sh(h1, "mnt", "mkdir photos other; for n in $(seq 200); do yes $n | head -c 256k > photos/$n; done; ln photos/1 other/link");
    follow(&lab, "Setting it up");
    geo(h1, "rep config interval 1h");
    lab
}

#[test]
fn a_directory_is_spread_over_small_groups_and_comes_back() {
    let lab = unequal_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let check = |host: &Host, line: &str| {
        assert!(bytes(&geo(host, line), "last_round_bytes") < SMALL, "{line} has sent whole files");
        assert_eq!(tree(h2, "copy"), tree(h1, "rep"), "after {line}");
    };
    assert_eq!(tree(h2, "copy"), tree(h1, "rep"));
    sh(h1, "mnt", "echo more >> other/link; mv photos/2 other; rm photos/3; mv photos/4 photos/5; chmod 600 photos/6");
    check(h1, "rep sync");
    check(h1, "rep repair");
    h1.unmount("mnt");

    geo(h1, "rep demote");
    geo(h2, "copy promote");
    h2.mount("h2", "copy", "mnt");
    sh(h2, "mnt", "echo again >> photos/1; mv photos/7 other; rm other/2; echo new > photos/new");
    check(h2, "copy sync");
    geo(h2, "copy verify");
    h2.ok(&["volume", "check", "copy"]);

    // A new session finds out from the files how they are placed.
    geo(h2, "copy delete force");
    geo(h1, "rep delete force");
    geo(h1, "rep accept");
    sh(h1, "..", "brickraft credential create back --receive rep");
    sh(h2, "..", "brickraft volume geo-replication copy h1::rep create credential back.credential");
    sh(h2, "mnt", "echo last >> photos/8");
    check(h2, "copy sync");
}
