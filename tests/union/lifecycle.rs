//! Mounting, unmounting and mounting again, and the words that mount(8) says.

use crate::stack::{Stack, System, own_mounts};
use crate::support::{BRICKRAFT, Unmount, command, output, run, run_unmount, text, wait_for};
use rustix::mount::UnmountFlags;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

/// By the device and by rings.
const TRANSPORTS: [&str; 2] = ["noio_uring", "io_uring"];

fn is_there(pid: &str) -> bool {
    Path::new("/proc").join(pid).exists()
}

/// A link to our program by which mount(8) calls it.
fn helper(stack: &Stack, name: &str) -> String {
    let link = stack.path(name);
    symlink(BRICKRAFT, &link).expect("link");
    link.to_str().expect("a path").to_owned()
}

/// As umount(2): it neither calls a helper nor asks the file system anything.
fn umount_without_helper(dir: &Path) {
    // A child that another test is starting may have our descriptors for a moment.
    wait_for("the mount is not busy", Duration::from_secs(10), || rustix::mount::unmount(dir, UnmountFlags::empty()).ok());
}

/// Continues a stopped process when dropped.
struct Stopped(String);

impl Drop for Stopped {
    fn drop(&mut self) {
        output(command(["kill", "-CONT"]).arg(&self.0));
    }
}

