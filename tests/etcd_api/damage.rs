//! Members whose disks have changed their files, or whose stores differ.

use crate::servers::{PATIENCE, Servers};
use crate::support::{self, output, text};
use brickraft_engine::kv::types::{Command, Keyspace, PutRequest};
use brickraft_engine::kv::{ApplyEntry, Store};
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const REFILLED: &str = "this member has been refilled";
const INITIAL_CHECK: &str = "--feature-gates=InitialCorruptCheck=true";
const OFTEN: &str = "--corrupt-check-time=1s";

/// Each member has `account` in its tables, and `large` in its history files once it has been stopped.
fn cluster(count: usize) -> Servers {
    let s = Servers::cluster(count);
    s.ctl_in_time(0, &["put", "large", &"history ".repeat(2000)]);
    s.ctl_in_time(0, &["put", "account", "balance=1000"]);
    (0..count).for_each(|i| s.wait_keys(i, "account", 1));
    s
}

fn files(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).expect("list").map(|entry| entry.expect("entry").path()).collect()
}

fn writable(path: &Path) -> fs::File {
    fs::File::options().write(true).open(path).expect("open")
}

/// Changes a bit wherever the files have `word`, in place.
fn rot(paths: &[PathBuf], word: &[u8]) {
    let mut count = 0;
    for path in paths {
        for at in memchr::memmem::find_iter(&fs::read(path).expect("read"), word) {
            writable(path).write_all_at(&[word[0] ^ 1], at as u64).expect("write");
            count += 1;
        }
    }
    assert!(count > 0, "{} is not in {paths:?}", text(word));
}

fn wait_for(what: &str, holds: impl Fn() -> bool) {
    support::wait_for(what, PATIENCE, || holds().then_some(()));
}

fn wait_for_log(s: &Servers, i: usize, words: &str) {
    wait_for(&format!("member {i} to log {words:?}"), || s.daemons[&i].log().contains(words));
}

fn balance(s: &Servers, i: usize) -> String {
    s.ctl_in_time(i, &["get", "account", "--print-value-only"]).trim().to_owned()
}

/// Gives a stopped member another value in place of its last entry, with valid checksums.
fn diverge(s: &mut Servers, i: usize, through: usize) {
    let path = s.data(i).join("member/kv.redb");
    s.stop(i);
    let earlier = fs::read(&path).expect("read");
    s.start(i, &[]);
    s.ctl_in_time(through, &["put", "account", "balance=1000"]);
    balance(s, i);
    s.stop(i);
    fs::write(&path, earlier).expect("write");
    let store = Store::open(&path, 1 << 20).expect("open");
    let (index, term) = store.applied();
    let put = PutRequest { key: "account".into(), value: "balance=0".into(), ..PutRequest::default() };
    store
        .apply(&[ApplyEntry { index: index.next(), term, command: Some(Command::Put(Keyspace::User, put)), membership: None }])
        .expect("apply");
    store.checkpoint().expect("checkpoint");
}

#[test]
fn a_member_refills_itself_after_damage_to_any_of_its_files() {
    let damages: [fn(&Path); 5] = [
        |member| rot(&[member.join("kv.redb")], b"balance=1"),
        |member| rot(&files(&member.join("kv.history")), b"history history"),
        |member| rot(&files(&member.join("log")), b"written before"),
        |member| ["kv.redb", "identity"].iter().for_each(|name| fs::write(member.join(name), "").expect("truncate")),
        |member| {
            ["kv.redb", "log"].iter().for_each(|name| fs::rename(member.join(name), member.join(format!("{name}.gone"))).expect("move"))
        },
    ];
    let mut s = cluster(3);
    let id = s.id(0, "m2");
    for (round, damage) in damages.into_iter().enumerate() {
        for value in ["written before", "the end of the log"] {
            s.ctl_in_time(2, &["put", "log", value]);
        }
        s.stop(2);
        damage(&s.data(2).join("member"));
        s.ctl_in_time(0, &["put", &format!("missed/{round}"), "x"]);
        let before = fs::read_to_string(s.data(2).with_file_name("log2")).expect("its log").matches(REFILLED).count();
        s.start(2, &[OFTEN]);
        wait_for(&format!("refill {round}"), || s.daemons[&2].log().matches(REFILLED).count() > before);
        assert_eq!(balance(&s, 2), "balance=1000");
        s.wait_keys(2, "missed/", round + 1);
    }
    // It is the same member, and counts towards a majority.
    s.kill(0);
    s.ctl_in_time(2, &["put", "after", "x"]);
    assert_eq!(s.id(1, "m2"), id);
}

