//! The quotas of directories that a restore brings back, and the limit on the space of their snapshots.

use super::{State, assert_refused, one_server, sh, snapshot, words};
use crate::lab::HEAL;
use crate::support::wait_for;
use crate::writer::write_durably;
use std::io::ErrorKind;

#[test]
fn a_deleted_directory_comes_back_with_its_quota() {
    let (lab, mnt) = one_server(1);
    let (host, team) = (&lab.hosts[0], &mnt.join("team"));
    let has_quota = || host.ok(&["volume", "quota", "v", "list"]).contains("/team");
    sh(&mnt, "mkdir team; echo text > team/file");
    host.ok(&["volume", "quota", "v", "enable"]);
    host.ok(&["volume", "quota", "v", "limit-usage", "/team", "1MB"]);
    snapshot(host, "create s v no-timestamp");
    let state = State::of(team);
    sh(&mnt, "rm -r team; sync .");
    // The check drops the limits of removed directories.
    host.ok(&["volume", "check", "v", "--repair"]);
    wait_for("the quota is gone", HEAL, || (!has_quota()).then_some(()));

    snapshot(host, "restore s");
    state.assert_at(team);
    assert!(has_quota());
    let is_refused = || write_durably(&team.join("large"), &vec![1; 4 << 20]).is_err_and(|e| e.kind() == ErrorKind::QuotaExceeded);
    wait_for("the quota is enforced", HEAL, || is_refused().then_some(()));
}

#[test]
fn a_directory_gets_no_further_snapshot_at_its_space_limit() {
    let (lab, mnt) = one_server(2);
    let host = &lab.hosts[0];
    sh(&mnt, "mkdir a b; yes | head -c 3M | tee a/file > b/file");
    host.ok(&["volume", "quota", "v", "enable"]);
    for (dir, quota) in [("a", "4MB"), ("b", "40MB")] {
        host.ok(&["volume", "quota", "v", "limit-usage", &format!("/{dir}"), quota]);
        snapshot(host, &format!("create {dir}1 v/{dir} no-timestamp"));
    }
    assert_refused(host, "config v snap-max-space 50", "a share of the quota such as 50%");
    snapshot(host, "config v snap-max-space 50%");
    sh(&mnt, "for dir in a b; do yes n | head -c 3M | dd of=$dir/file conv=notrunc,fsync; done");
    assert_refused(host, "create a2 v/a no-timestamp", "snapshots keep 3 MiB of v/a, and snap-max-space allows 2 MiB");
    snapshot(host, "create b2 v/b no-timestamp");
    snapshot(host, "config v snap-max-space 2MB");
    assert_refused(host, "create b3 v/b no-timestamp", "snap-max-space allows 2 MiB");

    snapshot(host, "delete b1");
    wait_for("its space is free", HEAL, || host.output(&words("create b3 v/b no-timestamp")).status.success().then_some(()));
    snapshot(host, "create whole v no-timestamp");
    snapshot(host, "config v snap-max-space off");
    snapshot(host, "create a2 v/a no-timestamp");
}
