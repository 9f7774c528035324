//! What only the primary's disk has lost is never saved into a snapshot.

use super::{MIB, assert_content, content, create, delete, start_volume, start_volume_with, write_durably};
use crate::bad_copies::rot;
use crate::lab::{HEAL, Lab};
use crate::support::{command, run, wait_for};
use std::fs::File;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The directories of the primaries, once all bricks are in sync.
fn primary_bricks(lab: &Lab, groups: usize) -> Vec<PathBuf> {
    lab.hosts[0].wait_in_sync("rep");
    let status = lab.hosts[0].json(&["volume", "status", "rep"]);
    let primaries = (0..2 * groups).filter(|n| status[0]["bricks"][n]["state"] == "primary");
    primaries.map(|n| lab.hosts[n % 2].path(lab.hosts[n % 2].brick(&format!("g{}", n / 2)))).collect()
}

fn shell(dir: &Path, script: &str) -> String {
    run(command(["sh", "-ec", script]).current_dir(dir))
}

/// Runs `script` on each group's primary, between two changes of a file that a snapshot has.
fn survives(groups: usize, len: usize, script: &str, change: impl FnOnce(&File) -> std::io::Result<()>) {
    let (mut lab, data) = (Lab::of(2), content(0, len));
    start_volume(&mut lab, groups, 2);
    let host = &lab.hosts[0];
    host.ok(&["volume", "set", "rep", "features.bitrot", "off"]);
    let mnt = host.mount("h1", "rep", "mnt");
    write_durably(&mnt.join("file"), 0, &data).expect("write");
    create(host, "before", "rep");
    (0..len).step_by(MIB).for_each(|offset| write_durably(&mnt.join("file"), offset, b"changed").expect("write"));
    let file = File::options().write(true).open(mnt.join("file")).expect("open");
    assert_ne!(run(command(["sh", "-ec", script, "sh"]).args(primary_bricks(&lab, groups))), "", "nothing was damaged");
    change(&file).and_then(|()| file.sync_all()).expect("change");
    assert_content(&mnt.join(".snaps/before/file"), &data);
}

#[test]
fn a_short_chunk_is_not_padded_with_zeros() {
    let script = r#"find "$@" -path '*/far/*' -type f -perm 666 -size +1000k -print -exec truncate -s -500k {} +"#;
    survives(2, 8 * MIB, script, |_| Ok(()));
}

