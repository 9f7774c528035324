//! `server.root-squash`: what root may do through a mount is what the anonymous user may do on a local disk.

use crate::mounts::acl;
use crate::support::dev::Dev;
use crate::support::{command, output, run, text, wait_for};
use brickraft_fs::wire::ALONE;
use rustix::fs::{XattrFlags, setxattr};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const ANONYMOUS: u32 = 65_534;
const USER: u32 = 1000;

/// Directories and files of several owners.
const TREE: &str = "
umask 022; mkdir pub theirs shut sticky group; echo x >theirs/file; echo x >shut/file; echo x >sticky/file
cd pub; for f in read write secret own ours suid listed member; do echo content >$f; done; mkdir dir; cd ..
chown -R 1000:1000 .; chown 65534:65534 pub/own; chown 1000:65534 pub/member; chown 0:0 sticky
chmod 777 pub; chmod 700 shut; chmod 1777 sticky; chmod 2777 group
chmod 666 pub/write; chmod 600 pub/secret pub/own pub/listed; chmod 4777 pub/suid; chmod 660 pub/member";

/// What is tried in such a tree, by a shell, one after the other.
const CALLS: &[&str] = &[
    "cat pub/read",
    "cat pub/secret",
    "cat pub/listed",
    "cat pub/own",
    "cat pub/member",
    "cat theirs/file",
    "cat shut/file",
    "ls shut 2>/dev/null",
    "ls theirs",
    "stat -c %a shut",
    "echo more >>pub/read",
    "echo more >>pub/write",
    "echo more >>pub/member",
    "echo more >>pub/suid",
    "echo less >pub/read",
    "echo less >pub/write",
    "truncate -s 3 pub/read",
    "truncate -s 3 pub/write",
    "fallocate -l 10000 pub/write",
    "touch pub/read",
    "touch pub/write",
    "touch -d 2001-01-01 pub/write",
    "touch -d 2001-01-01 pub/own",
    "chmod 640 pub/own",
    "chmod 666 pub/write",
    "chown 65534 pub/write",
    "chown 0 pub/own",
    "chgrp 65534 pub/own",
    "chgrp 1000 pub/own",
    "setfattr -n user.a -v b pub/write",
    "setfattr -n user.a -v b pub/read",
    "setfattr -n trusted.a -v b pub/own",
    "getfattr --only-values -n user.a pub/write",
    "echo x >theirs/made",
    "echo x >pub/made",
    "mkdir theirs/dir2",
    "mkdir pub/dir2",
    "echo x >group/made",
    "mkdir group/dir",
    "ln -s target pub/link",
    "mkfifo pub/fifo",
    "mknod pub/null c 1 3",
    "ln pub/write pub/hard",
    "rm -f sticky/file",
    "mv sticky/file sticky/moved",
    "mv pub/secret sticky/secret",
    "mv pub/read theirs/read",
    "mv pub/dir group/moved",
    "rm -f theirs/file",
    "rm -f pub/listed",
    "rmdir pub/dir2",
    // Who has opened a file goes on, whatever becomes of its mode.
    "exec 3<>pub/own; chmod 0 pub/own; echo on >&3; cat <&3; chmod 600 pub/own",
];

fn plant(dir: &Path) {
    fs::create_dir(dir).expect("make the tree's directory");
    run(command(["sh", "-ec", TREE]).current_dir(dir));
    let none = u32::MAX;
    let list = acl(&[(1, 6, none), (2, 4, ANONYMOUS), (4, 0, none), (16, 4, none), (32, 0, none)]);
    setxattr(dir.join("pub/listed"), "system.posix_acl_access", &list, XattrFlags::empty()).expect("set an ACL");
}

/// What the calls say and how they end, each on a line.
fn call_all(dir: &Path, uid: u32) -> Vec<String> {
    call_as(dir, CALLS, [uid; 3])
}

/// The same for a user, a group and a supplementary group.
fn call_as(dir: &Path, calls: &[&str], ids: [u32; 3]) -> Vec<String> {
    let [uid, gid, other] = ids.map(|id| id.to_string());
    let one = |call: &&str| {
        let mut c = command(["setpriv", "--reuid", &uid, "--regid", &gid, "--groups", &other, "sh", "-c", call]);
        let said = output(c.env("LC_ALL", "C").current_dir(dir));
        format!("{call}: {} {}{}", said.status.code().unwrap_or(-1), text(&said.stdout), text(&said.stderr))
    };
    calls.iter().map(one).collect()
}

/// Names, kinds, modes, owners and sizes. (A directory's own size is the file system's affair.)
fn left(dir: &Path) -> String {
    run(command(["sh", "-c", "find . -type d -printf '%p %m %U %G\\n' -o -printf '%p %y %m %U %G %s\\n' | sort"]).current_dir(dir))
}

