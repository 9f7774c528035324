//! `brickraft dev` from one start to the next.

use crate::support::dev::Dev;
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// `dev WORDS...` beside the one that runs is refused with all of `expected`.
#[track_caller]
fn refused(dev: &Dev, words: &[&str], expected: &[&str]) {
    let answer = output(dev.command([BRICKRAFT, "dev"]).args(words));
    let said = text(&answer.stderr);
    assert!(!answer.status.success() && expected.iter().all(|e| said.contains(e)), "{words:?}: {said}");
}

fn path(path: &Path) -> &str {
    path.to_str().expect("plain path")
}

/// Ctrl-C while a process in a mount namespace of its own has the mount.
fn ends_though_it_is_held(dev: &mut Dev) {
    let mut holder = command(["unshare", "-m", "sleep", "600"]).stdout(Stdio::null()).spawn().expect("hold the mount");
    let pid = holder.id();
    wait_for("the holder has its namespace", Duration::from_secs(30), || {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "sleep\n").then_some(())
    });
    dev.stop();
    let said = dev.daemon.log();
    holder.kill().and_then(|()| holder.wait()).expect("end the holder");
    assert!(said.contains(&format!("{pid} (sleep)")), "{said}");
}

#[test]
fn its_data_goes_on_elsewhere_and_after_its_volume_is_gone() {
    let mut dev = Dev::start();
    std::fs::write(dev.mnt().join("file"), "content").expect("write");
    let (here, other) = (dev.data(), dev.dir.path().join("other"));
    std::fs::write(dev.dir.path().join("plain"), "").expect("make a file");
    refused(&dev, &["--dir", path(&here)], &["running already", "--client-port"]);
    refused(&dev, &["--dir", path(&other)], &["2379, 2380, 24007", "--client-port 3379 --peer-port 3380 --brick-port 25007"]);
    refused(&dev, &["--dir", path(&dev.dir.path().join("plain"))], &["plain is not a directory"]);
    refused(&dev, &["--dir", path(&other), "--mount", path(&dev.dir.path().join("plain"))], &["plain is not a directory"]);
    ends_though_it_is_held(&mut dev);

    let moved = dev.dir.path().join("moved");
    std::fs::rename(&here, &moved).expect("move the data");
    dev.start_elsewhere(&moved, &["--client-port", "3379", "--peer-port", "3380", "--brick-port", "25007"]);
    assert_eq!(std::fs::read(dev.mnt().join("file")).expect("read"), b"content");
    assert!(!here.exists(), "something was made in the old place");
    for n in 1..=2 {
        assert_eq!(std::fs::read(dev.brick(n).join("file")).expect("read a brick's copy"), b"content");
    }

    for verb in ["stop", "delete"] {
        run(&mut dev.command([BRICKRAFT, "--server", "127.0.0.1:25007", "volume", verb, "dev"]));
    }
    // As the terminal does that is closed.
    dev.daemon.signal("HUP");
    assert!(dev.daemon.ended_well(Duration::from_secs(90)), "{}", dev.daemon.log());
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("read the mounts");
    assert!(!mounts.contains(path(&dev.mnt())), "a dead mount is left");
    dev.start_again();
    assert_eq!(std::fs::read_dir(dev.mnt()).expect("list").count(), 0);
    assert_eq!(std::fs::read(moved.join("brick-1.deleted-1/file")).expect("read what was deleted"), b"content");
}

#[test]
fn it_goes_on_without_a_detached_member() {
    let mut dev = Dev::start();
    dev.brickraft(&["peer", "detach", "127.0.0.3"]);
    dev.daemon.wait_line("127.0.0.3 was removed", Duration::from_secs(60));
    std::fs::write(dev.mnt().join("file"), "content").expect("write");
    dev.stop();
    let data = dev.data();
    dev.start_elsewhere(&data, &["--peer-port", "3380"]);
    assert_eq!(std::fs::read(dev.mnt().join("file")).expect("read"), b"content");
    assert!(dev.brickraft(&["peer", "status"]).contains("Number of Peers: 1"));
}
