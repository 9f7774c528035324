//! Several mounts of one volume: what one writes, the others see, and who may do what.

use crate::support::dev::{Dev, enter};
use crate::support::{BRICKRAFT, Daemon, Unmount, command, output, run, wait_for};
use rustix::fs::{XattrFlags, setxattr};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// A mount of its own process beside that of `dev`.
pub struct Second {
    client: Daemon,
    pub dir: PathBuf,
    _unmount: Unmount,
}

impl Second {
    pub fn new(dev: &Dev) -> Self {
        let dir = dev.dir.path().join("second");
        fs::create_dir(&dir).expect("mkdir");
        let mut c = enter(&dev.netns, [BRICKRAFT, "mount", "--foreground", "127.0.0.2:dev"]);
        c.arg(&dir);
        let client = Daemon::spawn(c, &dev.dir.path().join("second.log"));
        let mounted = |mounts: String| mounts.lines().any(|l| l.split(' ').nth(1) == dir.to_str()).then_some(());
        wait_for("the second mount", Duration::from_secs(30), || mounted(fs::read_to_string("/proc/self/mounts").expect("mounts")));
        Self { client, _unmount: Unmount(dir.clone()), dir }
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap_or_else(|e| panic!("{}: {e}", path.display())).mode() & 0o7777
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap_or_else(|e| panic!("chmod {}: {e}", path.display()));
}

/// A command as an ordinary user.
fn as_user(uid: u32, words: &[&str], path: &Path) -> Output {
    let id = uid.to_string();
    let mut c: Command = command(["setpriv", "--reuid", &id, "--regid", &id, "--clear-groups"]);
    output(c.args(words).arg(path))
}

#[test]
fn mounts_show_each_other_at_once_and_keep_to_rights() {
    let dev = Dev::start();
    let one = dev.mnt();
    fs::write(one.join("early"), "early").expect("write");
    assert_eq!(fs::read(one.join("early")).expect("read"), b"early");
    let held = File::open(one.join("early")).expect("open");
    let second = Second::new(&dev);
    let two = second.dir.clone();
    fs::remove_file(two.join("early")).expect("unlink");
    assert_eq!(held.read_at(&mut [0; 9], 0).expect("read what was removed"), 5);
    for dir in [dev.dir.path(), &dev.data(), &one] {
        chmod(dir, 0o755);
    }
    changes(&one, &two);
    changes(&two, &one);
    set_back(&one, &two);
    replaced(&one, &two);
    appends(&one, &two);
    race(&one, &two);
    access_lists(&one, &two);
    set_ids(&one, &two);
    dev.assert_bricks_equal();
}

/// Whatever `a` does shows at `b` in the very next call, also in a file that was open all along.
fn changes(a: &Path, b: &Path) {
    let (at_a, at_b) = (a.join("file"), b.join("file"));
    fs::write(&at_a, "first").expect("write");
    let open = File::open(&at_b).expect("open");
    let read = || {
        let mut content = [0; 16];
        let n = open.read_at(&mut content, 0).expect("read");
        String::from_utf8_lossy(&content[..n]).into_owned()
    };
    assert_eq!(read(), "first");
    for round in 0..50 {
        // As long as before, and longer: neither size nor time alone may give it away.
        let content = format!("round{}", round % 10).repeat(1 + round / 25);
        File::options().write(true).open(&at_a).and_then(|f| f.write_all_at(content.as_bytes(), 0)).expect("write");
        assert_eq!(read(), content, "through the open file");
        assert_eq!(fs::metadata(&at_b).expect("stat").len(), content.len() as u64);
        assert_eq!(fs::read_to_string(&at_b).expect("read"), content);
        let (name, other) = (format!("name-{round}"), format!("other-{round}"));
        fs::write(a.join(&name), "").expect("make a name");
        assert!(b.join(&name).exists() && !b.join(&other).exists());
        fs::rename(a.join(&name), a.join(&other)).expect("rename");
        assert!(b.join(&other).exists() && !b.join(&name).exists());
        fs::remove_file(a.join(&other)).expect("unlink");
        assert!(!b.join(&other).exists());
        chmod(&at_a, 0o600 + u32::try_from(round % 8).expect("small"));
        assert_eq!(mode(&at_a), mode(&at_b));
    }
    fs::remove_file(&at_a).expect("unlink");
    assert!(!read().is_empty(), "it is still open");
}

/// `a` writes to a file that `b` has read, and sets its time back: the kernel's pages at `b` are old all the same.
fn set_back(a: &Path, b: &Path) {
    let (at_a, at_b) = (a.join("dated"), b.join("dated"));
    fs::write(&at_a, "first").expect("write");
    for content in ["other", "third"] {
        let before = fs::metadata(&at_a).and_then(|meta| meta.modified()).expect("stat");
        for _ in 0..2 {
            fs::read(&at_b).expect("read");
        }
        let file = File::options().write(true).open(&at_a).expect("open");
        file.write_all_at(content.as_bytes(), 0).expect("write");
        file.set_modified(before).expect("set the time");
        assert_eq!(fs::read_to_string(&at_b).expect("read"), content);
    }
}

/// `a` replaces a file again and again, as editors do, and a link to it, as deployments do. `b` finds one version or another, and never none.
fn replaced(a: &Path, b: &Path) {
    let replace = |n: u32| {
        fs::write(a.join("config.new"), n.to_string()).and_then(|()| fs::rename(a.join("config.new"), a.join("config"))).expect("replace");
        symlink("config", a.join("link.new")).and_then(|()| fs::rename(a.join("link.new"), a.join("link"))).expect("replace the link");
    };
    let read = |name: &str| {
        let mut last = 0;
        for reads in 0..200 {
            let seen = fs::read_to_string(b.join(name)).unwrap_or_else(|e| panic!("{name}, after {reads} reads: {e}"));
            let seen: u32 = seen.parse().expect("whole");
            assert!(seen >= last, "{seen} after {last}");
            last = seen;
        }
    };
    replace(0);
    std::thread::scope(|scope| {
        let readers = ["config", "link"].map(|name| scope.spawn(move || read(name)));
        (1..).take_while(|_| !readers.iter().all(|reader| reader.is_finished())).for_each(replace);
    });
}

/// Both append to one file through handles that stay open, at once and then in turns: nothing is lost.
fn appends(a: &Path, b: &Path) {
    const LINES: usize = 200;
    fs::write(a.join("log"), "").expect("make the log");
    let logs = [a, b].map(|dir| OpenOptions::new().append(true).open(dir.join("log")).expect("open"));
    let line = |mut log: &File, writer: usize, n: usize| log.write_all(format!("{writer} {n}\n").as_bytes()).expect("append");
    std::thread::scope(|scope| {
        for (writer, log) in logs.iter().enumerate() {
            scope.spawn(move || (0..LINES).for_each(|n| line(log, writer, n)));
        }
    });
    for n in LINES..LINES + 5 {
        logs.iter().enumerate().for_each(|(writer, log)| line(log, writer, n));
    }
    for dir in [a, b] {
        let log = fs::read_to_string(dir.join("log")).expect("read");
        for writer in 0..2 {
            let own: Vec<usize> = log.lines().filter_map(|l| l.strip_prefix(&format!("{writer} "))?.parse().ok()).collect();
            assert!(own.into_iter().eq(0..LINES + 5), "lines of mount {writer} are lost or out of order");
        }
    }
}

/// Both make the same name again and again: one of them makes it, and O_EXCL, O_TRUNC and the mode hold for the other.
fn race(a: &Path, b: &Path) {
    const ROUNDS: usize = 100;
    let make = |dir: &Path, round: usize| OpenOptions::new().write(true).create_new(true).open(dir.join(format!("only-{round}"))).is_ok();
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| (0..ROUNDS).map(|round| make(b, round)).collect::<Vec<_>>());
        ((0..ROUNDS).map(|round| make(a, round)).collect::<Vec<_>>(), other.join().expect("the other mount"))
    });
    assert!(first.iter().zip(&second).all(|(x, y)| x != y), "O_EXCL: made by both or by none");
    // Files appear under the name that a user's shell is about to make: one that it may not open, and one that it may empty.
    let (dir, end) = (a.join("race"), Instant::now() + Duration::from_secs(2));
    fs::create_dir(&dir).expect("mkdir");
    chmod(&dir, 0o777);
    let script =
        "cd \"$0\" && while [ ! -e end ]; do (exec 3<>f && cat <&3); rm -f f; (exec 3>f && [ -s /dev/fd/3 ] && echo lost); rm -f f; done";
    let said = std::thread::scope(|scope| {
        let user = scope.spawn(|| as_user(1234, &["sh", "-c", script], &b.join("race")));
        while Instant::now() < end {
            for (content, mode) in [("secret", 0o600), ("public", 0o666)] {
                fs::write(dir.join("new"), content).expect("write");
                chmod(&dir.join("new"), mode);
                fs::rename(dir.join("new"), dir.join("f")).expect("rename");
            }
        }
        fs::write(dir.join("end"), "").expect("write");
        user.join().expect("the user")
    });
    let said = String::from_utf8_lossy(&said.stdout);
    assert!(!said.contains("secret"), "a file was opened without its owner's leave");
    assert!(!said.contains("lost"), "O_TRUNC was lost");
}

