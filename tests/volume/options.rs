//! Options of volumes, each tried by its effect on a host that has no server of the pool.

use crate::lab::{HEAL, Host, Lab};
use crate::racks::status_says;
use crate::replace::refused;
use crate::support::{BRICKRAFT, output, text, wait_for};
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use serde_json::Value;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

/// Within so long a mount feels a changed option.
const FELT: Duration = Duration::from_secs(5);

/// h1 and h2 in a pool, with `rep` on both; h3 is somebody else's.
fn pool_of_two() -> Lab {
    let mut lab = Lab::new();
    lab.hosts[..2].iter_mut().for_each(Host::start);
    let [h1, h2, _] = &lab.hosts[..] else { panic!("three hosts") };
    h1.ok(&["peer", "probe", "h2"]);
    let made = h1.ok(&["volume", "create", "rep", "replica", "2", &h1.brick_name("brick"), &h2.brick_name("brick")]);
    assert!(made.contains("may mount: any host that can reach port 24007"), "{made}");
    lab
}

#[track_caller]
fn set(host: &Host, option: &str, value: &str) {
    host.ok(&["volume", "set", "rep", option, value]);
}

/// Waits until `call` fails in this way.
#[track_caller]
fn becomes<T>(what: &str, errno: Errno, call: impl Fn() -> io::Result<T>) {
    wait_for(what, FELT, || call().is_err_and(|e| e.raw_os_error() == Some(errno.raw_os_error())).then_some(()));
}

#[test]
fn options_have_their_effect_on_another_host() {
    let lab = pool_of_two();
    let [h1, h2, h3] = &lab.hosts[..] else { panic!("three hosts") };
    // The start waits for the bricks.
    assert_eq!(h1.json(&["volume", "start", "rep"])["warning"], Value::Null);
    let states = h2.json(&["volume", "status", "rep"]);
    assert!(states[0]["bricks"].as_array().is_some_and(|all| all.iter().all(|b| b["state"] != "healing")), "{states}");
    let mnt = h3.mount("h1", "rep", "mnt");
    crate::writer::write_durably(&mnt.join("file"), b"content").expect("write");
    who_uses_it(h2);
    who_may_mount(h1, h2, h3, &mnt);
    read_only(h1, &mnt);
    owner(h2, &mnt);
    stopped_while_mounted(h1, &mnt);
}

fn who_uses_it(host: &Host) {
    let clients = host.json(&["volume", "status", "rep", "clients"]);
    let addresses: Vec<_> = clients.as_array().expect("a list").iter().map(|c| c["address"].as_str()).collect();
    assert_eq!(addresses, [Some("10.77.0.3")], "{clients}");
    let detail = host.json(&["volume", "status", "rep", "detail"]);
    for brick in detail.as_array().expect("a list") {
        let disk = &brick["disk"]["Ok"];
        let (free, total) = (disk["free_bytes"].as_u64().expect("free"), disk["total_bytes"].as_u64().expect("total"));
        assert!(disk["file_system"] == "ext4" && 0 < free && free < total && total < 3 << 30, "{brick}");
    }
    assert!(host.ok(&["volume", "status", "rep", "detail"]).contains("File System          : ext4"));
}

fn who_may_mount(h1: &Host, h2: &Host, h3: &Host, mnt: &Path) {
    let made = || fs::write(mnt.join("more"), "");
    let refused = |option: &str| {
        let said = output(h3.command([BRICKRAFT, "mount", "h2:rep"]).arg(h3.dir.join("mnt2")));
        assert!(!said.status.success() && text(&said.stderr).contains(option), "{option}: {said:?}");
    };
    set(h1, "auth.allow", "10.77.0.9,10.78.0.0/16");
    becomes("the mount is cut off", Errno::ACCESS, made);
    refused("auth.allow");
    wait_for("the mount's log names the option", 3 * FELT, || {
        fs::read_to_string(h3.dir.join("mnt.log")).is_ok_and(|log| log.contains("auth.allow")).then_some(())
    });
    // The pool's own servers may, and so may who is named.
    h2.mount("h1", "rep", "mnt");
    set(h2, "auth.allow", "h3");
    wait_for("the mount goes on", FELT, || made().ok());
    set(h2, "auth.reject", "10.77.0.*");
    becomes("the mount is cut off", Errno::ACCESS, made);
    becomes("so is that of a server", Errno::ACCESS, || fs::write(h2.path(h2.dir.join("mnt/more")), ""));
    refused("auth.reject");
    h1.ok(&["volume", "reset", "rep", "auth.reject"]);
    h1.ok(&["volume", "reset", "rep", "allow"]);
    wait_for("the mount goes on", FELT, || made().ok());
    h2.unmount("mnt");
}

fn read_only(host: &Host, mnt: &Path) {
    let (file, other) = (mnt.join("file"), mnt.join("other"));
    let open = File::options().write(true).open(&file).expect("open");
    set(host, "read-only", "on");
    becomes("nothing can be made", Errno::ROFS, || fs::write(mnt.join("probe"), ""));
    let changes: [(&str, io::Result<()>); 9] = [
        ("open", File::options().write(true).open(&file).map(drop)),
        ("write", io::Write::write_all(&mut &open, b"x")),
        ("truncate", open.set_len(1)),
        ("mkdir", fs::create_dir(&other)),
        ("chmod", fs::set_permissions(&file, Permissions::from_mode(0o600))),
        ("rename", fs::rename(&file, &other)),
        ("link", fs::hard_link(&file, &other)),
        ("unlink", fs::remove_file(&file)),
        ("setxattr", setxattr(&file, "user.a", b"b", XattrFlags::empty()).map_err(Into::into)),
    ];
    for (what, done) in changes {
        assert_eq!(done.expect_err(what).raw_os_error(), Some(Errno::ROFS.raw_os_error()), "{what}");
    }
    open.sync_all().expect("what was written before can be synced");
    assert_eq!(fs::read(&file).expect("read"), b"content");
    set(host, "features.read-only", "off");
    wait_for("changes are taken again", FELT, || fs::write(&other, "").ok());
}

