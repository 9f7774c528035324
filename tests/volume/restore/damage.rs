//! Restores and clones of a snapshot that has a block without a good copy.

use super::{one_server, paths, sh, snapshot, words};
use crate::bad_copies::{rot, wait_for_closed_regions};
use crate::support::{repeated, text};
use crate::writer::write_durably;
use serde_json::{Value, json};
use std::fs;
use std::ops::Range;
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