#[test]
fn a_lost_map_does_not_replace_saved_blocks() {
    survives(1, MIB, r#"find "$@" -name '*.map' -print -delete"#, |mut file| std::io::Write::write_all(&mut file, &content(1, MIB)));
}

#[test]
fn lost_blocks_are_repaired_before_more_are_saved() {
    survives(1, MIB, r#"find "$@" -name '*.data' -print -delete"#, |file| file.set_len(0));
}

#[test]
fn a_truncation_saves_data_that_the_primary_has_as_a_hole() {
    survives(1, MIB, r#"find "$1/file" -print -exec fallocate -p -o 256k -l 256k {} +"#, |file| file.set_len(0));
}

#[test]
fn lost_records_are_not_saved_again_from_the_live_state() {
    let mut lab = Lab::of(2);
    start_volume(&mut lab, 1, 2);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    let losses = ["-type l -regex '.*/[0-9a-f]*'", "-type l -name name", "-name '*.names'", "-name '*.data' -o -name '*.map'"];
    for lost in losses {
        shell(&mnt, "echo old > file; echo old > name");
        create(host, "before", "rep");
        shell(&mnt, "echo changed 1<> file; echo changed > new; mv new name; sync file name .");
        // The primary forgets what it has saved when it sees a new cut.
        shell(&mnt, "mkdir -p other");
        create(host, "other", "rep/other");
        let versions = primary_bricks(&lab, 1)[0].join(".brickraft/far");
        assert_ne!(shell(&versions, &format!(r"find . -path ./snapshots -prune -o \( {lost} \) -prune -print -exec rm -r {{}} +")), "");
        shell(&mnt, "echo 'changed again' 1<> file; rm name; sync file .");
        assert_eq!(shell(&mnt, "cat .snaps/before/file .snaps/before/name"), "old\nold\n", "{lost}");
        host.ok(&["volume", "snapshot", "delete", "all"]);
        wait_for("the trim", HEAL, || shell(&versions, "ls -I snapshots").is_empty().then_some(()));
    }
}

#[test]
fn a_removed_file_is_kept_although_a_primary_without_seals_has_lost_its_record() {
    let mut lab = Lab::of(2);
    start_volume_with(&mut lab, 1, 2, &["--format-level", "4"]);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    shell(&mnt, "echo old > file; sync file .");
    create(host, "before", "rep");
    shell(&mnt, "chmod 600 file; sync file");
    let versions = primary_bricks(&lab, 1)[0].join(".brickraft/far");
    assert_ne!(shell(&versions, "find . -path ./snapshots -prune -o -type l -regex '.*/[0-9a-f]*' -print -exec rm {} +"), "");
    shell(&mnt, "rm file; sync .");
    assert_eq!(shell(&mnt, "cat .snaps/before/file"), "old\n");
}

#[test]
fn a_file_with_a_broken_seal_is_repaired_before_it_is_saved() {
    let mut lab = Lab::of(2);
    start_volume(&mut lab, 1, 2);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    shell(&mnt, "echo old > file; chmod 600 file; sync file .");
    create(host, "before", "rep");
    let primary = primary_bricks(&lab, 1);
    // With the name in the mount's cache, the removal needs no lookup, which would have the file repaired first.
    shell(&mnt, "stat file");
    std::fs::set_permissions(primary[0].join("file"), PermissionsExt::from_mode(0o666)).expect("chmod");
    std::fs::remove_file(mnt.join("file")).and_then(|()| File::open(&mnt)?.sync_all()).expect("remove");
    assert_eq!(shell(&mnt, "stat -c %a .snaps/before/file; cat .snaps/before/file"), "600\nold\n");
    assert_eq!(primary_bricks(&lab, 1), primary);
}

#[test]
fn a_block_without_a_good_copy_can_be_overwritten_and_stays_an_error_in_snapshots() {
    for copies in [1, 2] {
        let (mut lab, data) = (Lab::of(2), content(0, 300_000));
        start_volume(&mut lab, 1, copies);
        let host = &lab.hosts[0];
        let mnt = host.mount("h1", "rep", "mnt");
        write_durably(&mnt.join("file"), 0, &data).expect("write");
        create(host, "older", "rep");
        write_durably(&mnt.join("file"), 200_000, b"changed").expect("write");
        create(host, "newer", "rep");
        let bricks: Vec<_> = lab.hosts[..copies].iter().map(|host| host.path(host.brick("g0"))).collect();
        bricks.iter().for_each(|brick| rot(&brick.join("file"), 5000));
        File::create(mnt.join("file")).and_then(|file| file.sync_all()).expect("truncate");
        let check = |snapshot: &str| {
            let (file, mut page) = (File::open(mnt.join(".snaps").join(snapshot).join("file")).expect("open"), [0; 4096]);
            let error = file.read_exact_at(&mut page, 4096).expect_err("lost data was served");
            assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
            assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(4096)), Ok(4096), "a copy would skip it");
            for offset in [0, 8192, 65_536] {
                file.read_exact_at(&mut page, offset as u64).expect("the pages beside it were saved");
                assert!(page == data[offset..][..4096]);
            }
        };
        check("newer");
        delete(host, "newer");
        let maps = || run(command(["sh", "-c", "find .brickraft/far -name '*.map' || true"]).current_dir(&bricks[0])).lines().count();
        wait_for("the merge", HEAL, || (maps() == 1).then_some(()));
        check("older");
    }
}
