//! What is healed, and what is told of it, while nobody types a command.

use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, Daemon, command, output, run, text, wait_for};
use crate::writer;
use std::fs;

/// The number behind `key` of the brick on host `of`, in the text of a `volume heal` command.
fn entries(lab: &Lab, words: &[&str], key: &str, of: usize) -> Option<u64> {
    let brick = format!("Brick {}", lab.hosts[of].brick_name("brick"));
    let all = lab.hosts[2].ok(&[&["volume", "heal", "rep"][..], words].concat());
    let lines = all.lines().skip_while(|l| *l != brick).skip(1).take_while(|l| !l.starts_with("Brick "));
    lines.filter_map(|l| l.strip_prefix(key)).find_map(|n| n.trim().split(' ').next()?.parse().ok())
}

/// Bits rot on one brick, which moves neither size nor mtime: it is found and mended from the other copy.
fn rotten(of: impl FnOnce(&Lab) -> usize, [level, attribute, report]: [&str; 3]) {
    let lab = Lab::with_cluster();
    lab.start_volume_with(&["--format-level", level]);
    for (option, value) in [("features.expiry-time", "1"), ("features.scrub-freq", "minute")] {
        lab.hosts[2].ok(&["volume", "set", "rep", option, value]);
    }
    let mnt = lab.hosts[2].mount("h1", "rep", "mnt");
    let content = writer::content(5);
    fs::write(mnt.join("rotten"), &content).expect("write");
    lab.hosts[2].unmount("mnt");
    let path = lab.brick_dir(of(&lab)).join("rotten");
    wait_for("the file has checksums", HEAL, || rustix::fs::getxattr(&path, attribute, &mut [0; 256][..]).is_ok().then_some(()));
    let mtime = path.metadata().and_then(|m| m.modified()).expect("its mtime");
    let to = format!("of={}", path.display());
    run(&mut command(["dd", "if=/dev/urandom", &to, "bs=1", "count=16", "seek=4000", "conv=notrunc", "status=none"]));
    fs::File::options().write(true).open(&path).and_then(|f| f.set_modified(mtime)).expect("set its mtime back");
    assert!(fs::read(&path).expect("read") != content);
    wait_for("the brick is mended", HEAL, || (fs::read(&path).expect("read") == content).then_some(()));
    let mnt = lab.hosts[2].mount("h1", "rep", "mnt");
    assert!(fs::read(mnt.join("rotten")).expect("read") == content, "the altered copy won");
    let told = || crate::support::text(&lab.hosts[2].output(&["status", "--json"]).stdout);
    wait_for("the repair is reported", HEAL, || told().contains(report).then_some(()));
}

/// A format level, the attribute with its checksums, and how it reports a repair.
const BLOCKS: [&str; 3] = ["4", "trusted.brickraft.ck", "was repaired"];
const SIGNATURES: [&str; 3] = ["3", "trusted.brickraft.sum", "scrub: 1 objects differ"];

/// The cases run together, because each mostly waits for the next round of the background scrub.
#[test]
fn the_background_scrub_repairs_bit_rot_on_either_copy() {
    std::thread::scope(|scope| {
        for kind in [BLOCKS, SIGNATURES] {
            scope.spawn(move || rotten(Lab::primary, kind));
            scope.spawn(move || rotten(|lab| 1 - lab.primary(), kind));
        }
    });
}

/// While a brick's server is down, every page tells how much waits for it, and none does once it is healed.
#[test]
fn what_waits_for_a_brick_is_told_everywhere() {
    let mut lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    let away = 1 - lab.primary();
    lab.hosts[away].kill();
    wait_for("it is out of sync", HEAL, || (entries(&lab, &["info"], "Number of entries:", away)? > 0).then_some(()));
    for n in 0..50 {
        writer::write_durably(&mnt.join(format!("new-{n}")), &writer::content(n)).expect("write");
    }
    let info = lab.hosts[2].ok(&["volume", "heal", "rep", "info"]);
    assert!(info.contains("\n/new-0\n") && info.contains("\n/new-49\n"), "{info}");
    let metrics = |lab: &Lab| {
        let primary = 1 - away;
        let page = text(&output(&mut lab.hosts[primary].command(["curl", "-s", "http://127.0.0.1:2379/metrics"])).stdout);
        let line = format!("brickraft_heal_entries{{volume=\"rep\",brick=\"{}\"}}", lab.hosts[away].brick_name("brick"));
        page.lines().find_map(|l| l.strip_prefix(&line)?.trim().parse::<u64>().ok())
    };
    let everywhere = |lab: &Lab| {
        let status = lab.hosts[2].json(&["volume", "status", "rep"]);
        [
            entries(lab, &["info"], "Number of entries:", away),
            entries(lab, &["info", "summary"], "Total Number of entries:", away),
            entries(lab, &["statistics", "heal-count"], "Number of entries:", away),
            status[0]["bricks"][away]["entries"].as_u64(),
            metrics(lab),
        ]
    };
    // 50 files and the root; the page is a second old at most.
    wait_for("all say the same", HEAL, || (everywhere(&lab) == [Some(51); 5]).then_some(()));
    // One who waits for the heal on a terminal, and one whose output goes to a file.
    let line = format!("{BRICKRAFT} volume heal rep --wait");
    let on_terminal = ["env", "TERM=xterm", "script", "-qefc", &format!("stty cols 200; {line}"), "/dev/null"];
    let mut bar = Daemon::spawn(lab.hosts[2].command(on_terminal), &lab.hosts[2].dir.join("bar.log"));
    let mut plain = Daemon::spawn(lab.hosts[2].command(["sh", "-c", &line]), &lab.hosts[2].dir.join("plain.log"));
    plain.wait_line(&format!("heal rep: waiting for {}", lab.hosts[away].brick_name("brick")), HEAL);
    wait_for("a bar", HEAL, || bar.log().contains("] waiting for h").then_some(()));
    assert!(!lab.hosts[2].output(&["volume", "scrub", "rep", "--wait"]).status.success(), "one copy was not scrubbed");
    lab.hosts[away].start();
    for waits in [&mut bar, &mut plain] {
        assert!(waits.ended_well(HEAL) && waits.log().matches("Status: in sync").count() == 2, "{}", waits.log());
    }
    assert!(!plain.log().contains(['\r', '\x1b']), "{:?}", plain.log());
    assert!(!lab.hosts[2].ok(&["volume", "scrub", "rep", "--wait"]).contains("Heal: scrub"));
    wait_for("nothing is left", HEAL, || (everywhere(&lab) == [Some(0); 5]).then_some(()));
}
