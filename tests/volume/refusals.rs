//! Wrong input: one clear line and a non-zero exit, and JSON on request.

use crate::lab::{HEAL, Host, Lab};
use crate::support::{BRICKRAFT, output, run, text};
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, ask};
use brickraft_net::frame::HEAD_BYTES_MAX;
use serde_json::Value;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// `words` are refused with one line that has `expected` in it.
#[track_caller]
fn refused(host: &Host, words: &[&str], expected: &str) {
    let plain = host.output(words);
    let said = text(&plain.stderr);
    assert!(!plain.status.success(), "{words:?} was not refused: {}{said}", text(&plain.stdout));
    assert_eq!(said.trim_end().lines().count(), 1, "{words:?}: not one line:\n{said}");
    assert!(said.to_lowercase().contains(&expected.to_lowercase()), "{words:?}: {said}");
    let json = output(host.command([BRICKRAFT, "--json"]).args(words));
    let value: Value = serde_json::from_slice(&json.stdout).unwrap_or_else(|e| panic!("{words:?}: {e}: {}", text(&json.stdout)));
    assert!(!json.status.success() && value["error"].as_str().is_some_and(|e| !e.contains('\n')), "{words:?}: {value}");
}

fn pair<'a>(name: &'a str, x: &'a str, y: &'a str) -> [&'a str; 7] {
    ["volume", "create", name, "replica", "2", x, y]
}

/// Removes /sbin/mount.brickraft if this test made it.
struct Helper(PathBuf);

