//! Who is let in, from inside and from outside: docs/access.md.

use crate::lab::{Host, Lab};
use crate::support::{output, text, wait_for};
use crate::writer::Writer;
use brickraft_engine::types::NodeId;
use brickraft_fs::wire::BrickHello;
use brickraft_net::frame::{Preface, encode};
use brickraft_net::peers::{Kind, MemberHello};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// What must be said at once may take so long on a busy machine; a mount that hangs takes a minute.
const AT_ONCE: Duration = Duration::from_secs(20);

/// `rep` on h1 and h2. h3 is no server: a stranger.
pub fn two_servers() -> Lab {
    let mut lab = Lab::new();
    for host in &mut lab.hosts[..2] {
        host.start();
    }
    lab.hosts[0].ok(&["peer", "probe", "h2"]);
    let (a, b) = (lab.hosts[0].brick_name("brick"), lab.hosts[1].brick_name("brick"));
    lab.hosts[0].ok(&["volume", "create", "rep", "replica", "2", &a, &b]);
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab
}

/// Makes a credential on `host` and gives its file, which all hosts see.
pub fn credential(host: &Host, name: &str, more: &[&str]) -> String {
    let path = host.dir.join(format!("{name}.credential")).to_str().expect("plain path").to_owned();
    host.ok(&[&["credential", "create", name, "--output", &path], more].concat());
    assert_eq!(fs::metadata(&path).expect("the credential").permissions().mode() & 0o777, 0o600);
    path
}

/// The command is refused soon, in one line that has `expected` in it.
#[track_caller]
pub fn refused(host: &Host, words: &[&str], expected: &str) {
    let asked = Instant::now();
    let answer = host.output(words);
    let said = text(&answer.stderr);
    assert!(!answer.status.success(), "{words:?} was let in: {}", text(&answer.stdout));
    assert!(asked.elapsed() < AT_ONCE, "{words:?} took {:?}", asked.elapsed());
    assert!(said.contains(expected) && said.trim_end().lines().count() == 1, "{words:?}: {said}");
}

/// Whether h1 goes on listening to a stranger who greets it as h2's brick does.
fn listens_to_a_recording(lab: &Lab) -> bool {
    let info = lab.hosts[0].json(&["volume", "info", "rep"]);
    let id = |n: usize| u64::from_str_radix(info[0]["bricks"][n]["id"].as_str().expect("an id"), 16).expect("hexadecimal");
    let hello = postcard::to_vec(&BrickHello { from: id(1), to: id(0) }).expect("plain data");
    let file = lab.hosts[2].dir.join("recorded");
    fs::write(&file, [&Preface::Brick.bytes()[..], &encode(0, &hello, 0)].concat()).expect("write the recording");
    let script = format!("exec 3<>/dev/tcp/h1/24007; cat {} >&3; timeout 3 cat <&3", file.display());
    // timeout(1) says 124 when nobody hung up.
    output(&mut lab.hosts[2].command(["bash", "-c", &script])).status.code() == Some(124)
}

/// Greets h1 as its other member, h2, with a message behind; how often h1 has refused a member for want of a certificate.
fn greets_as_a_member(lab: &Lab) -> usize {
    let pool = lab.hosts[0].json(&["pool", "list"]);
    let id = |local: bool| {
        let node = pool.as_array().expect("servers").iter().find(|n| n["local"] == local).expect("a server");
        u64::from_str_radix(node["node"]["id"].as_str().expect("an id"), 16).expect("hexadecimal")
    };
    let log = || fs::read_to_string(lab.hosts[0].dir.join("server.log")).expect("read the server's log");
    let said = log();
    let cluster = said.split(" of cluster ").nth(1).and_then(|rest| rest.get(..16)).expect("the cluster's id");
    let cluster_id = u64::from_str_radix(cluster, 16).expect("hexadecimal");
    let hello = MemberHello { cluster_id, from: NodeId(id(false)), to: NodeId(id(true)), kind: Kind::Bricks };
    let hello = postcard::to_vec(&hello).expect("plain data");
    let file = lab.hosts[2].dir.join("member");
    fs::write(&file, [&Preface::Member.bytes()[..], &encode(0, &hello, 0), &encode(0, b"x", 0)].concat()).expect("write the recording");
    let script = format!("exec 3<>/dev/tcp/h1/2380; cat {} >&3; timeout 5 cat <&3", file.display());
    let _ = output(&mut lab.hosts[2].command(["bash", "-c", &script]));
    log().matches("rejected a member without its certificate").count()
}

