//! A file that the source cannot read holds up no other.

use super::{failure, geo, sh, tree, two_sites, words};
use crate::bad_copies::{rot, wait_for_closed_regions};
use crate::support::repeated;
use crate::writer::write_durably;
use serde_json::json;
use std::fs;

#[test]
fn a_round_skips_a_damaged_block_and_names_its_file_until_that_is_replaced() {
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    h1.ok(&words("volume set rep features.expiry-time 1"));
    let (photo, content) = (h1.path(h1.dir.join("mnt/photo")), repeated(b"pixels ", 300_000));
    write_durably(&photo, &content).expect("write");
    sh(h1, "mnt", "echo new > other");
    let mut bricks = (0..3).map(|group| h1.path(h1.brick(&format!("rep{group}"))));
    let brick = bricks.find(|brick| brick.join("photo").is_file()).expect("the file's brick");
    wait_for_closed_regions(&brick);
    rot(&brick.join("photo"), 5000);

    // The file has not changed before the second round, but is still incomplete.
    for _ in 0..2 {
        let said = failure(h1, "rep sync");
        assert!(said.contains("cannot read") && said.contains("\n/photo"), "{said}");
    }
    for host in [h1, h2] {
        let status = &geo(host, "status")[0];
        assert!(status["state"] == "Faulty" && status["damaged"] == json!(["/photo"]), "{status}");
    }
    assert!(failure(h2, "copy promote").contains("/photo"));
    let (target, mut expected) = (h2.mount("h2", "copy", "mnt"), content.clone());
    expected[4096..8192].fill(0);
    assert!(fs::read(target.join("photo")).expect("read") == expected, "more than the damaged page differs");
    assert_eq!(fs::read(target.join("other")).expect("read"), b"new\n");

    fs::remove_file(&photo).and_then(|()| write_durably(&photo, &content)).expect("replace the file");
    assert_eq!(geo(h1, "rep sync")["state"], "Active");
    assert_eq!(tree(h2, "copy"), tree(h1, "rep"));
}