/// The files in `dir` and below it.
fn walk(dir: &Path) -> Vec<PathBuf> {
    files(dir).into_iter().flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect()
}

/// Each takes a file, and the end of what is written in it.
const DAMAGES: [(&str, fn(&Path, u64) -> std::io::Result<()>); 6] = [
    ("overwrite the start", |path, _| writable(path).write_all_at(b"rot", 2)),
    ("overwrite each page", |path, end| (4096..end).step_by(4096).try_for_each(|page| writable(path).write_all_at(b"rot", page + 40))),
    ("zero the middle", |path, end| writable(path).write_all_at(&vec![0; end as usize / 3], end / 3)),
    ("cut", |path, end| writable(path).set_len(end / 2)),
    ("empty", |path, _| writable(path).set_len(0)),
    ("remove", |path, _| fs::remove_file(path)),
];

#[test]
#[ignore = "needs soak"]
fn no_damage_to_a_file_of_one_member_loses_anything() {
    const FLAGS: &[&str] = &[OFTEN, "--log-level=debug"];
    let (mut s, mut expected) = (cluster(3), String::new());
    s.stop(2);
    s.start(2, FLAGS);
    let names = walk(&s.data(2).join("member"));
    for (name, (damage, apply)) in names.iter().flat_map(|name| DAMAGES.map(|damage| (name, damage))) {
        for moment in ["stopped", "killed", "running"] {
            let case = format!("{damage} {} ({moment})", name.display());
            let value = format!("{case}{}", "-".repeat(expected.len() % 5000));
            s.ctl_in_time(2, &["put", &format!("case/{:08}", expected.len()), &value]);
            expected += &format!("{value}\n");
            match moment {
                "stopped" => s.stop(2),
                "killed" => s.kill(2),
                _ => {}
            }
            // A segment of the log may have been replaced.
            if let Ok(content) = fs::read(name) {
                apply(name, content.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1)).expect(&case);
            }
            // The damage that a running member does not notice is there at its next start.
            for restarts in [moment != "running", true] {
                if restarts {
                    s.kill(2);
                    s.start(2, FLAGS);
                }
                let scrubs = || s.daemons[&2].log().matches("scrub of the store found no damage").count();
                let before = scrubs();
                wait_for(&format!("a scrub after: {case}"), || scrubs() > before);
                assert_eq!(s.ctl_in_time(2, &["get", "case/", "--prefix", "--print-value-only"]).trim(), expected.trim(), "{case}");
            }
        }
    }
    assert!(s.ctl(0, &["alarm", "list"]).is_empty() && (0..2).all(|i| !s.daemons[&i].log().contains("refill")));
}

#[test]
fn a_lost_store_needs_one_other_member_and_a_lost_log_needs_all() {
    let mut s = cluster(3);
    (0..3).for_each(|i| s.stop(i));
    fs::remove_file(s.data(1).join("member/kv.redb")).expect("remove");
    fs::remove_dir_all(s.data(2).join("member/log")).expect("remove");
    [2, 0].into_iter().for_each(|i| s.start(i, &[]));
    wait_for_log(&s, 2, "cannot refill this member yet");
    assert!(s.data(2).join("member/kv.redb").exists() && !s.daemons[&2].log().contains(REFILLED));
    s.kill(2);
    s.start(1, &[]);
    assert_eq!(balance(&s, 1), "balance=1000");
    s.start(2, &[]);
    wait_for_log(&s, 2, REFILLED);
    assert_eq!(balance(&s, 2), "balance=1000");
}

#[test]
fn a_lone_member_with_a_rotten_value_stops_and_says_how_to_restore() {
    let mut s = cluster(1);
    s.stop(0);
    rot(&[s.data(0).join("member/kv.redb")], b"balance=1");
    for _ in 0..2 {
        s.start(0, &[OFTEN]);
        let read = output(&mut s.etcdctl(0, &["get", "account", "--command-timeout=2s"]));
        assert!(!read.status.success(), "{}", text(&read.stdout));
        let mut server = s.daemons.remove(&0).expect("it was started");
        assert!(!server.ended_well(PATIENCE));
        assert!(server.log().contains("restore a backup with"), "{}", server.log());
    }
}

