//! Pools with more servers than voters, and volumes with more groups than servers.

use crate::lab::{HEAL, Lab};
use crate::support::{text, wait_for};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::unix::fs::FileExt;

#[test]
fn seven_servers_vote_and_a_standby_replaces_one_that_is_detached() {
    let mut lab = Lab::of(9);
    lab.start_cluster();
    for host in 3..9 {
        lab.hosts[host].start();
        lab.hosts[0].ok(&["peer", "probe", &lab.hosts[host].name]);
    }
    let learners = |lab: &Lab| {
        let pool = lab.hosts[0].ok(&["pool", "list"]);
        let names = pool.lines().filter(|line| line.contains("learner")).filter_map(|line| line.split_whitespace().nth(1));
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        names
    };
    assert_eq!(learners(&lab), ["h8", "h9"]);
    assert!(lab.hosts[0].ok(&["peer", "probe", "h9"]).contains("already in peer list"));
    for command in [&["status"][..], &["peer", "status"]] {
        let shown = text(&lab.hosts[0].output(command).stdout);
        assert!(shown.contains("h9") && !shown.contains("catching up"), "{shown}");
    }

    let (h8, h9) = (&lab.hosts[7], &lab.hosts[8]);
    h9.ok(&["volume", "create", "rep", "replica", "2", &h8.brick_name("brick"), &h9.brick_name("brick")]);
    h9.ok(&["volume", "start", "rep"]);
    lab.whole();
    let mut file = File::create(lab.hosts[2].mount("h8", "rep", "mnt").join("file")).expect("create");
    file.write_all(b"before ").and_then(|()| file.sync_all()).expect("write to two standbys");

    lab.hosts[7].kill();
    lab.hosts[4].kill();
    wait_for("the detach", HEAL, || lab.hosts[0].output(&["peer", "detach", "h5"]).status.success().then_some(()));
    wait_for("the standby that is up to vote", HEAL, || (learners(&lab) == ["h8"]).then_some(()));
    file.write_all(b"after").and_then(|()| file.sync_all()).expect("write");
    assert_eq!(fs::read(lab.brick_dir(8).join("file")).expect("read the brick"), b"before after");
}

#[test]
fn primaries_return_to_a_restarted_server_with_locks_open_files_and_appends() {
    const GROUPS: usize = 4;
    /// Enough to reach the groups that move.
    const DIRECTORIES: usize = 16;
    let mut lab = Lab::with_cluster();
    let bricks: Vec<String> = (0..2 * GROUPS).map(|number| lab.hosts[number % 2].brick_name(&format!("brick{number}"))).collect();
    lab.hosts[0].ok(&["volume", "create", "rep", "replica", "2"].into_iter().chain(bricks.iter().map(String::as_str)).collect::<Vec<_>>());
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab.whole_with(2 * GROUPS);
    let primaries_on = |lab: &Lab, host| lab.states().iter().skip(host).step_by(2).filter(|state| *state == "primary").count();
    lab.hosts[1].kill();
    wait_for("the failover", HEAL, || (primaries_on(&lab, 0) == GROUPS).then_some(()));

    let [ours, theirs] = ["mnt", "mnt2"].map(|on| lab.hosts[2].mount("h1", "rep", on));
    let open = |number: usize| {
        let dir = ours.join(number.to_string());
        fs::create_dir(&dir).expect("mkdir");
        let files =
            ["locked", "unlinked"].map(|name| OpenOptions::new().create(true).read(true).append(true).open(dir.join(name)).expect(name));
        files[0].lock().expect("lock");
        fs::remove_file(dir.join("unlinked")).expect("unlink");
        files
    };
    let (files, mut written): (Vec<File>, Vec<u8>) = ((0..DIRECTORIES).flat_map(open).collect(), Vec::new());
    lab.hosts[1].start();
    wait_for("the primaries to return", HEAL, || {
        let is_even = primaries_on(&lab, 1) == GROUPS / 2;
        let line = format!("{}\n", written.len());
        files.iter().for_each(|mut file| file.write_all(line.as_bytes()).expect("append"));
        written.extend(line.bytes());
        is_even.then_some(())
    });
    for number in 0..DIRECTORIES {
        let locked = File::open(theirs.join(format!("{number}/locked"))).expect("open").try_lock();
        assert!(matches!(locked, Err(TryLockError::WouldBlock)), "{number}: {locked:?}");
    }

    // The former primaries have followed since, so they can take over again.
    lab.whole_with(2 * GROUPS);
    lab.hosts[1].kill();
    for file in &files {
        file.sync_all().expect("fsync");
        let mut content = vec![0; written.len() + 1];
        let len = file.read_at(&mut content, 0).expect("read");
        assert_eq!(text(&content[..len]), text(&written));
    }
    for number in 0..DIRECTORIES {
        assert_eq!(fs::read(theirs.join(format!("{number}/locked"))).expect("read"), written);
    }
}
