//! The kernel is never told outdated attributes, and nothing is decided by them.

use crate::cluster::{Cluster, Mount};
use crate::support::{BRICKRAFT, Daemon, Unmount, command, run, wait_for};
use crate::users::as_user;
use rustix::fs::{Mode, RawDir, SeekFrom, Timespec, Timestamps, UTIME_NOW, fchmod, fchown, fremovexattr, futimens, seek};
use rustix::io::Errno;
use rustix::process::Gid;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::mem::MaybeUninit;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;

const USER: u32 = 1234;

fn mounted<const N: usize>() -> (Cluster, [Mount; N]) {
    let cluster = Cluster::start_on(["ext4"; 3]);
    fs::set_permissions(cluster.dir.path(), Permissions::from_mode(0o755)).expect("chmod");
    cluster.create("v", 2, &[0, 1]);
    let mounts = std::array::from_fn(|n| cluster.mount("v", &format!("mount{n}"), "rw"));
    (cluster, mounts)
}

#[test]
fn the_rest_of_a_listing_undoes_no_change() {
    let (_cluster, [mount]) = mounted();
    let path = |n: usize| mount.dir.join(n.to_string());
    (0..400).for_each(|n| drop(File::create(path(n)).expect("create")));
    let mut listing = fs::read_dir(&mount.dir).expect("opendir");
    assert!(listing.next().is_some());
    for n in (0..400).step_by(20) {
        fs::write(path(n), "longer").and_then(|()| fs::rename(path(n + 1), path(n + 1000))).expect("change");
    }
    assert!(listing.count() >= 379);
    for n in (0..400).step_by(20) {
        assert_eq!((fs::metadata(path(n)).expect("stat").len(), path(n + 1).exists()), (6, false), "{n}");
    }
}

#[test]
fn a_listing_continues_through_another_mount_and_misses_nothing_after_a_failover() {
    let (mut cluster, [first, second]) = mounted();
    (0..100).for_each(|n| drop(File::create(first.dir.join(n.to_string())).expect("create")));
    let page = |mount: &Mount, offset, count| -> (Vec<_>, Vec<_>) {
        let (dir, mut buffer) = (File::open(&mount.dir).expect("open"), [MaybeUninit::uninit(); 4096]);
        seek(&dir, SeekFrom::Start(offset)).expect("lseek");
        let mut entries = RawDir::new(&dir, &mut buffer);
        let next = || entries.next().map(|e| e.expect("getdents")).map(|e| (e.file_name().to_owned(), e.next_entry_cookie()));
        std::iter::from_fn(next).take(count).unzip()
    };
    let (start, offsets) = page(&first, 0, 50);
    assert_eq!([start.clone(), page(&second, offsets[49], 999).0].concat(), page(&first, 0, 999).0);
    cluster.kill(&[cluster.in_sync("v")]);
    File::open(&second.dir).and_then(|dir| dir.sync_all()).expect("a failover");
    assert_eq!(BTreeSet::from_iter([start, page(&second, offsets[49], 999).0].concat()).len(), 102);
}

#[test]
fn a_listing_does_not_continue_in_an_older_one_that_the_kernel_has_cached() {
    let (_cluster, [mount]) = mounted();
    let offsets = |dir: &File| {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut entries = RawDir::new(dir, &mut buffer);
        std::iter::from_fn(|| entries.next().map(|entry| entry.expect("getdents").next_entry_cookie())).collect::<Vec<_>>()
    };
    let open = || {
        // The previous descriptor is released in the background, and the mount needs some time to get its lease.
        std::thread::sleep(std::time::Duration::from_millis(100));
        File::open(&mount.dir).expect("open")
    };
    for files in 1..=10 {
        let caching = open();
        offsets(&caching);
        File::create(mount.dir.join(files.to_string())).expect("create");
        let after_dots = offsets(&open())[1];
        drop(caching);
        let rest = open();
        seek(&rest, SeekFrom::Start(after_dots)).expect("lseek");
        assert_eq!(offsets(&rest).len(), files);
    }
}

