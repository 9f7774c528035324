//! One site's store is restored from a backup, so its session is older than its bricks.

use super::{SMALL, begin_slow_round, bytes, geo, sh, tree, two_sites, until, words};
use crate::access::credential;
use crate::lab::{HEAL, Host, Lab};
use crate::support::wait_for;
use std::fs;

/// Returns the server's peer URL.
fn save_store(host: &Host) -> String {
    sh(host, ".", "brickraft snapshot save store.db");
    host.json(&["status"])["cluster"]["servers"][0]["peer_urls"][0].as_str().expect("a URL").to_owned()
}

/// Follows docs/running.md, and returns what `volume recover` has printed.
fn restore_store(host: &mut Host, url: &str, volume: &str) -> String {
    host.kill();
    fs::remove_dir_all(&host.data).expect("remove the data directory");
    let (data, name) = (host.data.display(), &host.name);
    let flags = format!("--data-dir {data} --name {name} --initial-advertise-peer-urls {url} --initial-cluster {name}={url}");
    sh(host, ".", &format!("brickraft snapshot restore store.db {flags}"));
    host.start();
    wait_for("the cluster is secured", HEAL, || host.output(&words("cluster secure")).status.success().then_some(()));
    let said = host.ok(&["volume", "recover", volume]);
    host.wait_in_sync(volume);
    said
}

#[test]
fn an_old_store_at_either_site_neither_ends_replication_nor_undoes_work() {
    let mut lab = two_sites();
    forget_rounds(&mut lab);
    forget_one_round(&mut lab);
    forget_a_failover(&mut lab);
}

/// The target still has the round that its backup names.
fn forget_one_round(lab: &mut Lab) {
    let url = save_store(&lab.hosts[1]);
    sh(&lab.hosts[0], "mnt", "echo confirmed > last");
    let base = geo(&lab.hosts[0], "rep sync")["data_time"].clone();
    let written = tree(&lab.hosts[0], "rep");
    restore_store(&mut lab.hosts[1], &url, "copy");
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    until(h2, "the target has found its last round", |status| status["data_time"] == base);
    assert_eq!(tree(h2, "copy"), written);
    geo(h1, &format!("rep h2::copy create credential {} force", credential(h2, "again", &["--receive", "copy"])));
    geo(h1, "rep sync");
}

fn forget_rounds(lab: &mut Lab) {
    for (site, volume) in ["rep", "copy"].into_iter().enumerate() {
        let url = save_store(&lab.hosts[site]);
        // After these, neither side has the snapshot that the backup names.
        for round in 0..2 {
            sh(&lab.hosts[0], "mnt", &format!("echo {round} >> c/link; echo {round} > {volume}{round}"));
            geo(&lab.hosts[0], "rep sync");
        }
        sh(&lab.hosts[0], "mnt", &format!("rm {volume}0; mv {volume}1 a"));
        lab.hosts[0].unmount("mnt");
        let written = tree(&lab.hosts[0], "rep");
        restore_store(&mut lab.hosts[site], &url, volume);

        let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
        geo(h1, &format!("rep h2::copy create credential {} force", credential(h2, volume, &["--receive", "copy"])));
        assert!(bytes(&geo(h1, "rep sync"), "last_round_bytes") < SMALL);
        assert_eq!(tree(h2, "copy"), written, "after the restore at {volume}");
        h1.mount("h1", "rep", "mnt");
    }
}

/// The backup has a target in the middle of a round, which must not be undone again.
fn forget_a_failover(lab: &mut Lab) {
    begin_slow_round(lab, "unsent");
    lab.hosts[0].unmount("mnt");
    lab.hosts[0].kill();
    let h2 = &mut lab.hosts[1];
    let url = save_store(h2);
    geo(h2, "copy promote force");
    h2.mount("h2", "copy", "mnt");
    sh(h2, "mnt", "echo precious > work; rm s");
    h2.unmount("mnt");
    let written = tree(h2, "copy");

    let said = restore_store(h2, &url, "copy");
    assert!(said.contains("It stays writable, and its session ends"), "{said}");
    assert_eq!(geo(h2, "status"), serde_json::json!([]));
    assert_eq!(tree(h2, "copy"), written);
    h2.mount("h2", "copy", "mnt");
    assert_eq!(sh(h2, "mnt", "echo more >> work; sync work; cat work"), "precious\nmore\n");
}

#[test]
fn an_old_store_does_not_resume_a_stopped_session() {
    let mut lab = two_sites();
    let h1 = &lab.hosts[0];
    geo(h1, "rep config interval 1s");
    geo(h1, "rep start");
    let url = save_store(h1);
    geo(h1, "rep stop");
    geo(h1, "rep sync");
    let sent = tree(&lab.hosts[1], "copy");
    sh(h1, "mnt", "rm -r a");
    h1.unmount("mnt");
    let is_copied =
        || fs::read_to_string(h1.path(h1.brick("rep0")).join(".brickraft/policies")).is_ok_and(|it| it.contains("is_geo_stopped"));
    wait_for("the bricks know of the stop", HEAL, || is_copied().then_some(()));

    let said = restore_store(&mut lab.hosts[0], &url, "rep");
    assert!(said.contains("geo-replication was stopped"), "{said}");
    assert_eq!(geo(&lab.hosts[0], "status")[0]["state"], "Stopped");
    assert_eq!(tree(&lab.hosts[1], "copy"), sent);
}