/// An ACL's text: version 2, then entries of tag, rights and id.
pub fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let entries = entries.iter().flat_map(|(tag, rights, id)| [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    2_u32.to_le_bytes().into_iter().chain(entries).collect()
}

fn access_lists(a: &Path, b: &Path) {
    const NONE: u32 = u32::MAX;
    let list = |user: u16| acl(&[(1, 6, NONE), (2, user, 1234), (4, 4, NONE), (16, 7, NONE), (32, 4, NONE)]);
    let (file, other) = (a.join("listed"), b.join("listed"));
    fs::write(&file, "x").expect("write");
    chmod(&file, 0o644);
    assert!(as_user(1234, &["cat"], &other).status.success());
    setxattr(&file, "system.posix_acl_access", &list(0), XattrFlags::empty()).expect("shut a user out");
    for path in [&file, &other] {
        assert!(!as_user(1234, &["cat"], path).status.success(), "the ACL shuts this user out");
        assert!(as_user(1235, &["cat"], path).status.success());
    }
    setxattr(&file, "system.posix_acl_access", &list(4), XattrFlags::empty()).expect("let the user in");
    assert!(as_user(1234, &["cat"], &other).status.success());
    // A default ACL stands in for the umask.
    let dir = a.join("shared");
    fs::create_dir(&dir).expect("mkdir");
    let made = |name: &str| {
        run(command(["sh", "-c", "umask 077; : >\"$0\""]).arg(b.join("shared").join(name)));
        mode(&dir.join(name))
    };
    assert_eq!(made("before"), 0o600);
    setxattr(&dir, "system.posix_acl_default", &acl(&[(1, 7, NONE), (4, 7, NONE), (32, 5, NONE)]), XattrFlags::empty())
        .expect("default ACL");
    assert_eq!(made("after"), 0o664);
}

/// A change by another user takes the owner's rights from a program, and no mount runs it with them any more.
fn set_ids(a: &Path, b: &Path) {
    for (number, change) in ["printf x >>\"$0\"", "truncate -s 100000 \"$0\"", "fallocate -l 1000000 \"$0\""].into_iter().enumerate() {
        let name = format!("id-{number}");
        fs::copy("/usr/bin/id", a.join(&name)).expect("copy");
        chmod(&a.join(&name), 0o6777);
        let runs_as = |dir: &Path| {
            let said = as_user(1000, &["sh", "-c", "exec \"$0\" -u"], &dir.join(&name));
            String::from_utf8_lossy(&said.stdout).trim().to_owned()
        };
        assert_eq!([runs_as(a), runs_as(b)], ["0", "0"]);
        assert!(as_user(1000, &["sh", "-c", change], &b.join(&name)).status.success(), "{change}");
        assert!(![runs_as(a), runs_as(b)].contains(&"0".to_owned()), "{change}: still runs as root");
        assert_eq!([mode(&a.join(&name)), mode(&b.join(&name))], [0o777; 2], "{change}");
    }
}

#[test]
fn who_waits_for_a_volume_can_leave() {
    let mut dev = Dev::start();
    let mut second = Second::new(&dev);
    let file = second.dir.join("file");
    fs::write(&file, "kept").expect("write");
    let mut open = File::open(&file).expect("open");
    let ls = |dir: &Path| output(command(["timeout", "-s", "KILL", "10", "ls"]).arg(dir));
    dev.brickraft(&["--mode", "script", "volume", "stop", "dev"]);
    // The bricks close after the command has returned.
    let first = wait_for("the mount notices", Duration::from_secs(30), || Some(ls(&second.dir)).filter(|said| !said.status.success()));
    for refused in [first, ls(&second.dir)] {
        assert_eq!(refused.status.code(), Some(2), "a stopped volume: an error, at once: {refused:?}");
    }
    assert!(second.client.log().contains("volume dev was stopped"), "{}", second.client.log());
    dev.brickraft(&["volume", "start", "dev"]);
    wait_for("the mount goes on", Duration::from_secs(30), || fs::read(&file).ok());
    let mut content = String::new();
    open.read_to_string(&mut content).expect("a file that was open all along");
    assert_eq!(content, "kept");

    dev.daemon.kill();
    // What the kernel remembers it answers by itself.
    std::thread::sleep(Duration::from_secs(2));
    let waits = ["ls", "cat", "touch"].map(|word| command([word]).arg(&file).spawn().expect("spawn"));
    std::thread::sleep(Duration::from_secs(2));
    for mut child in waits {
        assert!(child.try_wait().expect("wait").is_none(), "it waits for the servers");
        child.kill().expect("kill");
        wait_for("the end of a killed process", Duration::from_secs(5), || child.try_wait().expect("wait"));
    }
    drop(open);
    second.client.kill();
}