#[test]
fn a_secure_cluster_is_changed_by_its_masters_alone() {
    let mut lab = two_servers();
    let writer = Writer::start(lab.hosts[1].mount("h1,h2", "rep", "mnt").join("file"));
    writer.goes_on(20);
    let [h1, h2, stranger] = &lab.hosts[..] else { panic!("three hosts") };
    stranger.ok(&["--server", "h1", "volume", "start", "rep", "force"]);
    assert!(listens_to_a_recording(&lab), "an open cluster believes what is said");
    assert_eq!(greets_as_a_member(&lab), 0);
    h1.ok(&["cluster", "secure"]);
    assert!(h1.ok(&["cluster", "secure"]).contains("already"));
    writer.goes_on(20);

    refused(stranger, &["--server", "h1", "volume", "stop", "rep"], "the cluster is secured");
    stranger.ok(&["--server", "h1", "volume", "info", "rep"]);
    h2.ok(&["volume", "start", "rep", "force"]);
    let nobody = h1
        .command(["setpriv", "--reuid", "65534", "--clear-groups", &h1.program, "volume", "start", "rep", "force"])
        .output()
        .expect("run");
    assert!(text(&nobody.stderr).contains("sudo"), "{}", text(&nobody.stderr));

    let laptop = credential(h1, "laptop", &[]);
    let reader = credential(h2, "reader", &["--read-only"]);
    refused(h1, &["credential", "create", "laptop"], "already");
    stranger.ok(&["--server", "h2", "--credential", &laptop, "volume", "start", "rep", "force"]);
    refused(stranger, &["--server", "h1", "--credential", &reader, "volume", "stop", "rep"], "read-only");
    h1.ok(&["credential", "revoke", "laptop"]);
    refused(stranger, &["--server", "h1", "--credential", &laptop, "volume", "stop", "rep"], "revoked");

    // Members and bricks speak TLS only, after a moment in which all learn of it.
    std::thread::sleep(Duration::from_secs(4));
    assert!(!listens_to_a_recording(&lab), "a secure one wants a proof");
    assert_eq!(greets_as_a_member(&lab), 1);
    writer.goes_on(20);
    // A server that comes later gets its certificate with the probe, and all of them come back after a restart.
    lab.hosts[2].start();
    lab.hosts[0].ok(&["peer", "probe", "h3"]);
    for host in 0..3 {
        assert!(lab.hosts[host].server().stop(Duration::from_secs(30)), "a server did not end well");
        lab.hosts[host].start();
        lab.whole();
        writer.goes_on(20);
    }
    lab.hosts[2].ok(&["volume", "start", "rep", "force"]);
    writer.finish().assert_no_error();
    for host in &lab.hosts {
        let access = host.data.join("access");
        let mode = |path: &Path| fs::metadata(path).expect("look").permissions().mode() & 0o777;
        assert_eq!(mode(&access), 0o700);
        for file in fs::read_dir(&access).expect("read").flatten() {
            assert_eq!(mode(&file.path()), 0o600, "{}", file.path().display());
        }
        let log = fs::read_to_string(host.dir.join("server.log")).expect("read the server's log");
        assert!(!log.contains("PRIVATE KEY") && !log.contains("sealing_key"), "{} tells a secret", host.name);
    }
}

