//! A disk's fault and a change of the same file, while one of two bricks is away.

use crate::clean_stop::stop_and_start;
use crate::lab::Lab;
use crate::reported_damage::mode;
use crate::support::{command, run, text, wait_for};
use crate::writer::write_durably;
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

pub const OLD: [u8; 16_384] = [7; 16_384];

pub fn write_at(path: &Path, offset: u64) -> std::io::Result<()> {
    File::options().write(true).open(path).and_then(|file| file.write_all_at(&[8; 50], offset).and_then(|()| file.sync_all()))
}

/// Returns a function that brings back the size, the times and the attributes that a brick's file has now.
pub fn save_inode(file: &Path) -> impl FnOnce() + use<> {
    let (file, inode) = (file.to_owned(), file.metadata().expect("stat"));
    let attributes = ["trusted.brickraft.gfid", "trusted.brickraft.ck"].map(|name| {
        let mut value = [0; 256];
        let len = rustix::fs::getxattr(&file, name, &mut value).expect("an attribute");
        (name, value[..len].to_vec())
    });
    move || {
        let file = File::options().write(true).open(file).expect("open");
        file.set_len(inode.len()).and_then(|()| file.set_modified(inode.modified()?)).expect("revert");
        for (name, value) in attributes {
            rustix::fs::fsetxattr(&file, name, &value, rustix::fs::XattrFlags::empty()).expect("revert");
        }
    }
}

pub fn volume_with(names: &[&str]) -> Lab {
    let lab = Lab::with_volume();
    let mount = lab.hosts[2].mount("h3", "rep", "mnt");
    names.iter().for_each(|name| write_durably(&mount.join(name), &OLD).expect("write"));
    stop_and_start(&lab, || {});
    lab
}

#[test]
fn what_the_only_brick_in_sync_loses_comes_back_or_is_an_error() {
    let mut lab = volume_with(&["short", "gone"]);
    let primary = lab.primary();
    lab.hosts[1 - primary].kill();
    let (brick, mount) = (lab.brick_dir(primary), lab.hosts[2].mount("h3", "rep", "mnt"));
    write_at(&mount.join("gone"), 0).expect("write");
    run(command(["truncate", "--size=4096"]).arg(brick.join("short")));
    assert!(write_at(&mount.join("short"), 4096).is_err(), "the rest of that block would become zeros");
    lab.hosts[2].unmount("mnt");
    run(command(["find", ".", "-samefile", "gone", "-delete"]).current_dir(&brick));
    lab.hosts[1 - primary].start();
    lab.whole();
    let mount = lab.hosts[2].mount("h3", "rep", "mnt");
    assert!(fs::read(mount.join("short")).expect("read") == OLD);
    assert_eq!(fs::read(mount.join("gone")).err().as_ref().and_then(Errno::from_io_error), Some(Errno::IO));
    assert!(fs::read(lab.brick_dir(1 - primary).join("gone")).expect("read") == OLD);
}

#[test]
fn a_heal_restores_a_lost_end_and_its_copy_wins_against_a_lost_write() {
    let mut lab = volume_with(&["renamed", "healed"]);
    let (end, new) = (OLD.len() as u64, [&OLD[..], &[8; 50]].concat());
    let [revert_target, revert_source] = [(1, "renamed"), (0, "healed")].map(|(host, name)| save_inode(&lab.brick_dir(host).join(name)));
    write_at(&lab.hosts[2].mount("h3", "rep", "mnt").join("renamed"), end).expect("write");
    stop_and_start(&lab, || {});
    lab.hosts[1].kill();
    revert_target();
    let mount = lab.hosts[2].mount("h3", "rep", "mnt");
    fs::rename(mount.join("renamed"), mount.join("new")).and_then(|()| write_at(&mount.join("healed"), end)).expect("change");
    lab.hosts[1].start();
    lab.whole();
    assert!(fs::read(lab.brick_dir(1).join("new")).expect("read") == new);
    stop_and_start(&lab, revert_source);
    assert!(fs::read(lab.hosts[2].mount("h3", "rep", "mnt").join("healed")).expect("read") == new);
}

#[test]
fn an_overwrite_that_the_source_has_lost_comes_back_from_the_returning_brick() {
    let mut lab = Lab::with_volume();
    let (primary, file) = (lab.primary(), lab.hosts[2].mount("h3", "rep", "mnt").join("file"));
    write_durably(&file, &OLD).expect("write");
    let revert = save_inode(&lab.brick_dir(primary).join("file"));
    write_at(&file, 0).expect("write");
    lab.hosts[2].unmount("mnt");
    lab.hosts[1 - primary].kill();
    revert();
    lab.hosts[1 - primary].start();
    lab.whole();
    assert!(fs::read(lab.hosts[2].mount("h3", "rep", "mnt").join("file")).expect("read") == [&[8; 50], &OLD[50..]].concat());
}

