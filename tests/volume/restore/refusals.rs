//! A restore that no retry can complete fails, and lets its users in again.

use super::{assert_refused, one_server, sh, snapshot, words};
use crate::lab::HEAL;
use crate::support::{text, wait_for};
use std::fs;

#[test]
fn a_restore_is_undone_if_an_inode_has_no_room_for_its_attributes() {
    let (lab, mnt) = one_server(1);
    let host = &lab.hosts[0];
    sh(&mnt, "mkdir full; touch full/file; echo old > other");
    let fill = "while setfattr -n user.$((n += 1)) -v $(head -c $size /dev/zero | tr '\\0' x) full/file; do :; done";
    sh(&mnt, &format!("n=0; for size in 1000 100 10 1; do {fill}; done 2> /dev/null"));
    snapshot(host, "create old v no-timestamp");
    // The quota's label takes the room.
    sh(&mnt, "setfattr -x user.1 full/file; echo new > other");
    host.ok(&["volume", "quota", "v", "enable"]);
    host.ok(&["volume", "quota", "v", "limit-usage", "/full", "1GB"]);
    assert_refused(host, "restore old", "has no room for the attribute");
    assert_eq!(fs::read_to_string(mnt.join("other")).expect("read"), "new\n");
}

#[test]
fn a_restore_that_cannot_be_made_undoable_does_not_hold_up_snapshots() {
    let (lab, mnt) = one_server(1);
    let host = &lab.hosts[0];
    sh(&mnt, "mkdir a b; touch a/file; ln a/file b/file");
    snapshot(host, "create linked v no-timestamp");
    sh(&mnt, "rm b/file");
    snapshot(host, "create of-a v/a no-timestamp");
    snapshot(host, "create of-b v/b no-timestamp");
    snapshot(host, "restore linked");
    let is_refused = |dir: &&str| text(&host.output(&words(&format!("create again-{dir} v/{dir}"))).stderr).contains("would not cover");
    let dir = wait_for("the link is found to leave a directory", HEAL, || ["a", "b"].into_iter().find(is_refused));
    assert_refused(host, &format!("restore of-{dir}"), "cannot be made undoable");
    snapshot(host, "create whole v");
}