#[test]
fn a_change_of_attributes_does_not_hide_a_write_of_another_mount() {
    let (_cluster, mounts) = mounted::<2>();
    let open = |mount: &Mount| File::options().read(true).write(true).create(true).truncate(true).open(mount.dir.join("file"));
    let [ours, theirs] = mounts.each_ref().map(|mount| open(mount).expect("open"));
    for changes in 0..3 {
        theirs.write_all_at(&[changes], 0).expect("write");
        (0..changes).for_each(|_| fchmod(&ours, Mode::RWXU).expect("fchmod"));
        let mut byte = [9];
        ours.read_exact_at(&mut byte, 0).expect("read");
        assert_eq!(byte, [changes]);
    }
}

/// The pauses make some of the reads meet the mount's own revalidation of the open file.
#[test]
fn a_read_sees_that_another_mount_has_extended_an_open_file() {
    let (_cluster, [ours, theirs]) = mounted();
    let extend_and_read = |number: u64| {
        let writer = File::create(theirs.dir.join(number.to_string())).expect("create");
        let reader = File::options().read(true).write(!number.is_multiple_of(5)).open(ours.dir.join(number.to_string())).expect("open");
        writer.write_all_at(b"new", 0).expect("write");
        std::thread::sleep(std::time::Duration::from_micros(4000 + number * 8));
        assert_eq!(reader.read_at(&mut [0; 4], 0).expect("read"), 3, "file {number}");
    };
    std::thread::scope(|scope| {
        for first in 0..4 {
            scope.spawn(move || (first..800).step_by(4).for_each(extend_and_read));
        }
    });
}

/// `ours` and `theirs` are two ways to the same directory.
fn a_former_owner_is_refused(ours: &Path, theirs: &Path) {
    let times = |tv_nsec| Timestamps { last_access: Timespec { tv_sec: 1, tv_nsec }, last_modification: Timespec { tv_sec: 1, tv_nsec } };
    let changes: [(&dyn Fn(&File) -> Result<(), Errno>, Errno); 5] = [
        (&|file| fchmod(file, Mode::from_raw_mode(0o4755)), Errno::PERM),
        (&|file| fchown(file, None, Some(Gid::from_raw(USER))), Errno::PERM),
        (&|file| futimens(file, &times(0)), Errno::PERM),
        (&|file| futimens(file, &times(UTIME_NOW)), Errno::ACCESS),
        (&|file| fremovexattr(file, "system.posix_acl_access"), Errno::PERM),
    ];
    let file = File::create(ours.join("file")).expect("create");
    for (number, (change, error)) in changes.into_iter().enumerate() {
        chown(ours.join("file"), Some(USER), None).expect("chown");
        assert_eq!(as_user(USER, || change(&file)), Ok(()), "{number}");
        chown(theirs.join("file"), Some(0), Some(0)).expect("chown");
        assert_eq!(as_user(USER, || change(&file)), Err(error), "{number}");
    }
    let mut capable = command(["setpriv", "--reuid=1234", "--inh-caps=+fowner", "--ambient-caps=+fowner", "chmod", "600"]);
    run(capable.arg(ours.join("file")));
}

#[test]
fn a_former_owner_changes_nothing_even_in_a_race_with_the_chown() {
    let (_cluster, [ours, theirs]) = mounted();
    a_former_owner_is_refused(&ours.dir, &theirs.dir);
    let (file, path) = (File::open(ours.dir.join("file")).expect("open"), theirs.dir.join("file"));
    for _ in 0..40 {
        chown(ours.dir.join("file"), Some(USER), None).expect("chown");
        std::thread::scope(|scope| {
            scope.spawn(|| as_user(USER, || (0..100).try_for_each(|_| fchmod(&file, Mode::from_raw_mode(0o4755)))));
            chown(&path, Some(0), None).expect("chown");
        });
        assert_eq!(fs::metadata(&path).expect("stat").mode() & 0o4000, 0, "the user has made a set-user-id file of root");
    }
}

