//! Restores and clones of a snapshot that has a block without a good copy.

use super::{one_server, paths, sh, snapshot, words};
use crate::bad_copies::{rot, wait_for_closed_regions};
use crate::support::{repeated, text};
use crate::writer::write_durably;
use serde_json::{Value, json};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const FILES: usize = 5;
const DAMAGED: usize = 2;
const LEN: usize = 200_000;
/// The second page of the damaged file.
const GAP: Range<usize> = 4096..8192;

fn content(number: usize) -> Vec<u8> {
    repeated(format!("original {number}\n").as_bytes(), LEN)
}

#[test]
fn a_restore_and_a_clone_skip_only_a_damaged_block_and_name_its_file() {
    let (lab, mnt) = one_server(1);
    let (host, brick) = (&lab.hosts[0], lab.hosts[0].path(lab.hosts[0].brick("v0")));
    host.ok(&["volume", "set", "v", "features.expiry-time", "1"]);
    sh(&mnt, "mkdir t");
    (0..FILES).for_each(|n| write_durably(&mnt.join(format!("t/letter{n}")), &content(n)).expect("write"));
    snapshot(host, "create s v/t no-timestamp");
    sh(&mnt, &format!("for f in t/*; do dd if=/dev/zero of=$f bs={LEN} count=1 conv=notrunc,fsync status=none; done"));
    wait_for_closed_regions(&brick);
    let is_saved = |path: &Path| fs::read(path).is_ok_and(|data| data.starts_with(&content(DAMAGED)[..GAP.end]));
    let (saved, _) = paths(&brick).into_iter().find(|(path, kind)| kind.is_file() && is_saved(path)).expect("the saved blocks");
    rot(&saved, 5000);

    for (line, dir) in [("clone v/copy s", "copy"), ("restore s", "t")] {
        let (output, name) = (host.output(&words(line)), format!("/{dir}/letter{DAMAGED}"));
        assert!(!output.status.success() && text(&output.stderr).contains(&name), "{line}: {output:?}");
        let jobs = host.output(&[&["--json"], &words(&format!("jobs v/{dir}"))[..]].concat());
        let jobs: Value = serde_json::from_slice(&jobs.stdout).expect("JSON");
        assert!(jobs[0]["state"] == "done" && jobs[0]["damaged"] == json!([name]), "{jobs}");

        let top = host.mount("h1", "v", "mnt2").join(dir);
        for n in 0..FILES {
            let mut expected = content(n);
            if n == DAMAGED {
                expected[GAP].fill(0);
            }
            assert!(fs::read(top.join(format!("letter{n}"))).expect("read") == expected, "{line}: letter{n} differs");
        }
        write_durably(&top.join(format!("letter{DAMAGED}")), b"rewritten").expect("the directory is usable");
        host.unmount("mnt2");
    }
}

#[test]
fn a_restore_gets_past_files_that_the_brick_has_lost_or_cut_and_names_them() {
    let (lab, mnt) = one_server(1);
    let (host, brick) = (&lab.hosts[0], lab.hosts[0].path(lab.hosts[0].brick("v0")));
    let names = ["changed-cut", "deleted-cut", "deleted-lost", "intact", "dir/lost"];
    sh(&mnt, "mkdir dir");
    names.iter().enumerate().for_each(|(n, name)| write_durably(&mnt.join(name), &content(n)).expect("write"));
    let inodes = names.map(|name| fs::metadata(brick.join(name)).expect("stat").ino());
    snapshot(host, "create s v no-timestamp");
    sh(&mnt, "echo more >> changed-cut; rm deleted-* intact; sync changed-cut .");
    host.unmount("mnt");
    host.ok(&["volume", "stop", "v"]);
    let [changed, deleted, lost, _, live] = inodes;
    sh(&brick, &format!("truncate -s 1000 $(find . -inum {changed} -o -inum {deleted}); rm $(find . -inum {lost} -o -inum {live})"));
    host.ok(&["volume", "start", "v"]);
    let mnt = host.mount("h1", "v", "mnt");
    sh(&mnt, "ls .snaps/s/dir || true");

    let said = text(&host.output(&words("restore s")).stderr);
    assert!(["/changed-cut", "/deleted-cut", "/deleted-lost", "may be missing: /dir"].iter().all(|part| said.contains(part)), "{said}");
    assert!(fs::read(mnt.join("intact")).expect("read") == content(3));
    fs::read(mnt.join(".snaps/s/deleted-lost")).expect_err("the snapshot would show the zeros of the new file");
}

#[test]
fn the_lost_end_of_a_chunk_is_not_copied_as_a_hole() {
    let (lab, mnt) = one_server(2);
    let host = &lab.hosts[0];
    sh(&mnt, "for f in kept deleted; do { yes head | head -c 4M; yes chunk | head -c 4M; } > $f; done; sync kept deleted");
    snapshot(host, "create s v no-timestamp");
    sh(&mnt, "rm deleted; sync .");
    host.unmount("mnt");
    host.ok(&["volume", "stop", "v"]);
    sh(&host.path(host.brick("")), "truncate -s 100k $(find v0 v1 -type f -size +1M -exec grep -l chunk {} +)");
    host.ok(&["volume", "start", "v"]);
    let said = text(&host.output(&words("clone v/copy s")).stderr);
    assert!(said.contains("/copy/kept") && said.contains("/copy/deleted"), "{said}");
}
