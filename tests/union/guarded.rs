//! Who may read, write and run what through a union, and that what is written stays.
//!
//! Requests come by the device here: what the two transports do alike is tested below them, in `fs/union/src/tests`.

use crate::stack::{Stack, System};
use crate::support::{Unmount, command, output, run, text, wait_for};
use rustix::fs::{XattrFlags, setxattr};
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

/// A shell line as a user without rights.
fn as_user(line: &str) -> std::process::Output {
    output(&mut command(["setpriv", "--reuid=1000", "--regid=1000", "--clear-groups", "sh", "-c", line]))
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).expect("stat").mode() & 0o7777
}

/// An ext4 of its own, which gives inode numbers again and can be full or broken.
fn ext4(dir: &Path, image: &Path, megabytes: u64) -> Unmount {
    File::create(image).and_then(|f| f.set_len(megabytes << 20)).expect("an image");
    run(command(["mkfs.ext4", "-q", "-O", "^has_journal", "-E", "lazy_itable_init=1,nodiscard"]).arg(image));
    run(command(["mount", "-o", "loop"]).args([image, dir]));
    Unmount(dir.to_owned())
}

#[test]
fn a_user_s_own_attributes_and_links_open_nothing() {
    let stack = Stack::new(System::Ours);
    let closed = stack.lower().join("closed");
    fs::create_dir_all(closed.join("in")).expect("mkdir");
    fs::write(closed.join("in/f"), "secret").expect("write");
    chmod(&closed, 0o700);
    let home = stack.upper().join("home");
    fs::create_dir_all(home.join("d")).expect("mkdir");
    for path in [&home, &home.join("d")] {
        std::os::unix::fs::chown(path, Some(1000), Some(1000)).expect("chown");
    }
    fs::write(home.join("mine"), "mine").expect("write");
    std::os::unix::fs::chown(home.join("mine"), Some(1000), Some(1000)).expect("chown");
    setxattr(home.join("d"), "user.overlay.redirect", b"/closed/in", XattrFlags::empty()).expect("setxattr");
    let outside = stack.path("outside");
    fs::write(&outside, "of root alone").expect("write");
    chmod(&outside, 0o600);
    stack.mount_with(",noio_uring,udba=none");
    let seen = stack.mnt().join("home");
    assert!(!as_user(&format!("cat {}/d/f", seen.display())).status.success(), "a directory of one's own leads to a closed one");
    // The kernel knows it for the user's own file, which he replaces in the branch.
    assert_eq!(fs::read_to_string(seen.join("mine")).expect("read"), "mine");
    fs::remove_file(home.join("mine")).and_then(|()| symlink(&outside, home.join("mine"))).expect("replace");
    as_user(&format!("chmod 666 {0}/mine; truncate -s 0 {0}/mine; echo x >> {0}/mine", seen.display()));
    assert_eq!((mode(&outside), fs::read_to_string(&outside).expect("read")), (0o600, "of root alone".into()));
    // And they are attributes like any other: Podman's storage in a home directory, for one, is copied with them.
    let copied = as_user(&format!(
        "cp -r --preserve=xattr {0}/d {0}/copy && getfattr --only-values -n user.overlay.redirect {0}/copy",
        seen.display()
    ));
    assert_eq!(text(&copied.stdout), "/closed/in", "{}", text(&copied.stderr));
    stack.unmount();
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn set_id_bits_fall_with_another_s_change_and_are_seen_to_fall() {
    let stack = Stack::new(System::Ours);
    for options in [",noio_uring,udba=none", ",noio_uring,passthrough,udba=none", ",io_uring,passthrough,udba=none"] {
        stack.mount_with(options);
        for change in
            ["printf x >> $f", "truncate -s 5 $f", "fallocate -l 2000000 $f", ": > $f", "dd if=/dev/zero of=$f bs=4k count=1 conv=notrunc"]
        {
            let program = stack.mnt().join("id");
            let _ = fs::remove_file(&program);
            // Large enough to be passed through.
            fs::write(&program, [&fs::read("/usr/bin/id").expect("read")[..], &[0; 200_000]].concat()).expect("write");
            chmod(&program, 0o6777);
            let line = |line: &str| as_user(&format!("f={}; {line}", program.display()));
            assert_eq!(text(&line("$f -u").stdout), "0\n", "it has an effect here");
            let changed = line(change);
            assert!(changed.status.success(), "{change}: {}", text(&changed.stderr));
            assert_eq!((mode(&program), mode(&stack.upper().join("id"))), (0o777, 0o777), "{options}: {change}");
            assert_ne!(text(&line("$f -u").stdout), "0\n", "{options}: {change}: it still runs as root");
        }
        stack.unmount();
    }
}

#[test]
fn who_writes_past_the_union_gives_no_program_root_s_rights() {
    let stack = Stack::new(System::Ours);
    fs::write(stack.upper().join("f"), vec![0; 1 << 20]).expect("write");
    chmod(&stack.upper().join("f"), 0o777);
    stack.mount_with(",noio_uring,passthrough");
    let path = stack.mnt().join("f");
    let writer = OpenOptions::new().write(true).open(&path).expect("open");
    let set = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode)).map_err(|e| e.raw_os_error());
    assert_eq!(set(0o4755), Err(Some(rustix::io::Errno::TXTBSY.raw_os_error())));
    assert_eq!(set(0o755), Ok(()));
    drop(writer);
    wait_for("the last writer is gone", Duration::from_secs(5), || set(0o4755).ok());
    stack.unmount();
}

