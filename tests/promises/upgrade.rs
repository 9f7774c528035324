//! Rolling upgrades: the servers of a released cluster are replaced one at a time, while old and new mounts write.

use crate::lab::{HEAL, Lab};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use crate::writer::{Writer, Written};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Names the directory that holds each released program as `brickraft-COMMIT.zst`.
const RELEASED: &str = "BRICKRAFT_RELEASED";

/// Unpacks the program of the release `commit` into `dir`.
fn unpack(commit: &str, dir: &Path) -> String {
    let released = std::env::var_os(RELEASED).unwrap_or_else(|| panic!("set {RELEASED} to the directory of the released programs"));
    let packed = Path::new(&released).join(format!("brickraft-{commit}.zst"));
    let program = dir.join("brickraft").to_str().expect("plain path").to_owned();
    run(command(["zstd", "--quiet", "--decompress", "-o", &program]).arg(packed));
    run(&mut command(["chmod", "+x", &program]));
    program
}

/// A cluster of the `old` program, with the volume `rep`.
fn released_cluster(old: &str) -> Lab {
    let mut lab = Lab::new();
    for host in &mut lab.hosts {
        old.clone_into(&mut host.program);
    }
    lab.start_cluster();
    lab.start_volume();
    lab
}

/// An old and a new mount of one volume on one host, each with a writer.
struct Mounts {
    old: PathBuf,
    new: PathBuf,
    writers: [Writer; 2],
}

impl Mounts {
    /// `host` must still have the old program, and has it afterwards.
    fn start(lab: &mut Lab, host: usize, volume: &str) -> Self {
        let host = &mut lab.hosts[host];
        let old = host.mount("h1,h2", volume, "mnt");
        let old_writer = Writer::start(old.join("old"));
        old_writer.goes_on(20);
        let released = std::mem::replace(&mut host.program, BRICKRAFT.to_owned());
        let new = host.mount("h2,h1", volume, "mnt2");
        host.program = released;
        Self { writers: [old_writer, Writer::start(new.join("new"))], old, new }
    }

    fn go_on(&self) {
        self.writers.iter().for_each(|writer| writer.goes_on(20));
    }

    /// No write failed, and both mounts see all of them.
    fn finish(self) -> [Written; 2] {
        self.writers.map(Writer::finish).map(|written| {
            written.assert_no_error();
            written.assert_kept(&self.old);
            written.assert_kept(&self.new);
            written
        })
    }
}

/// Restarts one server after the other with this build, and calls `recover` after each.
fn upgrade(lab: &mut Lab, recover: impl Fn(&Lab)) {
    for host in [2, 0, 1] {
        let host = &mut lab.hosts[host];
        assert!(host.server().stop(Duration::from_secs(30)), "{} did not stop cleanly", host.name);
        BRICKRAFT.clone_into(&mut host.program);
        host.start();
        recover(lab);
    }
}

