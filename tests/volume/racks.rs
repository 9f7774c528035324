//! Racks, spares and automatic replacement.

use crate::hung_disk::Frozen;
use crate::lab::{HEAL, Host, Lab};
use crate::replace::{refused, whole};
use crate::support::{text, wait_for};
use crate::writer::{Writer, write_durably};
use std::fs;
use std::time::Duration;

const DELAY_S: u64 = 3;

#[track_caller]
fn status_says(host: &Host, wanted: &str) {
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
    status_says(h3, &format!("The spare {b3} could not be used"));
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