impl Helper {
    fn install() -> Option<Self> {
        let path = Path::new("/sbin/mount.brickraft");
        if path.symlink_metadata().is_ok() {
            return None;
        }
        symlink(BRICKRAFT, path).expect("install the mount helper");
        Some(Self(path.into()))
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[test]
fn wrong_input_gets_one_clear_line() {
    let mut lab = Lab::new();
    let h1 = &lab.hosts[0];
    refused(h1, &["peer", "status"], "is `brickraft server` running there?");
    for host in &mut lab.hosts[..2] {
        host.start();
    }
    let h1 = &lab.hosts[0];
    peers(&lab);
    let (a, b) = (h1.brick_name("a"), lab.hosts[1].brick_name("b"));
    let on_root = format!("h1:{}", h1.dir.join("on-root").display());
    let (c, d) = (h1.brick_name("c"), lab.hosts[1].brick_name("d"));

    refused(h1, &pair("rep", &a, "h9:/x"), "h9");
    refused(h1, &pair("rep", &a, "h3:/x"), "h3 is not in 'Peer in Cluster' state");
    refused(h1, &pair("rep", &a, "h2:relative"), "Wrong brick type");
    refused(h1, &pair("rep", &a, "h2:/a/../b"), "must not contain");
    refused(h1, &pair("rep", &a, &a), "duplicate");
    refused(h1, &pair("rep", &a, &c), "on the same server");
    refused(h1, &pair("rep", &on_root, &b), "in the root partition");
    refused(h1, &["volume", "create", "rep", "replica", "2", &a], "not a multiple of replica count");
    refused(h1, &["volume", "create", "rep", "replica", "2", &a, &b, &c], "not a multiple of replica count");
    refused(h1, &["volume", "create", "rep", "replica", "two", &a, &b], "two");
    for name in ["a/b", "a b", "ü", "a:b", "-x", "", "all", &"x".repeat(300)] {
        refused(h1, &pair(name, &a, &b), "");
    }
    // Nothing of the refused attempts is left in the way.
    h1.json(&pair("rep", &a, &b));
    refused(h1, &pair("rep", &c, &d), "already exists");
    refused(h1, &pair("other", &a, &d), "already part of a volume");
    for verb in ["start", "stop", "delete", "info", "status", "heal", "scrub"] {
        refused(h1, &["volume", verb, "nosuch"], "nosuch");
    }
    refused(h1, &["volume", "stop", "rep"], "not in the started state");
    refused(h1, &["volume", "status", "rep"], "not started");
    refused(h1, &["volume", "frobnicate"], "");
    mounts(&lab);

    let forced = format!("h2:{}", lab.hosts[1].dir.join("on-root").display());
    h1.ok(&["volume", "create", "forced", "replica", "2", &on_root, &forced, "force"]);
    h1.json(&["volume", "start", "forced"]);
    for words in [
        &["volume", "info"][..],
        &["volume", "status"],
        &["volume", "list"],
        &["peer", "status"],
        &["pool", "list"],
        &["volume", "heal", "rep", "info"],
    ] {
        h1.json(words);
    }
    refused(h1, &["volume", "start", "rep"], "already started");
    refused(h1, &["volume", "delete", "rep"], "has been started");
    refused(h1, &["peer", "detach", "h2"], "hosts one or more bricks");
    h1.json(&["volume", "stop", "rep"]);
    h1.json(&["volume", "delete", "rep"]);
    // A deleted volume's bricks are free again, but its files are not mistaken for a new volume's.
    refused(h1, &pair("again", &a, &b), "not empty");
    for (host, brick) in [(0, "a"), (1, "b")] {
        std::fs::remove_file(lab.hosts[host].path(lab.hosts[host].brick(brick)).join("file")).expect("the volume's file stayed");
    }
    h1.json(&pair("again", &a, &b));
}

fn peers(lab: &Lab) {
    let h1 = &lab.hosts[0];
    refused(h1, &["peer", "probe", "h9"], "unknown host h9");
    refused(h1, &["peer", "probe", "h3"], "not connected");
    refused(h1, &["peer", "probe", "a b"], "not a host name");
    refused(h1, &["peer", "detach", "h2"], "not part of cluster");
    h1.json(&["peer", "probe", "h2"]);
    // Both are called by their names, whichever is asked, and nobody took the other for a stranger meanwhile.
    for (host, peer) in [(&lab.hosts[0], "h2"), (&lab.hosts[1], "h1")] {
        let peers = host.ok(&["peer", "status"]);
        assert!(peers.contains(&format!("Hostname: {peer}\n")), "{peers}");
        let log = std::fs::read_to_string(host.dir.join("server.log")).expect("read the server's log");
        assert!(!log.contains(" ERROR "), "{log}");
    }
    assert!(h1.json(&["peer", "probe", "h2"])["note"].as_str().is_some_and(|n| n.contains("already in peer list")));
    assert!(h1.json(&["peer", "probe", "h1"])["note"].as_str().is_some_and(|n| n.contains("not needed")));
}

fn mounts(lab: &Lab) {
    let h1 = &lab.hosts[0];
    let mnt = h1.dir.join("mnt").to_str().expect("plain path").to_owned();
    refused(h1, &["mount", "h1:rep", &mnt], "not started");
    h1.json(&["volume", "start", "rep"]);
    refused(h1, &["mount", "h1:nosuch", &mnt], "nosuch");
    refused(h1, &["mount", "h9:rep", &mnt], "h9");
    refused(h1, &["mount", "rep", &mnt], "not HOST:VOLUME");
    refused(h1, &["mount", "h1:rep", "/nosuch"], "/nosuch");
    refused(h1, &["mount", "h1:rep", "/etc/hosts"], "not a directory");
    refused(h1, &["mount", "h1:rep", &mnt, "-o", "frobnicate"], "frobnicate");
    let helper = Helper::install();
    run(&mut h1.command(["mount", "-t", "brickraft", "-o", &h1.log_option("mnt"), "h1:rep", &mnt]));
    drop(helper);
    assert!(h1.is_mounted("mnt"));
    refused(h1, &["mount", "h1:rep", &mnt], "already mounted");
    std::fs::write(h1.path(&mnt).join("file"), "content").expect("write through mount(8)'s mount");
    h1.unmount("mnt");
    h1.wait_in_sync("rep");
    let again = h1.mount("h2", "rep", "mnt");
    assert_eq!(std::fs::read(again.join("file")).expect("read"), b"content");
    h1.unmount("mnt");
}

/// The thread that executes commands also renews the server's lease.
#[test]
fn a_silent_name_server_holds_up_only_the_command_that_asks_it() {
    let lab = Lab::with_volume();
    let host = &lab.hosts[0];
    let name_server = host.in_network(|| std::net::UdpSocket::bind("127.0.0.1:53")).expect("bind the name server");
    name_server.set_read_timeout(Some(HEAL)).expect("set a time-out");
    std::thread::scope(|scope| {
        let create = scope.spawn(|| host.output(&["volume", "create", "other", "misspelt:/brick"]));
        let mut query = [0; 512];
        let mut received = name_server.recv_from(&mut query).expect("the server asks for the name");
        host.ok(&["volume", "info", "rep"]);
        assert!(!create.is_finished(), "the other command had to wait for the name server");
        name_server.set_read_timeout(Some(std::time::Duration::from_millis(100))).expect("set a time-out");
        while !create.is_finished() {
            // The query, marked as a response that says "no such name".
            query[2..4].copy_from_slice(&[0x81, 0x83]);
            name_server.send_to(&query[..received.0], received.1).expect("answer");
            received = name_server.recv_from(&mut query).unwrap_or(received);
        }
        assert!(text(&create.join().expect("the command").stderr).contains("its name cannot be resolved"));
    });
}

#[test]
fn requests_and_answers_that_exceed_a_frame_are_refused() {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let stop = |bytes: usize| Ask::VolumeStop { name: "v".repeat(bytes) };
    let longest = HEAD_BYTES_MAX - serde_json::to_vec(&stop(0)).expect("JSON").len();
    // The refusal quotes the name.
    for (bytes, what) in [(longest, "the answer has"), (longest + 1, "the request has")] {
        let answer = lab.hosts[0].in_network(|| ask::<Value>("127.0.0.1:24007", &stop(bytes), ANSWER_TIMEOUT));
        let refusal = answer.expect_err("no such volume").to_string();
        assert!(refusal.starts_with(what), "{refusal:.200}");
    }
    lab.hosts[0].ok(&["volume", "list"]);
}