#[test]
fn the_table_of_who_may_do_what_holds() {
    let lab = two_servers();
    let [h1, _, stranger] = &lab.hosts[..] else { panic!("three hosts") };
    h1.ok(&["cluster", "secure"]);
    let (full, reader) = (credential(h1, "full", &[]), credential(h1, "reader", &["--read-only"]));
    let from: [(&Host, &[&str]); 4] = [
        (h1, &[]),
        (stranger, &["--server", "h1", "--credential", &full]),
        (stranger, &["--server", "h1", "--credential", &reader]),
        (stranger, &["--server", "h1"]),
    ];
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/access.md")).expect("read the page");
    let rows = page.lines().skip_while(|line| !line.starts_with("| command |")).skip(2).take_while(|line| line.starts_with('|'));
    let mut tried = 0;
    h1.ok(&["volume", "profile", "rep", "start"]);
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        for ((host, flags), promised) in from.iter().zip(&cells[2..6]) {
            let words: Vec<&str> = flags.iter().copied().chain(cells[1].split(' ')).collect();
            let answer = host.output(&words);
            assert_eq!(answer.status.success(), promised.starts_with("yes"), "{words:?}: {}{}", text(&answer.stdout), text(&answer.stderr));
            tried += 1;
        }
    }
    assert!(tried >= 40, "the table has {tried} cells");
}

#[test]
fn file_names_are_shown_only_to_those_who_may_mount() {
    let mut lab = Lab::with_volume();
    lab.hosts[0].ok(&["cluster", "secure"]);
    let (allowed, other) = (credential(&lab.hosts[0], "allowed", &["--read-only"]), credential(&lab.hosts[0], "other", &["--read-only"]));
    lab.hosts[0].ok(&["volume", "set", "rep", "client.ssl", "on", "auth.ssl-allow", "allowed"]);
    let mounted = lab.hosts[2].mount_with("h1,h3", "rep", "mnt", &format!("credential={allowed}"));
    lab.hosts[1].kill();
    crate::writer::write_durably(&mounted.join("layoffs"), b"content").expect("write");
    let remote = &lab.hosts[2];
    let shows = |flags: &[&str], words: &[&str]| text(&remote.output(&[&["--server", "h1"], flags, words].concat()).stdout);
    for words in [&["volume", "heal", "rep", "info"][..], &["volume", "top", "rep", "write"]] {
        wait_for("the name is listed", AT_ONCE, || shows(&["--credential", &allowed], words).contains("layoffs").then_some(()));
        for flags in [&[][..], &["--json"], &["--credential", &other]] {
            assert!(!shows(flags, words).contains("layoffs"), "{flags:?} {words:?}");
        }
    }
    assert!(shows(&[], &["volume", "heal", "rep", "info"]).contains("out of sync"), "the state stays public");
}

#[test]
fn a_new_authority_takes_over_while_all_runs() {
    let mut lab = two_servers();
    refused(&lab.hosts[0], &["cluster", "rotate"], "cluster secure");
    lab.hosts[0].ok(&["cluster", "secure"]);
    let old = credential(&lab.hosts[0], "old", &[]);
    let writer = Writer::start(lab.hosts[2].mount_with("h1,h2", "rep", "mnt", &format!("credential={old}")).join("file"));
    writer.goes_on(20);
    lab.hosts[1].ok(&["cluster", "rotate"]);
    writer.goes_on(20);
    // Both kinds of certificates are good, also on connections that are made anew.
    assert!(lab.hosts[0].server().stop(Duration::from_secs(30)), "the server did not end well");
    lab.hosts[0].start();
    lab.hosts[1].wait_for_bricks("rep", |bricks| bricks.len() == 2);
    writer.goes_on(20);
    let [h1, h2, stranger] = &lab.hosts[..] else { panic!("three hosts") };
    stranger.ok(&["--server", "h1", "--credential", &old, "volume", "start", "rep", "force"]);
    assert!(h1.ok(&["credential", "list"]).contains("recreate it"));
    // The mount's file is replaced, and the old authority with its last credential is gone.
    h1.ok(&["credential", "revoke", "old"]);
    fs::remove_file(&old).expect("remove the old file");
    assert_eq!(credential(h1, "old", &[]), old);
    assert!(!h2.ok(&["credential", "list"]).contains("recreate it"));
    writer.goes_on(20);
    writer.finish().assert_no_error();
}

