//! What cannot be written, or not be looked at: it is said, and where a program asks for it.

use crate::stack::{Stack, System, own_mounts};
use crate::support::{BRICKRAFT, Unmount, command, output, run, text, wait_for};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// By the device and by rings.
const TRANSPORTS: [&str; 2] = ["noio_uring", "io_uring"];

/// Passed through, where there is `passthrough`.
const LARGE_BYTES: usize = 256 << 10;

#[track_caller]
fn fails<T: std::fmt::Debug>(done: io::Result<T>, with: Errno) {
    assert_eq!(done.expect_err("it is done").raw_os_error(), Some(with.raw_os_error()));
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).open(path)
}

#[test]
fn a_union_of_which_no_branch_is_writable_is_read_only() {
    let stack = Stack::new(System::Ours);
    let (u, l, mnt) = (stack.upper(), stack.lower(), stack.mnt());
    fs::write(l.join("file"), "below").expect("write below");
    let union = |options: &str| run(command([BRICKRAFT, "union", "-o", options]).arg(&mnt));
    union(&format!("br={}=ro:{}=ro", u.display(), l.display()));
    let file = mnt.join("file");
    fails(append(&file), Errno::ROFS);
    fails(OpenOptions::new().read(true).write(true).open(&file), Errno::ROFS);
    assert!(!output(command(["test", "-w"]).arg(&file)).status.success());
    // mount(8) says rw whenever nobody says ro.
    union("remount,rw");
    fails(append(&file), Errno::ROFS);
    union(&format!("remount,mod:{}=rw", u.display()));
    append(&file).and_then(|mut f| f.write_all(b", above")).expect("append");
    assert_eq!(fs::read_to_string(u.join("file")).expect("the copy"), "below, above");
    union(&format!("remount,mod:{}=ro", u.display()));
    fails(append(&file), Errno::ROFS);
    assert_eq!(fs::read_to_string(&file).expect("read"), "below, above");
    // Who wants it read-only gets it so, whatever the branches are.
    union(&format!("remount,mod:{}=rw", u.display()));
    union("remount,ro");
    union(&format!("remount,mod:{}=ro", u.display()));
    union(&format!("remount,mod:{}=rw", u.display()));
    fails(append(&file), Errno::ROFS);
    union("remount,rw");
    append(&file).expect("open");
    // Also who says so while nothing can be written to anyway.
    for (asked, writable) in [("ro", false), ("rw", true)] {
        union(&format!("remount,mod:{}=ro", u.display()));
        union(&format!("remount,{asked}"));
        fails(append(&file), Errno::ROFS);
        union(&format!("remount,mod:{}=rw", u.display()));
        assert_eq!(append(&file).is_ok(), writable, "{asked}");
    }
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn what_cannot_be_looked_at_is_listed_and_not_passed_over() {
    own_mounts();
    let stack = Stack::new(System::Overlayfs);
    fs::create_dir(stack.lower().join("dir")).expect("mkdir");
    for name in ["one", "two"] {
        fs::write(stack.lower().join("dir").join(name), name).expect("write below");
    }
    let branches =
        format!("lowerdir={},upperdir={},workdir={}", stack.lower().display(), stack.upper().display(), stack.path("work").display());
    run(command(["mount", "-t", "overlay", "overlay", "-o", &format!("{branches},metacopy=on,redirect_dir=on")]).arg(stack.mnt()));
    run(command(["chmod", "600"]).arg(stack.mnt().join("dir/one")));
    stack.unmount();
    for transport in TRANSPORTS {
        let options = format!("br={}=rw:{}=ro,{transport}", stack.upper().display(), stack.lower().display());
        run(command([BRICKRAFT, "union", "-o", &options]).arg(stack.mnt()));
        let dir = stack.mnt().join("dir");
        assert_eq!(run(command(["ls"]).arg(&dir)), "one\ntwo\n", "{transport}");
        fails(fs::metadata(dir.join("one")), Errno::OPNOTSUPP);
        let archived = output(command(["tar", "cf", "/dev/null", "dir"]).current_dir(stack.mnt()));
        assert!(!archived.status.success() && text(&archived.stderr).contains("dir/one"), "{transport}: {}", text(&archived.stderr));
        // Again, with what the kernel has of it by now.
        assert_eq!(run(command(["ls"]).arg(&dir)), "one\ntwo\n", "{transport}");
        assert_eq!(fs::read_to_string(dir.join("two")).expect("read"), "two");
        stack.unmount();
    }
}

#[test]
fn a_directory_that_overlayfs_does_not_move_is_removed() {
    own_mounts();
    let stack = Stack::new(System::Ours);
    for branch in ["lower", "below overlayfs"] {
        fs::create_dir_all(stack.path(branch).join("dir/sub")).expect("mkdir");
        fs::write(stack.path(branch).join("dir/sub").join(branch), branch).expect("write below");
    }
    fs::create_dir(stack.path("over")).expect("mkdir");
    let _unmount = Unmount(stack.path("over"));
    let branches = "lowerdir=below overlayfs,upperdir=upper,workdir=work,redirect_dir=off";
    run(command(["mount", "-t", "overlay", "overlay", "-o", branches, "over"]).current_dir(stack.path("")));
    let union = format!("br={}=rw:{}=ro", stack.path("over").display(), stack.lower().display());
    run(command([BRICKRAFT, "union", "-o", &union]).arg(stack.mnt()));
    let dir = stack.mnt().join("dir");
    fs::remove_dir_all(&dir).expect("remove");
    assert!(!dir.exists() && stack.lower().join("dir/sub/lower").exists());
    fs::create_dir(&dir).expect("mkdir");
    assert_eq!(fs::read_dir(&dir).expect("list").count(), 0);
    stack.unmount();
}

/// An ext4 of its own, with a directory for each branch.
fn on_ext4() -> Stack {
    let stack = Stack::new(System::Ours);
    run(command(["truncate", "-s", "16M", "image"]).current_dir(stack.path("")));
    run(command(["mkfs.ext4", "-q", "-O", "^has_journal", "image"]).current_dir(stack.path("")));
    fs::create_dir(stack.path("ext4")).expect("mkdir");
    run(command(["mount", "-o", "loop", "image", "ext4"]).current_dir(stack.path("")));
    for branch in ["rw", "ro"] {
        fs::create_dir(stack.path("ext4").join(branch)).expect("mkdir");
    }
    stack
}

fn union_on_ext4(stack: &Stack, more: &str) {
    let ext4 = stack.path("ext4");
    run(command([BRICKRAFT, "union", "-o", &format!("br={0}/rw=rw:{0}/ro=ro{more}", ext4.display())]).arg(stack.mnt()));
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn what_chattr_protects_stays() {
    let stack = on_ext4();
    let _ext4 = Unmount(stack.path("ext4"));
    let (rw, ro) = (stack.path("ext4/rw"), stack.path("ext4/ro"));
    for (branch, name) in [(&ro, "immutable"), (&ro, "log"), (&rw, "log of ours")] {
        fs::write(branch.join(name), "begins").expect("write");
    }
    fs::create_dir(ro.join("dir")).expect("mkdir");
    fs::write(ro.join("dir/file"), "file").expect("write");
    run(command(["chattr", "+i", "immutable", "dir"]).current_dir(&ro));
    run(command(["chattr", "+a", "log"]).current_dir(&ro));
    run(command(["chattr", "+a", "log of ours"]).current_dir(&rw));
    fs::write(rw.join("large log"), vec![7; LARGE_BYTES]).expect("write");
    run(command(["chattr", "+a", "large log"]).current_dir(&rw));
    for options in ["noio_uring", "io_uring", "noio_uring,passthrough", "io_uring,passthrough"] {
        union_on_ext4(&stack, &format!(",{options}"));
        let at = |name: &str| stack.mnt().join(name);
        append(&at("large log")).and_then(|mut f| f.write_all(b"!")).expect("append");
        fails(OpenOptions::new().write(true).open(at("large log")).and_then(|f| f.write_all_at(b"x", 0)), Errno::PERM);
        fs::write(at("new"), "new").expect("write");
        fails(fs::rename(at("new"), at("immutable")), Errno::PERM);
        fs::remove_file(at("new")).expect("remove");
        for name in ["immutable", "log"] {
            fails(append(&at(name)).and_then(|mut f| f.write_all(b"x")), Errno::PERM);
            fails(fs::rename(at(name), at("moved")), Errno::PERM);
            fails(fs::hard_link(at(name), at("link")), Errno::PERM);
            fails(fs::remove_file(at(name)), Errno::PERM);
            fails(OpenOptions::new().write(true).truncate(true).open(at(name)), Errno::PERM);
        }
        fails(fs::write(at("dir/new"), "x"), Errno::PERM);
        fails(fs::remove_file(at("dir/file")), Errno::PERM);
        fails(fs::rename(at("dir"), at("moved")), Errno::PERM);
        assert_eq!(fs::read_to_string(at("immutable")).expect("read"), "begins");
        append(&at("log of ours")).and_then(|mut f| f.write_all(b", goes on")).expect("append");
        fails(OpenOptions::new().write(true).open(at("log of ours")).and_then(|f| f.write_all_at(b"x", 0)), Errno::PERM);
        stack.unmount();
    }
    assert_eq!(fs::read_to_string(rw.join("log of ours")).expect("read"), format!("begins{}", ", goes on".repeat(4)));
    assert!(fs::read(rw.join("large log")).expect("read") == [&vec![7; LARGE_BYTES][..], b"!!!!"].concat());
    assert_eq!(run(command(["ls"]).arg(&rw)), "large log\nlog of ours\n");
    run(command(["chattr", "-ia", "immutable", "dir", "log", "../rw/log of ours", "../rw/large log"]).current_dir(&ro));
}

#[test]
fn a_branch_that_nobody_writes_to_can_be_made_read_only() {
    let stack = on_ext4();
    let ext4 = stack.path("ext4");
    let _ext4 = Unmount(ext4.clone());
    fs::write(ext4.join("ro/below"), "below").expect("write");
    union_on_ext4(&stack, "");
    fs::write(stack.mnt().join("file"), "written").expect("write");
    run(command(["touch"]).arg(stack.mnt().join("below")));
    // Within some seconds.
    let flag = |flag: &str| output(command(["mount", "-o", &format!("remount,{flag}")]).arg(&ext4)).status.success();
    wait_for("no writer", Duration::from_secs(20), || flag("ro").then_some(()));
    fails(fs::write(stack.mnt().join("new"), "x"), Errno::ROFS);
    assert_eq!(fs::read_to_string(stack.mnt().join("file")).expect("read"), "written");
    assert!(flag("rw"));
    append(&stack.mnt().join("file")).and_then(|mut f| f.write_all(b" again")).expect("append");
    assert_eq!(fs::read_to_string(stack.mnt().join("file")).expect("read"), "written again");
    stack.unmount();
}

#[test]
fn names_of_trusted_attributes_are_for_root() {
    let stack = Stack::ours();
    fs::write(stack.mnt().join("file"), "x").expect("write");
    for attribute in ["user.seen", "trusted.hidden"] {
        run(command(["setfattr", "-n", attribute, "-v", "x"]).arg(stack.mnt().join("file")));
    }
    let list = ["getfattr", "-m", "-", "--absolute-names"];
    let all = run(command(list).arg(stack.mnt().join("file")));
    assert!(all.contains("user.seen") && all.contains("trusted.hidden"), "{all}");
    let words = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let some = run(command(words.into_iter().chain(list)).arg(stack.mnt().join("file")));
    assert!(some.contains("user.seen") && !some.contains("trusted.hidden"), "{some}");
}

#[test]
fn a_branch_that_cannot_be_written_to_says_what_to_do() {
    let stack = Stack::new(System::Ours);
    let (u, l) = (stack.upper(), stack.lower());
    run(command(["mount", "--bind"]).arg(&u).arg(&u));
    let _bind = Unmount(u.clone());
    run(command(["mount", "-o", "remount,ro,bind"]).arg(&u));
    let answer = output(command([BRICKRAFT, "union", "-o", &format!("br={}=rw:{}=ro", u.display(), l.display())]).arg(stack.mnt()));
    let why = text(&answer.stderr);
    let wanted = format!("branch {} cannot be written to: Read-only file system (os error 30): add it with =ro\n", u.display());
    assert!(!answer.status.success() && why.ends_with(&wanted), "{why}");
    let answer = output(command([BRICKRAFT, "union", "list"]).arg(&l));
    assert!(text(&answer.stderr).ends_with(&format!("no union is mounted on {}\n", l.display())), "{}", text(&answer.stderr));
}