/// `mmap` and then nothing: no request tells of it.
#[test]
fn what_is_stored_through_a_mapping_shows_in_the_times() {
    let stack = Stack::new(System::Ours);
    let below = stack.upper().join("f");
    fs::write(&below, vec![0; 1 << 20]).expect("write");
    run(command(["touch", "-d", "2001-01-01"]).arg(&below));
    stack.mount_with(",noio_uring,passthrough,udba=none");
    let path = stack.mnt().join("f");
    let time = || fs::metadata(&path).expect("stat").mtime();
    let before = time();
    let line = "import mmap, sys\nwith open(sys.argv[1], 'r+b') as f, mmap.mmap(f.fileno(), 0) as m: m[:3] = b'new'; m.flush()";
    run(command(["python3", "-c", line]).arg(&path));
    wait_for("the new time", Duration::from_secs(3), || (time() != before).then_some(()));
    stack.unmount();
}

#[test]
fn what_a_broken_disk_lost_is_told_to_each_who_has_the_file_open() {
    let stack = Stack::new(System::Ours);
    let small = stack.path("work");
    run(command(["mount", "-t", "tmpfs", "-o", "size=6m", "small"]).arg(&small));
    let _small = Unmount(small.clone());
    let _disk = ext4(&stack.upper(), &small.join("image"), 64);
    run(command(["sync", "-f"]).arg(stack.upper()));
    stack.mount_with(",noio_uring");
    let path = stack.mnt().join("f");
    let mut files: Vec<File> = (0..2).map(|_| OpenOptions::new().create(true).append(true).open(&path).expect("open")).collect();
    files[0].write_all(&vec![1; 12 << 20]).expect("write");
    let synced: Vec<bool> = files.iter().map(|file| file.sync_all().is_ok()).collect();
    assert_eq!(synced, [false, false]);
    drop(files);
    stack.unmount();
}

#[test]
fn a_link_that_got_the_number_of_another_shows_its_own_target() {
    let stack = Stack::new(System::Ours);
    let _disk = ext4(&stack.upper(), &stack.path("image"), 16);
    let (below, link) = (stack.upper().join("link"), stack.mnt().join("link"));
    symlink("old", &below).expect("symlink");
    stack.mount_with(",noio_uring,udba=reval");
    assert_eq!(fs::read_link(&link).expect("readlink"), Path::new("old"));
    let number = fs::symlink_metadata(&below).expect("stat").ino();
    fs::remove_file(&below).and_then(|()| symlink("new", &below)).expect("replace");
    assert_eq!(fs::symlink_metadata(&below).expect("stat").ino(), number, "this file system gives numbers again");
    let new = || (fs::read_link(&link).expect("readlink") == Path::new("new")).then_some(());
    wait_for("the new target", Duration::from_secs(3), new);
    stack.unmount();
}

