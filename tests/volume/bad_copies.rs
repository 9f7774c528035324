//! A damaged copy never replaces a good one, and is not served. Files that are not ours are never deleted.

use crate::grow::settled;
use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, command, output, repeated, text, wait_for};
use crate::writer::write_durably;
use brickraft_fs::store::PlainBrick;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// More than one call of a heal carries.
const LARGE: usize = 1_500_000;

fn content(len: usize) -> Vec<u8> {
    repeated(&Vec::from_iter(0..251), len)
}

fn mount(lab: &Lab) -> PathBuf {
    lab.hosts[2].mount("h3", "rep", "mnt")
}

/// Afterwards all writes to the brick are durable, and damage no longer passes for an interrupted write.
pub fn wait_for_closed_regions(brick: &Path) {
    let brick = PlainBrick::look(brick).expect("a brick");
    wait_for("the regions are closed", HEAL, || (!brick.has_open_regions().expect("read")).then_some(()));
}

/// A volume with these files. It has no background scrub, so only what a test does finds damage.
fn with_files(files: &[(&str, usize)]) -> Lab {
    let lab = Lab::with_volume();
    lab.hosts[2].ok(&["volume", "set", "rep", "features.bitrot", "off"]);
    lab.hosts[2].ok(&["volume", "set", "rep", "features.expiry-time", "1"]);
    let mnt = mount(&lab);
    files.iter().for_each(|(name, len)| write_durably(&mnt.join(name), &content(*len)).expect("write"));
    lab.hosts[2].unmount("mnt");
    lab.whole();
    (0..2).for_each(|host| wait_for_closed_regions(&lab.brick_dir(host)));
    lab
}

fn open(path: &Path) -> File {
    File::options().write(true).open(path).expect("open")
}

/// Changes one byte, but neither size nor mtime.
pub fn rot(path: &Path, at: u64) {
    let file = open(path);
    let mtime = file.metadata().and_then(|meta| meta.modified()).expect("stat");
    file.write_all_at(&[!fs::read(path).expect("read")[at as usize]], at).and_then(|()| file.set_modified(mtime)).expect("write");
}

/// Restarts a server so that its heal compares the root directory's bucket.
fn crash_and_heal(lab: &mut Lab, host: usize) {
    let note = mount(lab).join("note");
    fs::write(&note, "before").and_then(|()| open(&note).sync_all()).expect("write");
    lab.hosts[host].kill();
    fs::write(note, "after").expect("write");
    lab.hosts[2].unmount("mnt");
    lab.hosts[2].ok(&["volume", "heal", "rep", "full"]);
    lab.hosts[host].start();
    lab.whole();
}

pub fn wait_for_status(lab: &Lab, words: &str) {
    wait_for(words, HEAL, || {
        text(&lab.hosts[2].output(&["status"]).stdout).split_whitespace().collect::<Vec<_>>().join(" ").contains(words).then_some(())
    });
}

#[test]
fn a_heal_repairs_its_source_and_keeps_both_copies_if_neither_is_right() {
    let files = [("small", 100), ("large", LARGE), ("touched", 9_000), ("cut", LARGE), ("emptied", 9_000), ("both", LARGE)];
    let mut lab = with_files(&files);
    open(&mount(&lab).join("touched")).set_modified(SystemTime::UNIX_EPOCH).expect("set the mtime");
    lab.hosts[2].unmount("mnt");
    let primary = lab.primary();
    let bricks = [primary, 1 - primary].map(|host| lab.brick_dir(host));
    ["small", "large", "touched", "both"].iter().for_each(|name| rot(&bricks[0].join(name), 50));
    [("cut", 200_000), ("emptied", 0)].iter().for_each(|(name, len)| open(&bricks[0].join(name)).set_len(*len).expect("truncate"));
    rot(&bricks[1].join("both"), 60);
    let both = || bricks.each_ref().map(|brick| fs::read(brick.join("both")).expect("read"));
    let damaged = both();

    crash_and_heal(&mut lab, 1 - primary);
    for (brick, (name, len)) in bricks.iter().flat_map(|brick| files[..5].iter().map(move |file| (brick, file))) {
        assert!(fs::read(brick.join(name)).expect("read") == content(*len), "{name} is wrong in {}", brick.display());
    }
    let lost = mount(&lab).join("both");
    let eio = Some(rustix::io::Errno::IO.raw_os_error());
    assert_eq!(fs::read(&lost).map(drop).expect_err("it was served").raw_os_error(), eio);
    let mut file = open(&lost);
    assert_eq!(file.write_all(b"x").and_then(|()| file.sync_all()).expect_err("a bad block was changed in part").raw_os_error(), eio);
    assert!(both() == damaged, "a copy was overwritten");
    wait_for_status(&lab, "no good copy: /both.");
    let mut rest = vec![0; LARGE - 4096];
    File::open(&lost).and_then(|file| file.read_exact_at(&mut rest, 4096)).expect("the other blocks can be read");
    assert!(rest == content(LARGE)[4096..]);

    fs::write(&lost, "restored").expect("replace the content");
    assert_eq!(fs::read(&lost).expect("read"), b"restored");
    wait_for("status forgets the file", HEAL, || (!text(&lab.hosts[2].output(&["status"]).stdout).contains("changed on")).then_some(()));
}

