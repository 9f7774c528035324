//! A volume gets room and loses some while it is used.

use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, command, fsx, run, short_or_soak, text};
use crate::tree;
use crate::writer::Writer;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const FSX_SECONDS: u64 = 12;

/// Waits until no data moves any more.
pub fn settled(lab: &Lab) {
    let waits = ["timeout", &HEAL.as_secs().to_string(), BRICKRAFT, "volume", "rebalance", "rep", "status", "--wait"];
    run(&mut lab.hosts[2].command(waits));
    let status = lab.hosts[2].json(&["volume", "rebalance", "rep", "status"]);
    assert_eq!(status["rebalance"]["state"], "completed", "{status}");
}

/// The volume's files in a brick.
fn files_in(brick: &Path) -> usize {
    // What directories of other buckets name stands apart; the index has one more link to each.
    let all = run(command(["find"]).arg(brick).args(["-type", "f"]));
    all.lines().filter(|path| !path.contains("/.brickraft/") || path.contains("/.brickraft/far/")).count()
}

/// Whoever works beside a test ends with it, also when it fails.
struct Beside<'a>(&'a AtomicBool);

impl Drop for Beside<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_volume_grows_and_shrinks_under_load_while_servers_are_killed() {
    let mut lab = Lab::with_volume();
    let staged = lab.hosts[2].dir.join("staged");
    run(command(["cp", "-a"]).arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")).arg(&staged));
    // A directory goes to a group whole, by chance. With so many each group gets some.
    for n in 0..64 {
        let dir = staged.join(format!("share-{n}"));
        fs::create_dir(&dir).and_then(|()| fs::write(dir.join("one"), "1")).and_then(|()| fs::write(dir.join("two"), "2")).expect("stage");
    }
    let mnt = lab.hosts[0].mount("h1,h2,h3", "rep", "mnt");
    let looks = lab.hosts[2].mount("h3,h1", "rep", "mnt");
    run(lab.hosts[0].command(["cp", "-a"]).arg(&staged).arg(lab.hosts[0].dir.join("mnt/tree")));
    let expected = tree::files(&looks.join("tree"));
    let (h1, h2, h3) = (lab.hosts[0].brick_name("more"), lab.hosts[1].brick_name("more"), lab.hosts[2].brick_name("more"));

    // One more group, and then the first one goes.
    for (number, words) in [vec!["add-brick", "rep", &h2, &h3], vec!["remove-brick", "rep"]].into_iter().enumerate() {
        let first = [lab.hosts[0].brick_name("brick"), lab.hosts[1].brick_name("brick")];
        let begin: Vec<&str> = ["volume"].into_iter().chain(words).collect();
        if number == 0 {
            lab.hosts[0].ok(&begin);
            lab.hosts[0].ok(&["volume", "rebalance", "rep", "start"]);
        } else {
            let all = begin.into_iter().chain(first.iter().map(String::as_str)).chain(["start"]);
            lab.hosts[0].ok(&all.collect::<Vec<_>>());
        }
        let (writer, over) = (Writer::start(mnt.join(format!("work{number}"))), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let _beside = Beside(&over);
            scope.spawn(|| {
                let artifacts = tempfile::tempdir().expect("temporary directory");
                fsx(&mnt.join(format!("fsx{number}")), artifacts.path(), FSX_SECONDS);
            });
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    assert_eq!(tree::files(&looks.join("tree")), expected, "who lists it misses nothing");
                    std::thread::sleep(std::time::Duration::from_millis(short_or_soak(300, 0)));
                }
            });
            // The server that leads the store moves the data: it is one of these.
            for host in [0, 1] {
                std::thread::sleep(std::time::Duration::from_secs(4));
                lab.hosts[host].kill();
                lab.hosts[host].start();
                lab.hosts[2].wait_in_sync("rep");
            }
            settled(&lab);
        });
        let written = writer.finish();
        written.assert_no_error();
        written.assert_kept(&looks);
        tree::assert_same(&lab.hosts[2], &staged, &lab.hosts[2].dir.join("mnt/tree"));
        assert!(files_in(&lab.hosts[2].path(lab.hosts[2].brick("more"))) > 10, "the new group has its share");
        if number == 1 {
            let commit = ["volume", "remove-brick", "rep", &first[0], &first[1], "commit"];
            lab.hosts[0].ok(&commit);
            assert_eq!(files_in(&lab.brick_dir(0)), 0, "the first group holds nothing");
            assert!(text(&lab.hosts[0].output(&commit).stderr).contains("Incorrect source brick"));
        }
    }
    // Its number is free again, and who mounts anew sees all.
    lab.hosts[0].ok(&["volume", "add-brick", "rep", &h1, &lab.hosts[1].brick_name("third")]);
    lab.hosts[0].unmount("mnt");
    lab.hosts[0].mount("h2", "rep", "mnt");
    tree::assert_same_to_rsync(&lab.hosts[0], &staged, &lab.hosts[0].dir.join("mnt/tree"));
}