#[test]
fn until_its_process_has_finished_the_branch_is_busy_and_the_next_mount_waits() {
    own_mounts();
    // The stopped process must not hold up the unions of other tests.
    run(&mut command(["mount", "-t", "tmpfs", "-o", "X-mount.mkdir", "run", "/run/brickraft"]));
    let stack = Stack::new(System::Ours);
    run(command(["mount", "-t", "tmpfs", "upper"]).arg(stack.upper()));
    let _upper = Unmount(stack.upper());
    stack.mount_with(",volatile");
    fs::write(stack.mnt().join("file"), "kept").expect("write");
    let stopped = Stopped(stack.says("pid"));
    run(command(["kill", "-STOP"]).arg(&stopped.0));
    let said = output(command(["umount", "--internal-only", "--no-canonicalize"]).arg(stack.mnt()));
    assert!(said.status.success(), "{said:?}");
    assert!(text(&output(command(["umount"]).arg(stack.upper())).stderr).contains("busy"));
    let mut next = stack.command(",volatile").spawn().expect("mount again");
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(next.try_wait().expect("look"), None, "the next mount did not wait");
    drop(stopped);
    assert!(next.wait().expect("wait").success());
    assert_eq!(fs::read_to_string(stack.mnt().join("file")).expect("read"), "kept");
    stack.unmount();
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn umount_returns_when_all_is_on_the_branch_and_nobody_has_it_open() {
    own_mounts();
    let stack = Stack::new(System::Ours);
    let image = stack.path("image");
    run(command(["truncate", "-s", "32M"]).arg(&image));
    run(command(["mkfs.ext4", "-q"]).arg(&image));
    fs::write(stack.lower().join("below"), "below").expect("write");
    let _image = Unmount(stack.upper());
    let all =
        [",volatile", ",volatile,io_uring", "", ",lazy-cpup=1", ",passthrough,io_uring", ",volatile,sync-umount", ",io_uring,sync-umount"];
    for (n, options) in all.into_iter().enumerate() {
        run(command(["mount", "-o", "loop"]).arg(&image).arg(stack.upper()));
        // A union that did not end in order would be refused.
        stack.mount_with(options);
        fs::write(stack.mnt().join(n.to_string()), vec![7; 2 << 20]).expect("write");
        let pid = stack.says("pid");
        if options.contains("sync-umount") {
            umount_without_helper(&stack.mnt());
        } else {
            stack.unmount();
        }
        // At once, and not busy.
        run(command(["umount"]).arg(stack.upper()));
        let right_then = fs::read(&image).expect("read");
        wait_for("the end of its process", Duration::from_secs(10), || (!is_there(&pid)).then_some(()));
        assert!(fs::read(&image).expect("read") == right_then, "{options}: something was written after both were unmounted");
    }
    run(command(["mount", "-o", "loop,ro"]).arg(&image).arg(stack.upper()));
    assert_eq!(fs::read(stack.upper().join("4")).expect("read").len(), 2 << 20);
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn a_killed_process_ends_though_it_waits_for_itself_and_its_mount_is_spoken_of() {
    for transport in TRANSPORTS {
        let stack = Stack::new(System::Ours);
        stack.mount_with(&format!(",{transport},sync-umount"));
        fs::write(stack.mnt().join("file"), "x").expect("write");
        let pid = stack.says("pid");
        run(command(["kill", "-KILL"]).arg(&pid));
        wait_for("its end", Duration::from_secs(10), || (!is_there(&pid)).then_some(()));
        let again = output(&mut stack.command(""));
        let why = text(&again.stderr);
        assert!(!again.status.success() && why.contains(&format!("umount {}", stack.mnt().display())), "{transport}: {why}");
        stack.unmount();
        stack.mount();
        assert_eq!(fs::read_to_string(stack.mnt().join("file")).expect("read"), "x");
    }
}

#[test]
fn a_remount_is_let_through_and_the_next_umount_waits_again() {
    own_mounts();
    let stack = Stack::new(System::Ours);
    stack.mount_with(",volatile,sync-umount");
    let second = stack.path("second");
    fs::create_dir(&second).expect("mkdir");
    let _second = Unmount(second.clone());
    run(command(["mount", "--bind"]).arg(stack.mnt()).arg(&second));
    let started = Instant::now();
    // By the kernel alone: nobody tells the union.
    for flag in ["ro", "rw", "ro", "rw"] {
        run(command(["mount", "-i", "-o", &format!("remount,{flag}")]).arg(stack.mnt()));
        assert_eq!(fs::write(stack.mnt().join("file"), "x").is_ok(), flag == "rw");
    }
    run(command(["sync", "--file-system"]).arg(stack.mnt()));
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    // This also waits for all that other programs have written, so it has no deadline.
    run(&mut command(["sync"]));
    // It lives on where else it is mounted.
    stack.unmount();
    fs::write(second.join("file"), "y").expect("write");
    run_unmount(command(["umount"]).arg(&second));
    stack.mount_with(",volatile");
    assert_eq!(fs::read_to_string(stack.mnt().join("file")).expect("read"), "y");
}

#[test]
fn flags_of_a_mount_point_survive_a_change_of_branches() {
    own_mounts();
    let stack = Stack::ours();
    let (mnt, container) = (stack.mnt(), stack.path("container"));
    fs::create_dir(&container).expect("mkdir");
    let _container = Unmount(container.clone());
    run(command(["mount", "--bind"]).arg(&mnt).arg(&container));
    run(command(["mount", "-i", "-o", "remount,bind,ro,nosymfollow,strictatime"]).arg(&mnt));
    for sub in ["more", "and more"] {
        fs::create_dir(stack.path(sub)).expect("mkdir");
        run(command([BRICKRAFT, "union", "-o", &format!("remount,append:{}=ro", stack.path(sub).display())]).arg(&mnt));
    }
    let flags = || run(command(["findmnt", "-n", "-o", "VFS-OPTIONS"]).arg(&mnt));
    assert_eq!(flags(), "ro,nosymfollow\n");
    fs::write(container.join("file"), "x").expect("the container's mount is writable");
    // What is not named stays.
    run(command([BRICKRAFT, "union", "-o", "remount,rw,nodev"]).arg(&mnt));
    assert_eq!(flags(), "rw,nodev,nosymfollow\n");
}

#[test]
fn the_flags_and_options_of_mount_are_understood() {
    let stack = Stack::new(System::Ours);
    let mount = helper(&stack, "mount.aufs");
    let (mnt, branches) = (stack.mnt(), format!("br={}=rw", stack.upper().display()));
    let call = |flags: &[&str], options: &str| {
        output(command([mount.as_str(), "none"]).arg(&mnt).args(flags).args(["-o", &format!("{branches},{options}")]))
    };
    let is_mounted = || output(command(["mountpoint", "-q"]).arg(&mnt)).status.success();
    assert!(call(&["-f"], "rw").status.success() && !is_mounted());
    let wrong = call(&[], "noatme");
    assert!(wrong.status.code() == Some(32) && text(&wrong.stderr).contains("did you mean noatime?"), "{wrong:?}");
    let space = format!("/proc/{}/ns/mnt", std::process::id());
    for (flags, options) in
        [(&["-s"][..], "somebodys-option=1"), (&["-N", &space, "-v"][..], "mand,iversion,nosymfollow,strictatime,context=a:b:c")]
    {
        let done = call(flags, options);
        assert!(done.status.success() && is_mounted(), "{options}: {}", text(&done.stderr));
        stack.unmount();
    }
    let forgotten = output(command([BRICKRAFT, "union", &branches]).arg(&mnt));
    assert!(text(&forgotten.stderr).contains(&format!("brickraft union -o {branches} {}", mnt.display())), "{forgotten:?}");
    let nothing = output(command([BRICKRAFT, "union", "complete"]).arg(&mnt));
    assert_eq!(text(&nothing.stderr), format!("no union is mounted on {}\n", mnt.display()));
}
