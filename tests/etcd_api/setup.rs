//! How members are set up: data directories, flags, variables, certificates, discovery.

use crate::servers::{PATIENCE, Servers, client, host, peer};
use crate::support::dev::enter;
use crate::support::{BRICKRAFT, Daemon, output, run, text, wait_for};
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// All files below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("read the directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

#[test]
fn what_others_wrote_is_refused_and_stays() {
    let mut s = Servers::new();
    let etcds = s.data(0).join("member/snap");
    std::fs::create_dir_all(&etcds).expect("create");
    std::fs::write(etcds.join("db"), "precious").expect("write");
    for command in [&mut s.server(0, &[]), &mut s.etcd(0, &[])] {
        let said = output(command);
        let words = text(&said.stderr);
        assert!(
            !said.status.success() && words.contains("data of an etcd member") && words.contains("brickraft migrate etcd --from"),
            "{words}"
        );
        assert_eq!(files(&s.data(0)), [etcds.join("db")]);
    }
    // What comes to lie there later is put aside with the rest when the server joins others.
    s.start(1, &[]);
    s.start(2, &[]);
    s.wait_leader(&[1]);
    s.wait_leader(&[2]);
    std::fs::write(s.data(2).join("member/precious"), "1").expect("write");
    let probe = ["peer", "probe", &host(2), "--server", &host(1)];
    run(&mut s.brickraft(&probe));
    s.ctl_in_time(2, &["put", "a", "1"]);
    assert_eq!(std::fs::read(s.data(2).join("member.left/precious")).expect("still there"), b"1");
    // `--server` says whose members are listed, and asks for no port.
    let listed = run(&mut s.brickraft(&["--server", &host(2), "--json", "member", "list"]));
    assert!(listed.contains(&peer(1)) && listed.starts_with('{'), "{listed}");
    // Nor does a socket take the place of a file.
    let file = s.dir.path().join("file");
    std::fs::write(&file, "1").expect("write");
    let said = output(&mut s.server(3, &["--listen-client-http-urls", &format!("unix://{}", file.display())]));
    assert!(!said.status.success() && text(&said.stderr).contains("is not a socket"), "{}", text(&said.stderr));
    assert_eq!(std::fs::read(&file).expect("still there"), b"1");
}

#[test]
fn flags_of_etcds_do_what_they_say() {
    let s = Servers::new();
    let log = s.dir.path().join("etcd.log");
    let flags = [
        format!("--log-outputs=stderr,{}", log.display()),
        format!("--listen-client-http-urls=http://{}:8080", host(0)),
        "--host-whitelist=store".into(),
        "--cors=http://a:1".into(),
        "--max-request-bytes=20971520".into(),
        "--wal-dir=/elsewhere".into(),
    ];
    let mut command = s.etcd(0, &flags.each_ref().map(String::as_str));
    for empty in ["NAME", "INITIAL_CLUSTER_STATE", "ELECTION_TIMEOUT", "AUTO_TLS", "PRE_VOTE", "DISCOVERY", "CONFIG_FILE"] {
        command.env(format!("ETCD_{empty}"), "");
    }
    let mut daemon = Daemon::spawn(command, &s.dir.path().join("log0"));
    daemon.wait_line("ready to serve client requests", PATIENCE);
    for told in ["--wal-dir has no effect", "exceeds the maximum; using 10485760"] {
        assert!(daemon.log().contains(told) && std::fs::read_to_string(&log).expect("a log").contains(told), "{told}: {}", daemon.log());
    }
    let ask = |name: &str, origin: &str| {
        let mut c = enter(&s.netns, ["curl", "-sSi", "--max-time", "10", "-H"]);
        run(c.arg(format!("Host: {name}")).arg("-H").arg(format!("Origin: {origin}")).arg(format!("http://{}:8080/version", host(0))))
    };
    assert!(ask("evil:8080", "http://a:1").starts_with("HTTP/1.1 421"));
    let allowed = "access-control-allow-origin: http://a:1";
    assert!(ask("store:8080", "http://a:1").contains(allowed) && ask("store", "http://a:1").starts_with("HTTP/1.1 200"));
    assert!(!ask("store", "http://b:1").contains("access-control-allow"));
    // Headers of 20 KB pass.
    let long = "x".repeat(20_000);
    let mut c = enter(&s.netns, ["curl", "-sS", "--max-time", "10", "--http2-prior-knowledge", "-H", "Host: store", "-H"]);
    assert!(run(c.arg(format!("token: {long}")).arg(format!("http://{}:2379/version", host(0)))).contains("etcdserver"));
    // The shortest lease outlasts an election.
    let granted = s.ctl(0, &["lease", "grant", "1"]);
    assert!(granted.contains("granted with TTL(2s)"), "{granted}");
    // Who prints to nobody ends quietly.
    for words in [&["member", "list", "--endpoints", &client(0)][..], &["--help"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let ended =
            s.brickraft(words).stdout(writer).stderr(Stdio::piped()).spawn().and_then(|child| child.wait_with_output()).expect("run");
        assert_eq!(text(&ended.stderr), "", "{words:?}");
    }
    assert!(daemon.stop(PATIENCE), "{}", daemon.log());
}

#[test]
fn clients_leave_files_for_the_peers() {
    let s = Servers::new();
    let mut command = enter(&s.netns, ["bash", "-c", "ulimit -S -n 64; ulimit -H -n 200; exec \"$0\" server \"$@\"", BRICKRAFT]);
    command.arg("--data-dir").arg(s.data(0));
    let mut daemon = Daemon::spawn(command, &s.dir.path().join("log0"));
    daemon.wait_line("ready", PATIENCE);
    let hold = "for i in $(seq 300); do exec {fd}<>/dev/tcp/127.0.0.1/2379 || exit 1; done; echo held; sleep 60";
    let mut idle = Daemon::spawn(enter(&s.netns, ["bash", "-c", &format!("ulimit -n 1000; {hold}")]), &s.dir.path().join("idle"));
    idle.wait_line("held", PATIENCE);
    wait_for("a word about it", PATIENCE, || daemon.log().contains("refusing clients").then_some(()));
    // The peers' port still answers.
    let version = run(&mut enter(&s.netns, ["curl", "-sS", "--max-time", "10", "http://127.0.0.1:2380/version"]));
    assert!(version.contains("etcdserver"), "{version}");
    idle.kill();
    s.ctl_in_time(0, &["put", "a", "1"]);
    assert!(daemon.stop(PATIENCE), "{}", daemon.log());
}

#[test]
fn founders_find_each_other_by_a_token() {
    let mut s = Servers::new();
    s.start_etcd(9, &[]);
    s.ctl_in_time(9, &["put", "/_etcd/registry/t/_config/size", "3"]);
    let endpoint = format!("--discovery-endpoints={}", client(9));
    for i in 0..3 {
        s.start_etcd(i, &[&endpoint, "--discovery-token=t"]);
    }
    s.wait_leader(&[0, 1, 2]);
    assert_eq!(s.members(0).len(), 3);
    let late = output(&mut s.etcd(3, &[&endpoint, "--discovery-token=t"]));
    assert!(!late.status.success() && text(&late.stderr).contains("cluster is full"), "{}", text(&late.stderr));
    // Once it is a member, nobody asks the service.
    s.stop(9);
    s.stop(2);
    s.start_etcd(2, &[&endpoint, "--discovery-token=t"]);
    s.ctl_in_time(2, &["put", "a", "1"]);
}