#[test]
fn a_read_takes_each_block_from_a_good_copy_and_repairs_the_other() {
    let files = [("small", 9_000), ("large", 8 * LARGE)];
    let lab = with_files(&files);
    for (host, (name, len)) in (0..2).flat_map(|host| files.map(|file| (host, file))) {
        (4096 * host..len).step_by(1 << 18).for_each(|at| rot(&lab.brick_dir(host).join(name), at as u64));
    }
    let mnt = mount(&lab);
    for (name, len) in files {
        assert!(fs::read(mnt.join(name)).expect("read") == content(len), "{name} is wrong");
        let is_repaired = |host| fs::read(lab.brick_dir(host).join(name)).expect("read") == content(len);
        wait_for("both copies are repaired", HEAL, || (0..2).all(is_repaired).then_some(()));
    }
    assert!(lab.hosts[2].ok(&["volume", "heal", "rep", "info"]).contains("checksum errors on brick"));
}

#[test]
fn an_export_names_a_damaged_file_and_a_move_repairs_it() {
    let files = [("small", 100), ("large", LARGE), ("whole", LARGE)];
    let lab = with_files(&files);
    lab.hosts[2].ok(&["volume", "reset", "rep", "features.expiry-time"]);
    write_durably(&mount(&lab).join("cut"), &content(9_000)).expect("write");
    lab.hosts[2].unmount("mnt");
    let brick = lab.brick_dir(lab.primary());
    ["small", "large"].iter().for_each(|name| rot(&brick.join(name), 50));
    open(&brick.join("cut")).set_len(10).expect("truncate");

    let to = lab.hosts[2].dir.join("exported");
    let said = output(command([BRICKRAFT, "brick", "export", "--to"]).arg(&to).arg(&brick));
    let all = text(&said.stdout) + &text(&said.stderr);
    assert!(said.status.code() == Some(1) && all.contains("large: it does not match its checksum"), "{all}");
    assert_eq!(files.map(|(name, _)| to.join(name).exists()), [false, false, true]);
    assert!(all.contains("cut: it was written recently") && to.join("cut").exists(), "{all}");

    let [old, new] = ["brick", "second"].map(|name| [0, 1].map(|host| lab.hosts[host].brick_name(name)));
    lab.hosts[2].ok(&["volume", "add-brick", "rep", &new[0], &new[1]]);
    lab.hosts[2].ok(&["volume", "remove-brick", "rep", &old[0], &old[1], "start"]);
    settled(&lab);
    let mnt = mount(&lab);
    for (name, len) in files.into_iter().chain([("cut", 9_000)]) {
        assert!(fs::read(mnt.join(name)).expect("read") == content(len), "{name} was moved with its damage");
    }
}

#[test]
fn files_that_lost_their_end_on_the_primary_are_whole_at_their_first_open() {
    let lab = Lab::with_volume();
    let files =
        [(9_000, 0), (9_000, 100), (LARGE, 0), (LARGE, 100), (LARGE, 1 << 20)].map(|(len, left)| (format!("{len}-{left}"), len, left));
    let mnt = mount(&lab);
    files.iter().for_each(|(name, len, _)| write_durably(&mnt.join(name), &content(*len)).expect("write"));
    lab.hosts[2].unmount("mnt");
    let brick = lab.brick_dir(lab.primary());
    files.iter().for_each(|(name, _, left)| open(&brick.join(name)).set_len(*left).expect("truncate"));
    let mnt = mount(&lab);
    for (name, len, _) in &files {
        // Over these seconds the mount gets its leases, and the kernel may cache the wrong sizes.
        std::thread::sleep(std::time::Duration::from_secs(1));
        fs::read_dir(&mnt).expect("list").for_each(|entry| drop(entry.expect("list").metadata()));
        assert!(fs::read(mnt.join(name)).expect("read") == content(*len), "{name} is read short");
    }
}

#[test]
fn files_that_are_not_ours_survive_a_heal_and_the_deletion_of_the_volume() {
    let mut lab = Lab::with_volume();
    let host = 1 - lab.primary();
    let brick = lab.brick_dir(host);
    for dir in ["lost+found", "by-hand"] {
        fs::create_dir(brick.join(dir)).and_then(|()| fs::write(brick.join(dir).join("file"), dir)).expect("write");
    }
    crash_and_heal(&mut lab, host);
    wait_for_status(&lab, "0-by-hand");
    ["stop", "delete"].iter().for_each(|verb| drop(lab.hosts[2].ok(&["volume", verb, "rep"])));
    let kept = output(command(["sh", "-c", "cat lost+found/file lost+found/*/0-by-hand/file"]).current_dir(&brick));
    assert_eq!(text(&kept.stdout), "lost+foundby-hand");
}

#[test]
fn both_scrubs_repair_a_deleted_file_that_is_still_open() {
    let lab = with_files(&[("file", LARGE)]);
    let path = mount(&lab).join("file");
    let _open = open(&path);
    fs::remove_file(&path).expect("remove");
    let orphan = |host| lab.brick_dir(host).join(".brickraft/orphans").read_dir().ok()?.next()?.ok().map(|entry| entry.path());
    let copies = [0, 1].map(|host| wait_for("the orphan", HEAL, || orphan(host)));
    lab.hosts[2].ok(&["volume", "set", "rep", "features.scrub-freq", "minute"]);
    for scrub in [&["volume", "scrub", "rep"][..], &["volume", "set", "rep", "features.bitrot", "on"]] {
        rot(&copies[0], 5);
        rot(&copies[1], 900_000);
        lab.hosts[2].ok(scrub);
        wait_for("the repair", HEAL, || copies.iter().all(|copy| fs::read(copy).expect("read") == content(LARGE)).then_some(()));
    }
}