#[test]
fn root_may_do_what_the_anonymous_user_may_do_on_a_local_disk() {
    let dev = Dev::start();
    let (mnt, local) = (dev.mnt(), dev.dir.path().join("local"));
    fs::create_dir(&local).expect("mkdir");
    run(command(["chmod", "755"]).args([dev.dir.path(), &dev.data(), &mnt, &local]));
    for name in ["root", "user"] {
        plant(&mnt.join(name));
        plant(&local.join(name));
    }
    run(command(["chmod", "777"]).arg(mnt.join("root/pub")));
    let owner_of = |name: &str, uid: u32| {
        let (path, id) = (mnt.join("root/pub").join(name), uid.to_string());
        run(command(["setpriv", "--reuid", &id, "--regid", &id, "--clear-groups", "sh", "-c", ": >\"$0\""]).arg(&path));
        let owner = fs::metadata(&path).expect("stat").uid();
        let _ = fs::remove_file(&path);
        owner
    };
    dev.brickraft(&["volume", "set", "dev", "server.root-squash", "on"]);
    wait_for("root is squashed", Duration::from_secs(5), || (owner_of("probe", 0) == ANONYMOUS).then_some(()));
    // Names that the kernel has cached stay valid until the mount's exclusive lease ends.
    std::thread::sleep(2 * ALONE);
    assert_eq!(owner_of("probe", USER), USER);
    for (name, through, there) in [("root", 0, ANONYMOUS), ("user", USER, USER)] {
        let (ours, theirs) = (call_all(&mnt.join(name), through), call_all(&local.join(name), there));
        let differ: Vec<_> = ours.iter().zip(&theirs).filter(|(ours, theirs)| ours != theirs).collect();
        assert!(differ.is_empty(), "{name}, through the mount and on a local disk: {differ:#?}");
    }
    dev.brickraft(&["volume", "set", "dev", "server.all-squash", "on", "server.anonuid", "77"]);
    wait_for("all are squashed", Duration::from_secs(5), || (owner_of("probe", USER) == 77).then_some(()));
    dev.brickraft(&["volume", "reset", "dev"]);
    wait_for("root is root", Duration::from_secs(5), || (owner_of("probe", 0) == 0).then_some(()));
    for name in ["root", "user"] {
        assert_eq!(left(&mnt.join(name)), left(&local.join(name)), "{name}");
    }
    dev.assert_bricks_equal();
}

/// Objects that are open to group 0, to group 100, or to both.
const GROUP_TREE: &str = "
mkdir -m 770 shut; mkdir -m 775 listed; mkdir -m 777 pub; mkdir -m 775 pub/dir; mkdir -m 2777 inherits
for f in root staff named both own shut/f listed/f; do echo content >$f; chmod 660 $f; setfattr -n user.a -v b $f; done
chgrp 100 staff; chgrp 7 named; setfacl -m g:0:rw named; setfacl -m g:100:rw both; chown 1000:0 own; chmod 755 .";

const GROUP_CALLS: &[&str] = &[
    "cat root staff named both own shut/f",
    "for f in root staff named both own; do echo more >>$f; done",
    "perl -e 'truncate q(root), 1 or die $!'; touch -c root",
    "getfattr -n user.a root; setfattr -n user.a -v c root; setfattr -x user.a root",
    "ls shut 2>/dev/null",
    "ls listed; touch listed/new; mkdir listed/dir; ln -s a listed/link; ln own listed/hard; rm -f listed/f; mv listed/f pub",
    "for d in pub inherits; do touch $d/f; mkdir $d/d; ln -s a $d/l; mkfifo $d/p; done",
    "mv pub/f listed/moved; mv pub/dir inherits",
    "chgrp 0 pub/f; chgrp 100 pub/d; chmod 2755 own inherits/f",
];

#[test]
fn group_0_may_do_what_the_anonymous_group_may_do_on_a_local_disk() {
    let dev = Dev::start();
    let (mnt, local) = (dev.mnt(), dev.dir.path().join("local"));
    let users = [[USER, 0, 0], [USER, 0, 100], [USER, USER, 0], [USER, USER, 100]];
    for dir in (0..users.len()).flat_map(|n| [&mnt, &local].map(|top| top.join(n.to_string()))) {
        fs::create_dir_all(&dir).expect("mkdir");
        run(command(["sh", "-ec", GROUP_TREE]).current_dir(dir));
    }
    dev.brickraft(&["volume", "set", "dev", "server.root-squash", "on"]);
    // The server refuses this only when the mount knows of the option too.
    let is_squashed = || call_as(&mnt.join("0"), &["cat both"], [USER, USER, 0])[0].contains("denied");
    wait_for("group 0 is squashed", Duration::from_secs(30), || is_squashed().then_some(()));
    std::thread::sleep(2 * ALONE);
    for (n, ids) in users.into_iter().enumerate() {
        let expected = call_as(&local.join(n.to_string()), GROUP_CALLS, ids.map(|id| if id == 0 { ANONYMOUS } else { id }));
        assert_eq!(call_as(&mnt.join(n.to_string()), GROUP_CALLS, ids), expected, "{ids:?}");
    }
    dev.brickraft(&["volume", "reset", "dev"]);
    wait_for("root is root", Duration::from_secs(30), || fs::read(mnt.join("0/root")).ok());
    for n in (0..users.len()).map(|n| n.to_string()) {
        assert_eq!(left(&mnt.join(&n)), left(&local.join(&n)), "user {n}");
    }
}