/// A mount is refused at once, with words that name the remedy.
#[track_caller]
fn no_mount(host: &Host, program: &str, options: &str, expected: &str) {
    let asked = Instant::now();
    let on = host.dir.join("mnt2");
    let words = [program, "mount", "h1:rep", on.to_str().expect("plain path"), "-o", options];
    let answer = output(&mut host.command(words));
    assert!(!answer.status.success() && !host.is_mounted("mnt2"), "-o {options} was let in");
    assert!(text(&answer.stderr).contains(expected), "-o {options}: {}", text(&answer.stderr));
    assert!(asked.elapsed() < AT_ONCE, "-o {options} took {:?}", asked.elapsed());
}

#[test]
fn mounts_show_the_certificate_that_the_volume_asks_for() {
    let mut lab = two_servers();
    lab.hosts[2].start();
    let [h1, _, outside] = &lab.hosts[..] else { panic!("three hosts") };
    for host in [h1, outside] {
        // h3 has a cluster of its own.
        host.ok(&["cluster", "secure"]);
    }
    refused(h1, &["peer", "probe", "h3"], "a secured cluster of its own");
    let (good, other) = (credential(h1, "good", &["--read-only"]), credential(h1, "other", &[]));
    let foreign = credential(outside, "good", &[]);
    let with = |file: &str| format!("{},credential={file}", outside.log_option("mnt2"));
    let plain = outside.mount("h1,h2", "rep", "mnt");
    crate::writer::write_durably(&plain.join("file"), b"content").expect("write before");

    h1.ok(&["volume", "set", "rep", "client.ssl", "on"]);
    assert!(h1.ok(&["volume", "status", "rep"]).contains("May mount: clients with a credential"));
    let asked = Instant::now();
    // Under its lease the mount could still defer a write.
    wait_for("the mount's lease ends", AT_ONCE, || fs::read(plain.join("file")).err());
    let gone = fs::write(plain.join("file"), "changed").expect_err("a mount without a certificate goes on");
    assert!(asked.elapsed() < AT_ONCE, "it hangs for {:?}: {gone}", asked.elapsed());
    outside.unmount("mnt");
    no_mount(outside, &outside.program, &outside.log_option("mnt2"), "credential create NAME");
    no_mount(outside, &outside.program, &with(&foreign), "another cluster");
    no_mount(outside, &outside.program, &with("/etc/hosts"), "holds no key");

    let mounted = outside.mount_with("h1,h2", "rep", "mnt", &format!("credential={good}"));
    assert_eq!(fs::read(mounted.join("file")).expect("read"), b"content");
    let large: Vec<u8> = (0..9_000_000_u32).map(|n| (n % 251) as u8).collect();
    fs::write(mounted.join("large"), &large).expect("write what takes many records of TLS");
    assert!(fs::read(mounted.join("large")).expect("read") == large, "TLS changes what is written");
    let file = fs::File::open(mounted.join("large")).expect("open");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("drop its pages");
    assert!(fs::read(mounted.join("large")).expect("read") == large, "TLS changes what is read");

    h1.ok(&["volume", "set", "rep", "auth.ssl-allow", "good"]);
    no_mount(outside, &outside.program, &with(&other), "does not allow the credential other");
    crate::writer::write_durably(&mounted.join("file"), b"changed").expect("write with the one that is allowed");
    h1.ok(&["credential", "revoke", "good"]);
    let asked = Instant::now();
    // Under a lease the mount may defer a write, so only its fsync is sure to reach a server.
    crate::writer::write_durably(&mounted.join("file"), b"again").expect_err("a revoked credential is good for nothing");
    assert!(asked.elapsed() < AT_ONCE, "it hangs for {:?}", asked.elapsed());
}
