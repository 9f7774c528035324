//! Damage without a good copy stays reported, whatever command comes next, until a user has dealt with it.

use crate::bad_copies::rot;
use crate::clean_stop::stop_and_start;
use crate::lab::Lab;
use crate::outage_damage::{OLD, volume_with};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use crate::writer::write_durably;
use rustix::io::Errno;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    wait_for(what, Duration::from_secs(60), || holds().then_some(()));
}

pub fn mode(path: &Path) -> Result<u32, Errno> {
    rustix::fs::lstat(path).map(|stat| stat.st_mode & 0o7777)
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
    host.ok(&["volume", "heal", "rep", "split-brain", "source-brick", &lab.hosts[0].brick_name("brick"), "/dir"]);
    assert_eq!(mode(&host.mount("h3", "rep", "mnt").join("dir/secret")), Err(Errno::IO));
    host.unmount("mnt");
    let failure = scrub_failure(&lab);
    assert!(failure.contains("/dir/secret") && failure.matches("no good copy").count() == 1, "{failure}");
    host.ok(&["volume", "stop", "rep"]);
    host.ok(&["volume", "delete", "rep"]);
    wait_until("the brick is released", || !brick.join(".brickraft").exists());
    run(command(["sh", "-c", "cmp dir/secret lost+found/*-held/*"]).current_dir(&brick));
}

/// Two copies without seals, and the mounted volume.
fn unsealed_volume() -> (Lab, PathBuf) {
    let lab = Lab::with_cluster();
    lab.start_volume_with(&["--format-level", "4"]);
    let mount = lab.hosts[2].mount("h3", "rep", "mnt");
    (lab, mount)
}

#[test]
fn modes_that_tie_are_an_error_until_the_operator_chooses_a_copy() {
    let (lab, mount) = unsealed_volume();
    let (host, names) = (&lab.hosts[2], ["first", "second", "dir"]);
    names[..2].iter().for_each(|name| write_durably(&mount.join(name), &OLD).expect("write"));
    fs::create_dir(mount.join("dir")).expect("mkdir");
    let chmod = |dir: &Path, mode| names.map(|name| fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).expect("chmod"));
    chmod(&mount, 0o700);
    stop_and_start(&lab, || {});
    let (damaged, good) = (lab.primary(), 1 - lab.primary());
    chmod(&lab.brick_dir(damaged), 0o777);
    let modes = |dir: &Path| names.map(|name| mode(&dir.join(name)));
    assert_eq!(modes(&host.mount("h3", "rep", "mnt")), [Err(Errno::IO); 3]);
    assert_eq!(fs::read_dir(&mount).and_then(Iterator::collect::<Result<Vec<_>, _>>).expect("list").len(), 3);
    let listed = host.ok(&["volume", "heal", "rep", "info", "split-brain"]);
    assert!(listed.contains("/second\n") && listed.contains("split-brain: 3"), "{listed}");
    wait_until("status advises a choice", || text(&host.output(&["status"]).stdout).contains("source-brick"));

    let choose = |source: usize, path: &[&str]| {
        host.output(&[&["volume", "heal", "rep", "split-brain", "source-brick", &lab.hosts[source].brick_name("brick")], path].concat())
    };
    assert!(text(&choose(good, &["/absent"]).stderr).contains("/absent is not known to be in doubt"));
    assert!(text(&choose(2, &[]).stderr).contains("Incorrect source brick"));
    assert!(choose(damaged, &["/first"]).status.success());
    assert_eq!(modes(&mount), [Ok(0o777), Err(Errno::IO), Err(Errno::IO)]);
    assert!(choose(good, &[]).status.success());
    for dir in [&mount, &lab.brick_dir(0), &lab.brick_dir(1)] {
        assert_eq!(modes(dir), [Ok(0o777), Ok(0o700), Ok(0o700)], "{}", dir.display());
    }
    assert!(fs::read(mount.join("second")).expect("read") == OLD);
    assert!(lab.hosts[damaged].ok(&["brick", "held", &lab.hosts[damaged].brick("brick")]).contains("/second"));
    host.ok(&["volume", "scrub", "rep", "--wait"]);
}

#[test]
fn a_listing_of_a_large_directory_without_a_seal_does_not_miss_a_lost_name() {
    let (lab, mount) = unsealed_volume();
    let dir = mount.join("dir");
    fs::create_dir(&dir).expect("mkdir");
    (0..1500).for_each(|number| fs::write(dir.join(number.to_string()), "").expect("create"));
    stop_and_start(&lab, || {});
    let on_disk = lab.brick_dir(lab.primary()).join("dir");
    let mtime = on_disk.metadata().and_then(|inode| inode.modified()).expect("stat");
    fs::remove_file(on_disk.join("7")).and_then(|()| fs::File::open(&on_disk)?.set_modified(mtime)).expect("remove");
    lab.hosts[2].mount("h3", "rep", "mnt");
    let count = || fs::read_dir(&dir)?.try_fold(0, |count, entry| entry.map(|_| count + 1));
    let first = count().map_err(|e| Errno::from_io_error(&e));
    assert!(matches!(first, Ok(1500) | Err(Some(Errno::IO))), "{first:?}");
    assert_eq!(count().expect("list"), 1500);
}