#[test]
fn a_lost_name_that_no_other_copy_had_is_reported_and_its_file_is_kept() {
    let mut lab = Lab::with_volume();
    let (primary, mount) = (lab.primary(), lab.hosts[2].mount("h3", "rep", "mnt"));
    for dir in ["renamed", "replaced"].map(|name| mount.join(name)) {
        fs::create_dir(&dir).and_then(|()| write_durably(&dir.join("old"), b"old")).expect("write");
    }
    stop_and_start(&lab, || {});
    lab.hosts[1 - primary].kill();
    let (mount, brick) = (lab.hosts[2].mount("h3", "rep", "mnt"), lab.brick_dir(primary));
    write_durably(&mount.join("replaced/new"), b"precious").expect("write");
    fs::rename(mount.join("replaced/new"), mount.join("replaced/old")).expect("rename");
    fs::rename(mount.join("renamed/old"), mount.join("renamed/new")).expect("rename");
    lab.hosts[2].unmount("mnt");
    run(command(["rm", "renamed/new", "replaced/old"]).current_dir(&brick));
    lab.hosts[1 - primary].start();
    lab.whole();
    let scrub = lab.hosts[2].output(&["volume", "scrub", "rep", "--wait"]);
    assert!(["/renamed", "/replaced"].iter().all(|dir| text(&scrub.stderr).contains(dir)), "{scrub:?}");
    run(command(["grep", "-rq", "precious"]).arg(brick.join(".brickraft/held/permanent")));
}

#[test]
fn a_lost_directory_that_comes_back_without_a_newer_name_is_reported() {
    let mut lab = Lab::with_volume();
    let dir = lab.hosts[2].mount("h3", "rep", "mnt").join("dir");
    fs::create_dir(&dir).and_then(|()| write_durably(&dir.join("old"), &OLD)).expect("write");
    stop_and_start(&lab, || {});
    let primary = lab.primary();
    lab.hosts[1 - primary].kill();
    lab.hosts[2].mount("h3", "rep", "mnt");
    write_durably(&dir.join("new"), b"precious").expect("write");
    lab.hosts[2].unmount("mnt");
    fs::remove_dir_all(lab.brick_dir(primary).join("dir")).expect("remove");
    lab.hosts[1 - primary].start();
    lab.whole();
    lab.hosts[2].mount("h3", "rep", "mnt");
    assert!(fs::read(dir.join("old")).expect("read") == OLD);
    let scrub = lab.hosts[2].output(&["volume", "scrub", "rep", "--wait"]);
    assert!(text(&scrub.stderr).contains("attributes or names: /dir"), "{scrub:?}");
    lab.hosts[2].ok(&["volume", "heal", "rep", "split-brain", "source-brick", &lab.hosts[primary].brick_name("brick"), "/dir"]);
    lab.hosts[2].ok(&["volume", "scrub", "rep", "--wait"]);
    run(command(["grep", "-rq", "precious"]).arg(lab.brick_dir(primary).join(".brickraft/held/permanent")));
}

#[test]
fn a_file_that_has_lost_its_seal_after_a_chmod_is_reported_and_can_be_confirmed() {
    let mut lab = volume_with(&["file"]);
    // Until a checkpoint the journal lists the file's first write, which the heal cannot tell from one during the outage.
    // A clean stop has cleared the dirty buckets without one, so another change has to show it.
    write_durably(&lab.hosts[2].mount("h3", "rep", "mnt").join("other"), b"").expect("write");
    lab.hosts[2].unmount("mnt");
    wait_for("a checkpoint", Duration::from_secs(120), || {
        lab.hosts[2].ok(&["volume", "heal", "rep"]);
        (lab.hosts[2].json(&["volume", "heal", "rep", "info"])["groups"][0]["dirty_buckets"] == 0).then_some(())
    });
    let primary = lab.primary();
    lab.hosts[1 - primary].kill();
    run(command(["chmod", "600"]).arg(lab.hosts[2].mount("h3", "rep", "mnt").join("file")));
    lab.hosts[2].unmount("mnt");
    rustix::fs::removexattr(lab.brick_dir(primary).join("file"), "trusted.brickraft.gfid").expect("remove");
    lab.hosts[1 - primary].start();
    lab.whole();
    let file = lab.hosts[2].mount("h3", "rep", "mnt").join("file");
    assert_eq!(mode(&file), Err(Errno::IO));
    let scrub = lab.hosts[2].output(&["volume", "scrub", "rep", "--wait"]);
    assert!(text(&scrub.stderr).contains("attributes or names: /file"), "{scrub:?}");
    lab.hosts[2].ok(&["volume", "heal", "rep", "split-brain", "source-brick", &lab.hosts[primary].brick_name("brick")]);
    assert!(mode(&file) == Ok(0o600) && fs::read(&file).expect("read") == OLD);
    lab.hosts[2].ok(&["volume", "scrub", "rep", "--wait"]);
}