fn owner(host: &Host, mnt: &Path) {
    assert_eq!(fs::metadata(mnt).expect("cache the root").uid(), 0);
    host.ok(&["volume", "set", "rep", "storage.owner-uid", "36", "storage.owner-gid", "37"]);
    wait_for("the root has its owner", FELT, || fs::metadata(mnt).is_ok_and(|m| (m.uid(), m.gid()) == (36, 37)).then_some(()));
    let info = host.ok(&["volume", "info", "rep"]);
    assert!(info.contains("Options Reconfigured:\nfeatures.read-only: off\nstorage.owner-gid: 37\nstorage.owner-uid: 36\n"), "{info}");
    host.ok(&["volume", "set", "rep", "storage.owner-uid", "-1"]);
    host.ok(&["volume", "reset", "rep"]);
    assert!(!host.ok(&["volume", "info", "rep"]).contains("Reconfigured"));
}

fn stopped_while_mounted(host: &Host, mnt: &Path) {
    let stopped = host.json(&["volume", "stop", "rep"]);
    assert!(stopped["warning"].as_str().is_some_and(|w| w.contains("10.77.0.3")), "{stopped}");
    becomes("calls fail", Errno::NOTCONN, || fs::write(mnt.join("late"), ""));
    host.ok(&["volume", "start", "rep"]);
    wait_for("the mount goes on", FELT, || fs::write(mnt.join("late"), "").ok());
}

/// Each sets options of its own through its own server while the volume starts and stops: nothing is lost.
#[test]
fn two_administrators_lose_nothing() {
    const EACH: usize = 12;
    let lab = pool_of_two();
    let hosts = &lab.hosts[..2];
    std::thread::scope(|scope| {
        for host in hosts {
            scope.spawn(move || {
                for n in 0..EACH {
                    set(host, &format!("user.{}-{n}", host.name), "x");
                }
            });
        }
        hosts[0].ok(&["volume", "start", "rep"]);
        hosts[1].ok(&["volume", "stop", "rep"]);
    });
    let info = hosts[0].json(&["volume", "info", "rep"]);
    assert_eq!(info[0]["volume"]["options"].as_object().map(serde_json::Map::len), Some(2 * EACH), "{info}");
    assert_eq!(info[0]["volume"]["status"], "Stopped");
    // A name that is set on one side while the volume is deleted on the other does not bring it back.
    std::thread::scope(|scope| {
        scope.spawn(|| hosts[0].ok(&["volume", "delete", "rep"]));
        while hosts[1].output(&["volume", "set", "rep", "user.late", "x"]).status.success() {}
    });
    assert_eq!(hosts[1].json(&["volume", "list"]), Value::Array(Vec::new()));
}

/// Appends without fsync until that is refused, and calls `fault` on the way. Returns what was acknowledged.
fn append_until_read_only(mut file: &File, mut fault: impl FnMut()) -> Vec<u8> {
    let mut written = Vec::new();
    let error = wait_for("a write is refused", HEAL, || {
        let byte = written.len() as u8;
        let result = file.write_all(&[byte]).map(|()| written.push(byte));
        (written.len() == 20 && result.is_ok()).then(&mut fault);
        result.err()
    });
    assert_eq!(error.kind(), io::ErrorKind::ReadOnlyFilesystem);
    written
}

#[test]
fn below_the_quorum_count_changes_fail_and_nothing_acknowledged_is_lost() {
    let mut lab = Lab::with_volume();
    let h3 = &lab.hosts[2];
    h3.ok(&["volume", "create", "old", "--format-level", "3", "replica", "2", &lab.hosts[0].brick_name("old"), &h3.brick_name("old")]);
    refused(h3, &["volume", "set", "old", "cluster.quorum-count", "2"], "needs format level 4");
    refused(h3, &["volume", "set", "rep", "cluster.quorum-count", "3"], "more than the replica count");
    assert!(h3.ok(&["volume", "set", "rep", "cluster.quorum-count", "2"]).contains("no effect until"));
    set(h3, "cluster.quorum-type", "fixed");
    // The first mount is alone and loses the primary. The second has leases on objects, from a primary that stays.
    for (name, loses_primary) in [("mnt", true), ("mnt2", false)] {
        let mnt = lab.hosts[2].mount("h3", "rep", name);
        let victim = if loses_primary { lab.primary() } else { 1 - lab.primary() };
        let file = File::create(mnt.join(name)).expect("create");
        let written = append_until_read_only(&file, || lab.hosts[victim].kill());
        becomes("fsync fails", Errno::ROFS, || file.sync_all());
        becomes("unlink fails", Errno::ROFS, || fs::remove_file(mnt.join(name)));
        assert_eq!(fs::read(mnt.join(name)).expect("read"), written);
        status_says(&lab.hosts[2], "1 in sync, and cluster.quorum-count is 2");
        lab.hosts[victim].start();
        lab.whole();
        wait_for("fsync succeeds", HEAL, || file.sync_all().ok());
        assert_eq!(fs::read(lab.brick_dir(victim).join(name)).expect("read the brick"), written);
    }
}