#[test]
fn a_full_disk_takes_what_fits_and_has_room_once_something_is_removed() {
    let stack = Stack::new(System::Ours);
    run(command(["mount", "-t", "tmpfs", "-o", "size=1m", "full"]).arg(stack.upper()));
    let _full = Unmount(stack.upper());
    stack.mount_with(",noio_uring");
    let at = |name: &str| stack.mnt().join(name);
    fs::write(at("ballast"), vec![0; 900_000]).expect("write");
    let mut log = OpenOptions::new().create(true).append(true).open(at("log")).expect("open");
    let data = vec![7; 400_000];
    let part = log.write(&data).expect("a part fits");
    assert!(part > 0 && part < data.len(), "{part}");
    assert!(log.write(&data).is_err());
    for _ in 0..50 {
        fs::remove_file(at("ballast")).expect("remove");
        log.write_all(&data[part..]).expect("there is room now");
        log.set_len(part as u64).expect("truncate");
        fs::write(at("ballast"), vec![0; 900_000]).expect("write");
    }
    drop(log);
    assert_eq!(fs::metadata(at("log")).expect("stat").len(), part as u64);
    stack.unmount();
}

/// Whatever was copied up in it: tar(1) compares what stat(2) says before and after.
#[test]
fn a_directory_in_which_a_file_was_changed_stays_as_it_is_then() {
    let stack = Stack::new(System::Ours);
    fs::create_dir(stack.lower().join("d")).expect("mkdir");
    for name in ["d/f", "d/g"] {
        fs::write(stack.lower().join(name), "1").expect("write");
    }
    stack.mount_with(",noio_uring");
    let dir = stack.mnt().join("d");
    assert!(fs::metadata(&dir).is_ok());
    OpenOptions::new().append(true).open(dir.join("f")).and_then(|mut f| f.write_all(b"2")).expect("append");
    let archived = output(command(["tar", "cf", "/dev/zero", "-C"]).arg(stack.mnt()).arg("d"));
    assert_eq!((archived.status.success(), text(&archived.stderr).as_str()), (true, ""));
    stack.unmount();
}

#[test]
fn all_directories_are_seen_with_few_descriptors() {
    let stack = Stack::new(System::Ours);
    for n in 0..900 {
        fs::create_dir_all(stack.lower().join(format!("d{}/e{n}", n % 20))).expect("mkdir");
    }
    let mount = stack.command(",noio_uring");
    let words: Vec<_> = [mount.get_program()].into_iter().chain(mount.get_args()).map(ToOwned::to_owned).collect();
    let mut limited = command(["prlimit", "--nofile=256", "setpriv", "--bounding-set", "-sys_resource"]);
    run(limited.args(words));
    let found = output(command(["find"]).arg(stack.mnt()).args(["-type", "d"]));
    assert_eq!((text(&found.stdout).lines().count(), text(&found.stderr).as_str()), (921, ""));
    stack.unmount();
}

/// What an NFS server does: it has handles, and the kernel no names.
#[test]
fn a_file_handle_outlives_the_kernel_s_memory() {
    let stack = Stack::new(System::Ours);
    fs::create_dir_all(stack.lower().join("d/e")).expect("mkdir");
    fs::write(stack.lower().join("d/e/f"), "hello").expect("write");
    stack.mount_with(",noio_uring");
    let line = r"
import ctypes, os, subprocess, sys
c = ctypes.CDLL(None, use_errno=True); top = os.open(sys.argv[1], os.O_RDONLY)
def ok(n): return n if n >= 0 else sys.exit(os.strerror(ctypes.get_errno()))
def take(name):
    handle = ctypes.create_string_buffer((128).to_bytes(4, 'little'), 136)
    ok(c.name_to_handle_at(top, name, handle, ctypes.byref(ctypes.c_int()), 0)); return handle
def at(handle, how, do):
    fd = ok(c.open_by_handle_at(top, handle, how)); done = do(fd); os.close(fd); return done
def forget(): subprocess.run(['mount', '-i', '-o', 'remount,rw', sys.argv[1]], check=True)
file, dir = take(b'd/e/f'), take(b'd/e'); forget()
read = lambda fd: os.read(fd, 9).decode()
print(at(file, 0, read), at(dir, 0, os.listdir))
at(file, os.O_WRONLY, lambda fd: os.write(fd, b'H')); forget()
print(at(file, 0, read))
os.unlink(sys.argv[1] + '/d/e/f'); forget()
print(c.open_by_handle_at(top, file, 0))
";
    assert_eq!(run(command(["python3", "-c", line]).arg(stack.mnt())), "hello ['f']\nHello\n-1\n");
    stack.unmount();
}
