//! Damage without a good copy stays reported, whatever command comes next, until a user has dealt with it.

use crate::bad_copies::rot;
use crate::clean_stop::stop_and_start;
use crate::lab::Lab;
use crate::outage_damage::{OLD, volume_with};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use crate::writer::write_durably;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::Duration;

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    wait_for(what, Duration::from_secs(60), || holds().then_some(()));
}

fn scrub_failure(lab: &Lab) -> String {
    let scrub = lab.hosts[2].output(&["volume", "scrub", "rep", "--wait"]);
    assert!(!scrub.status.success(), "{scrub:?}");
    text(&scrub.stderr)
}

#[test]
fn a_file_without_a_good_copy_is_reported_after_a_restart_and_while_a_snapshot_has_it() {
    let lab = volume_with(&["file"]);
    let host = &lab.hosts[2];
    host.ok(&["volume", "set", "rep", "features.bitrot", "off"]);
    host.ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    [0, 1].into_iter().for_each(|host| rot(&lab.brick_dir(host).join("file"), 5000 + host as u64));
    assert!(scrub_failure(&lab).contains("no good copy"));
    let is_reported = || text(&host.output(&["status"]).stdout).contains("no good copy");
    wait_until("status names the file", is_reported);
    host.mount("h3", "rep", "mnt");
    stop_and_start(&lab, || {});
    wait_until("status names it again", is_reported);
    fs::remove_file(host.mount("h3", "rep", "mnt").join("file")).expect("remove");
    host.unmount("mnt");
    assert!(scrub_failure(&lab).contains("no good copy"));
}

#[test]
fn a_lost_name_and_a_wrong_mode_fail_an_export_and_the_nameless_file_outlives_the_volume() {
    let lab = Lab::with_volume();
    let (host, dir, brick) = (&lab.hosts[2], lab.hosts[2].mount("h3", "rep", "mnt").join("dir"), lab.brick_dir(0));
    fs::create_dir(&dir).expect("mkdir");
    ["lost", "secret"].into_iter().for_each(|name| write_durably(&dir.join(name), &OLD).expect("write"));
    host.ok(&["volume", "remove-brick", "rep", "replica", "1", &lab.hosts[1].brick_name("brick"), "force"]);
    host.unmount("mnt");
    host.ok(&["volume", "stop", "rep"]);
    fs::remove_file(brick.join("dir/lost")).expect("remove");
    fs::set_permissions(brick.join("dir/secret"), Permissions::from_mode(0o4777)).expect("chmod");
    let out = tempfile::tempdir().expect("a directory");
    let export = output(command([BRICKRAFT, "brick", "export", "--to"]).arg(out.path()).arg(&brick));
    let said = format!("{}{}", text(&export.stdout), text(&export.stderr));
    assert!(!export.status.success() && said.contains("dir: the directory has lost") && said.contains("secret: its attributes"), "{said}");
    assert_eq!(out.path().join("dir/secret").metadata().expect("stat").mode() & 0o7777, 0o600);

    host.ok(&["volume", "start", "rep"]);
    lab.whole_with(1);
    assert!(scrub_failure(&lab).contains("names: /dir"));
    fs::set_permissions(host.mount("h3", "rep", "mnt").join("dir"), Permissions::from_mode(0o755)).expect("chmod");
    host.unmount("mnt");
    assert!(scrub_failure(&lab).contains("/dir/secret"));
    host.ok(&["volume", "stop", "rep"]);
    host.ok(&["volume", "delete", "rep"]);
    wait_until("the brick is released", || !brick.join(".brickraft").exists());
    run(command(["sh", "-c", "cmp dir/secret lost+found/*-held/*"]).current_dir(&brick));
}
