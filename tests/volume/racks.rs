//! Racks, spares and automatic replacement.

use crate::hung_disk::Frozen;
use crate::lab::{HEAL, Host, Lab};
use crate::replace::{refused, whole};
use crate::support::{run, text, wait_for};
use crate::writer::{Writer, write_durably};
use std::fs;
use std::time::Duration;

const DELAY_S: u64 = 3;

#[track_caller]
pub fn status_says(host: &Host, wanted: &str) {
    let status = || text(&host.output(&["status"]).stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    wait_for(wanted, HEAL, || status().contains(wanted).then_some(()));
}

#[test]
fn spares_replace_a_disk_and_a_server_but_not_a_rack() {
    let mut lab = Lab::of(6);
    lab.start_cluster();
    for host in 3..6 {
        lab.hosts[host].start();
        lab.hosts[0].ok(&["peer", "probe", &lab.hosts[host].name]);
    }
    for (host, rack) in lab.hosts.iter().zip(["a", "a", "b", "b", "c", "c"]) {
        host.ok(&["peer", "set", &host.name, "rack", rack]);
    }
    let [b1, b2, b3, b4, b5, b6] = [0, 1, 2, 3, 4, 5].map(|host| lab.hosts[host].brick_name("brick"));
    let h3 = &lab.hosts[2];
    refused(h3, &["volume", "create", "rep", "replica", "2", &b1, &b2], "should be in 2 different racks");
    h3.ok(&["volume", "create", "rep", "replica", "2", &b1, &b5]);
    h3.ok(&["volume", "start", "rep"]);
    whole(h3, &[&b1, &b5]);
    refused(h3, &["volume", "add-brick", "rep", "replica", "3", &b2], "should be in 3 different racks");
    status_says(h3, "server h1 1 good copy left in rep rack a 1 good copy left in rep");
    // The first spare is in the other copy's rack, and the second loses its disk.
    for spare in [&b6, &b3, &b2] {
        h3.ok(&["pool", "spare", "add", spare]);
    }
    fs::remove_dir_all(lab.brick_dir(2)).expect("remove the spare");
    let mnt = h3.mount("h3", "rep", "mnt");
    write_durably(&mnt.join("kept"), b"kept").expect("write");
    let writer = Writer::start(mnt.join("written"));
    for option in ["failed-disk-delay", "silent-server-delay"] {
        h3.ok(&["pool", "set", option, &format!("{DELAY_S}s")]);
    }

    let frozen = Frozen::new(&lab.hosts[0]);
    whole(h3, &[&b2, &b5]);
    // It was tried only if its server's check had not found the loss by then.
    status_says(h3, &format!("The spare {b3} is not ready"));
    drop(frozen);
    lab.hosts[4].kill();
    whole(&lab.hosts[2], &[&b2, &b6]);

    // The store needs four of the six servers.
    lab.hosts[4].start();
    wait_for("h5 has caught up", HEAL, || lab.hosts[4].output(&["volume", "list"]).status.success().then_some(()));
    lab.hosts[2].ok(&["pool", "spare", "add", &b4]);
    lab.hosts[..2].iter_mut().for_each(Host::kill);
    status_says(&lab.hosts[2], "Automatic replacement is paused: rack a is silent");
    writer.goes_on(5);
    std::thread::sleep(Duration::from_secs(DELAY_S + 4));
    let report = lab.hosts[2].json(&["pool", "spare", "list"]);
    assert!(report["spares"][1]["state"] == "free" && report["history"][2].is_null(), "{report}");
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&lab.brick_dir(5));
    for old in [0, 4] {
        assert_eq!(fs::read(lab.brick_dir(old).join("kept")).expect("the old brick has its files"), b"kept");
    }
}

/// The quorum keeps the rebalance from ending before the replacement.
#[test]
fn a_secured_pool_replaces_a_brick_during_a_rebalance_with_a_spare_that_is_large_enough() {
    let mut lab = Lab::of(4);
    lab.start_cluster();
    lab.hosts[3].start();
    let [h1, h2, h3, h4] = &lab.hosts[..] else { panic!("four hosts") };
    h1.ok(&["cluster", "secure"]);
    lab.start_volume();
    let mnt = h1.mount("h1", "rep", "mnt");
    let dirs = || (0..24).map(|number| mnt.join(number.to_string()));
    dirs().for_each(|dir| fs::create_dir(&dir).and_then(|()| write_durably(&dir.join("file"), b"kept")).expect("write"));
    let all_are_read = || dirs().for_each(|dir| assert_eq!(fs::read(dir.join("file")).expect("read"), b"kept"));
    let [b1, b2, b3, new, spare] = [(h1, "brick"), (h2, "brick"), (h3, "brick"), (h1, "new"), (h2, "spare")].map(|(h, b)| h.brick_name(b));
    h1.ok(&["volume", "add-brick", "rep", &new, &b3]);
    whole(h1, &[&b1, &b2, &new, &b3]);
    h1.ok(&["volume", "set", "rep", "cluster.quorum-type", "fixed", "cluster.quorum-count", "2"]);
    // It is large enough, but a neighbour has filled it.
    let small = "mkdir $0; mkfs.ext4 -q -m 0 -b 4096 $0.img 4G; mount -o loop $0.img $0; fallocate -l $(($(df --output=avail $0 | tail -1) - 2048))K $0/full";
    run(&mut h2.command(["sh", "-ec", small, &h2.brick("small")]));
    h1.ok(&["pool", "spare", "add", &h2.brick_name("small/spare")]);
    h1.ok(&["pool", "set", "failed-disk-delay", "1s"]);

    let frozen = Frozen::new(h3);
    h1.ok(&["volume", "rebalance", "rep", "start"]);
    status_says(h1, "could not be used: it is too small");
    status_says(h1, "the rebalance is blocked");
    let rebalance = || h1.json(&["volume", "rebalance", "rep", "status"])["rebalance"].take();
    assert_eq!(rebalance()["files"], 0);
    all_are_read();
    h1.ok(&["pool", "spare", "add", &spare]);
    whole(h1, &[&b1, &b2, &new, &spare]);
    drop(frozen);
    wait_for("the rebalance ends", HEAL, || (rebalance()["state"] == "completed").then_some(()));
    assert_ne!(rebalance()["files"], 0);
    all_are_read();

    h1.ok(&["peer", "set", "h3", "rack", "c"]);
    h1.ok(&["peer", "replace", "h3", &h4.name]);
    status_says(h1, "Rack Servers c h4");
}