/// From 0.2.0: a secured cluster, with a volume of one group and a volume of two.
#[test]
fn a_cluster_is_upgraded_one_server_at_a_time() {
    let dir = tempfile::tempdir().expect("make a directory");
    let mut lab = released_cluster(&unpack("70ebca2", dir.path()));
    let [a, b, c, d] = [(0, "wide-a"), (1, "wide-a"), (1, "wide-b"), (2, "wide-b")].map(|(host, name)| lab.hosts[host].brick_name(name));
    lab.hosts[0].ok(&["cluster", "secure"]);
    lab.hosts[0].ok(&["volume", "create", "wide", "replica", "2", &a, &b, &c, &d]);
    lab.hosts[0].ok(&["volume", "start", "wide"]);
    // As the manual does it. h2 is upgraded last, so the old program reads the reports of new servers too.
    let all_is_well = |lab: &Lab| {
        for host in &lab.hosts {
            wait_for(&format!("status on {}", host.name), HEAL, || host.output(&["status"]).status.success().then_some(()));
        }
    };
    all_is_well(&lab);
    let (rep, wide) = (Mounts::start(&mut lab, 2, "rep"), Mounts::start(&mut lab, 0, "wide"));
    // Puts the writers' files into both groups.
    run(command(["setfattr", "-n", "user.brickraft.spread", "-v", "1"]).arg(wide.old.join("old")).arg(wide.old.join("new")));
    upgrade(&mut lab, |lab| {
        all_is_well(lab);
        rep.go_on();
        wide.go_on();
    });
    wide.finish();
    let (old_mount, written) = (rep.old.clone(), rep.finish());
    lab.bricks_become_equal();
    // The released command verifies what it saves, and knows only its own format.
    let (backup, old) = (dir.path().join("store.db"), dir.path().join("brickraft"));
    lab.hosts[0].program = old.to_str().expect("plain path").into();
    lab.hosts[0].ok(&["snapshot", "save", backup.to_str().expect("plain path")]);
    BRICKRAFT.clone_into(&mut lab.hosts[0].program);
    add_group(&lab);
    written.iter().for_each(|written| written.assert_kept(&old_mount));
}

/// From 0.1.0, whose mounts know neither users, nor groups, nor credentials.
#[test]
fn a_cluster_is_upgraded_from_the_first_release() {
    let dir = tempfile::tempdir().expect("make a directory");
    let old = unpack("fa8ef5c", dir.path());
    let mut lab = released_cluster(&old);
    let rep = Mounts::start(&mut lab, 2, "rep");
    rep.go_on();
    upgrade(&mut lab, |lab| {
        lab.whole();
        rep.go_on();
    });
    let (old_mount, new_mount, written) = (rep.old.clone(), rep.new.clone(), rep.finish());
    lab.bricks_become_equal();
    shut_out(&lab, &old_mount, &new_mount);
    let [h1, _, h3] = &lab.hosts[..] else { panic!("three hosts") };
    h1.ok(&["volume", "reset", "rep", "server.root-squash"]);
    assert!(!try_to_add_group(&lab), "the old mount would not see the new group");
    h3.unmount("mnt");

    h1.ok(&["cluster", "secure"]);
    h1.ok(&["volume", "set", "rep", "client.ssl", "on"]);
    let refused = output(h1.command([&old, "mount", "h1:rep"]).arg(h1.dir.join("mnt")).args(["-o", &h1.log_option("mnt")]));
    assert!(!refused.status.success() && !h1.is_mounted("mnt"), "a mount without a credential was admitted");
    h1.ok(&["volume", "reset", "rep", "client.ssl"]);

    add_group(&lab);
    written.iter().for_each(|written| written.assert_kept(&new_mount));
}

fn try_to_add_group(lab: &Lab) -> bool {
    let more = [lab.hosts[1].brick_name("more"), lab.hosts[2].brick_name("more")];
    lab.hosts[0].output(&["volume", "add-brick", "rep", &more[0], &more[1]]).status.success()
}

/// Gives `rep` another group, and moves its share of the files there.
fn add_group(lab: &Lab) {
    let host = &lab.hosts[0];
    wait_for("add-brick", Duration::from_secs(30), || try_to_add_group(lab).then_some(()));
    host.ok(&["volume", "rebalance", "rep", "start"]);
    let status = || text(&host.output(&["volume", "rebalance", "rep", "status"]).stdout);
    wait_for("all has moved", Duration::from_secs(180), || status().contains("completed").then_some(()));
}

/// Where it matters who asks, a mount that does not say it may do nothing.
fn shut_out(lab: &Lab, old_mount: &Path, new_mount: &Path) {
    lab.hosts[0].ok(&["volume", "set", "rep", "server.root-squash", "on"]);
    wait_for("the old mount is refused", Duration::from_secs(10), || File::create(old_mount.join("old/log")).err());
    assert_eq!(std::fs::read_dir(new_mount).expect("the other one goes on").count(), 2);
}