#[test]
fn a_log_that_has_lost_its_end_is_refused_until_a_new_cluster_is_forced() {
    let mut s = cluster(1);
    s.stop(0);
    let segment = files(&s.data(0).join("member/log")).into_iter().min().expect("a segment");
    let from = memchr::memmem::find(&fs::read(&segment).expect("read"), b"balance=1").expect("the entry") / 4096 * 4096;
    writable(&segment).write_all_at(&[0; 1 << 20], from as u64).expect("write");
    s.start(0, &[]);
    let mut server = s.daemons.remove(&0).expect("it was started");
    assert!(!server.ended_well(PATIENCE) && server.log().contains("start it once with --force-new-cluster"), "{}", server.log());
    s.start(0, &["--force-new-cluster"]);
    assert_eq!(balance(&s, 0), "balance=1000");
    s.ctl_in_time(0, &["put", "account", "balance=2000"]);
    s.kill(0);
    s.start(0, &[]);
    assert_eq!(balance(&s, 0), "balance=2000");
}

#[test]
fn a_member_that_restarts_itself_does_not_force_a_new_cluster_again() {
    let mut s = cluster(1);
    s.stop(0);
    s.start(0, &["--force-new-cluster", OFTEN]);
    s.ctl_in_time(0, &["member", "add", "m1", "--learner", "--peer-urls=http://127.0.0.2:2380"]);
    s.start(1, &["--initial-cluster", &crate::servers::cluster(&[0, 1]), "--initial-cluster-state=existing"]);
    s.wait_keys(1, "account", 1);
    rot(&files(&s.data(0).join("member/kv.history")), b"history history");
    wait_for_log(&s, 0, REFILLED);
    assert_eq!((balance(&s, 0), s.members(0).len()), ("balance=1000".into(), 2));
}

#[test]
fn an_emptied_member_helps_no_stale_one_to_a_majority_and_ends_when_it_is_removed() {
    let (mut s, founders) = (Servers::new(), crate::servers::cluster(&[0, 1, 2]));
    let flags = ["--initial-cluster", &founders];
    (0..3).for_each(|i| s.start_etcd(i, &flags));
    (0..3).for_each(|i| wait_for_log(&s, i, "ready to serve"));
    let id = s.id(0, "m1");
    balance(&s, 2);
    s.stop(2);
    s.ctl_in_time(0, &["put", "account", "balance=1000"]);
    [0, 1].into_iter().for_each(|i| s.stop(i));
    fs::remove_dir_all(s.data(1)).expect("remove");
    s.start_etcd(2, &flags);
    s.ctl_in_time(2, &["get", "account", "--consistency=s"]);
    s.start_etcd(1, &flags);
    wait_for_log(&s, 1, "cannot refill this member yet");
    s.kill(1);
    s.start_etcd(0, &flags);
    assert_eq!(balance(&s, 2), "balance=1000");
    s.ctl_in_time(0, &["member", "remove", &id]);
    s.start_etcd(1, &flags);
    let mut removed = s.daemons.remove(&1).expect("it was started");
    assert!(removed.ended_well(PATIENCE) && removed.log().contains("permanently removed"), "{}", removed.log());
}

#[test]
fn a_member_that_differs_is_outvoted_or_raises_the_alarm_until_it_is() {
    let mut s = cluster(3);
    let leader = s.wait_leader(&[0, 1, 2]);
    let [odd, other] = [1, 2].map(|step| (leader + step) % 3);
    diverge(&mut s, odd, leader);
    s.start(odd, &[INITIAL_CHECK]);
    wait_for_log(&s, odd, REFILLED);
    assert_eq!(balance(&s, odd), "balance=1000");
    assert!(s.data(odd).join("member/diverged/kv.redb").exists() && s.ctl(leader, &["alarm", "list"]).is_empty());

    diverge(&mut s, odd, leader);
    s.stop(other);
    s.start(odd, &[]);
    wait_for("the alarm", || s.ctl_in_time(leader, &["alarm", "list"]).contains("CORRUPT"));
    s.ctl_refused(leader, &["put", "account", "balance=1"], "corrupt cluster");
    s.start(other, &[]);
    wait_for("the end of the alarm", || s.ctl_in_time(leader, &["alarm", "list"]).is_empty());
    assert_eq!([leader, odd, other].map(|i| balance(&s, i)), ["balance=1000"; 3]);
}