/// The kernel checks both against the owner that it has cached, also after a path walk.
fn a_former_owner_changes_no_name(ours: &Path, theirs: &Path) {
    let [file, other] = ["sticky/file", "sticky/other"].map(|name| ours.join(name));
    run(command(["mkdir", "-m", "1777"]).arg(ours.join("sticky")));
    let link = || fs::hard_link(&file, &other).and_then(|()| fs::remove_file(&other));
    let mut changes: Vec<&(dyn Fn() -> std::io::Result<()> + Sync)> = Vec::new();
    let (remove, rename) = (|| fs::remove_file(&file), || fs::rename(&file, ours.join("sticky/renamed")));
    changes.extend([&remove as &(dyn Fn() -> _ + Sync), &rename]);
    let are_links_protected = fs::read("/proc/sys/fs/protected_hardlinks").expect("the setting") == b"1\n";
    if are_links_protected {
        changes.push(&link);
    }
    for change in changes.repeat(5) {
        as_user(USER, || fs::write(&file, "")).expect("create");
        chown(theirs.join("sticky/file"), Some(0), Some(0)).expect("chown");
        assert_eq!(as_user(USER, change).map_err(|e| e.raw_os_error()), Err(Some(Errno::PERM.raw_os_error())));
        assert!(!theirs.join("sticky/other").exists());
        chown(&file, Some(USER), None).expect("chown");
        as_user(USER, change).expect("its owner may");
    }
    chown(theirs.join("sticky/renamed"), Some(0), Some(0)).expect("chown");
    fs::set_permissions(ours.join("sticky/renamed"), Permissions::from_mode(0o666)).expect("chmod");
    let link = || fs::hard_link(ours.join("sticky/renamed"), &other);
    as_user(USER, link).expect("who may read and write a file may link it");
    fs::remove_file(&other).expect("remove");
    fs::set_permissions(theirs.join("sticky/renamed"), Permissions::from_mode(0o4666)).expect("chmod");
    assert_eq!(as_user(USER, link).is_err(), are_links_protected, "a link to root's set-user-id file");
}

#[test]
fn a_former_owner_neither_links_a_file_nor_removes_it_from_a_sticky_directory() {
    let (_cluster, [ours, theirs]) = mounted();
    a_former_owner_changes_no_name(&ours.dir, &theirs.dir);
}

/// Runs `test` on a union and its only branch. `prefix` is a command that starts the union.
fn with_union(prefix: &[&str], test: impl FnOnce(&Path, &Path)) {
    let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().expect("temporary directory");
    let [branch, top] = ["branch", "top"].map(|name| dir.path().join(name));
    [&branch, &top].into_iter().try_for_each(fs::create_dir).expect("mkdir");
    fs::write(branch.join("ready"), "").expect("write");
    let mut union = command(["env"]);
    union.args(prefix).args([BRICKRAFT, "union", "--foreground", "-o", &format!("br={}=rw", branch.display())]).arg(&top);
    let _mounted = (Unmount(top.clone()), Daemon::spawn(union, &dir.path().join("log")));
    wait_for("the union", crate::cluster::PATIENCE, || top.join("ready").exists().then_some(()));
    test(&top, &branch);
}

#[test]
fn a_former_owner_changes_nothing_through_a_union() {
    with_union(&[], |top, branch| {
        a_former_owner_is_refused(top, branch);
        a_former_owner_changes_no_name(top, branch);
    });
}

#[test]
fn a_union_in_its_own_pid_namespace_honours_the_groups_and_capabilities_of_callers_outside() {
    with_union(&["unshare", "--pid", "--fork", "--kill-child"], |top, _| {
        let script = "mkdir -m 1777 sticky; cd sticky; touch file; chown 1001:2000 file; chmod 660 file
            setpriv --reuid=1234 --regid=1234 --groups=2000 ln file link
            setpriv --reuid=1234 --inh-caps=+fowner --ambient-caps=+fowner sh -ec 'chmod 600 file; rm -f file link'";
        run(command(["sh", "-ec", script]).current_dir(top));
    });
}

#[test]
fn another_mount_resolves_the_handles_of_new_objects() {
    let (_cluster, [ours, theirs]) = mounted();
    let script = r"
import ctypes, os, struct, sys
libc, other = ctypes.CDLL(None, use_errno=True), os.open(sys.argv[2], os.O_RDONLY)
for n in range(300):
    name, handle = f'{sys.argv[1]}/{n}', ctypes.create_string_buffer(struct.pack('Ii', 128, 0), 136)
    os.mkdir(name) if n % 100 == 99 else open(name, 'w').close()
    assert libc.name_to_handle_at(-100, name.encode(), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    assert n % 50 < 47 or libc.open_by_handle_at(other, handle, os.O_RDONLY) >= 0, (n, os.strerror(ctypes.get_errno()))
";
    run(command(["python3", "-c", script]).args([&ours.dir, &theirs.dir]));
}
