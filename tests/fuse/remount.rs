//! Mounts that outlive their process: `brickraft remount` and the option `supervise`. The applications are in `remount.py`.

use crate::cluster::{Cluster, Mount, PATIENCE};
use crate::support::dev::Dev;
use crate::support::{BRICKRAFT, Unmount, command, output, run, text, wait_for};
use std::fs;
use std::path::{Path, PathBuf};

/// A volume of three groups, a copy of the program to upgrade to, and a mount that is left alone.
struct Setup {
    other: Mount,
    program: PathBuf,
    cluster: Cluster,
}

impl Setup {
    fn new() -> Self {
        let cluster = Cluster::start();
        cluster.create("v", 1, &[0, 1, 2]);
        let program = cluster.dir.path().join("brickraft");
        run(command(["cp", BRICKRAFT]).arg(&program));
        Self { other: cluster.mount("v", "other", "rw"), program, cluster }
    }

    fn exercise(&self, options: &str, steps: &[&str]) -> Mount {
        let mount = self.cluster.mount("v", "mnt", options);
        let mut python = command(["python3", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuse/remount.py")]);
        python.args([&self.program, &mount.dir, &self.other.dir]).arg(mount.process.pid().to_string()).args(steps);
        println!("{options}:\n{}", run(&mut python));
        mount
    }
}

/// The id of the serving process.
fn remount(dir: &Path) -> String {
    let answer: serde_json::Value = serde_json::from_str(&run(command([BRICKRAFT, "--json", "remount"]).arg(dir))).expect("JSON");
    answer["pid"].to_string()
}

#[test]
fn a_remount_keeps_open_files_locks_and_writes() {
    let setup = Setup::new();
    // The first one uses FUSE over io_uring where the kernel has it.
    for options in ["rw", "noio_uring"] {
        setup.exercise(options, &["remount"]).unmount();
    }
}

#[test]
fn a_supervised_mount_survives_kills_and_reports_lost_writes() {
    let setup = Setup::new();
    let mut mount = setup.exercise("supervise", &["remount", "kill", "lose", &format!("freeze={}", setup.cluster.pid(2))]);
    assert!(mount.process.stop(PATIENCE), "{}", mount.process.log());
    assert_eq!(fs::read_dir(&mount.dir).expect("SIGTERM has unmounted it").count(), 0);
}

#[test]
fn a_remount_that_cannot_work_is_refused_and_harms_nothing() {
    let dev = Dev::start();
    let refused = |dir: &Path, why: &str| {
        let answer = output(command([BRICKRAFT, "remount"]).arg(dir));
        assert!(answer.status.code() == Some(1) && text(&answer.stderr).contains(why), "{answer:?}");
    };
    let dir = dev.dir.path().join("second");
    refused(&dir, "No such file");
    fs::create_dir(&dir).expect("mkdir");
    refused(&dir, "nothing is mounted");
    refused(Path::new("/proc"), "not a volume");
    refused(&dev.mnt(), "does not support a handover");

    let _unmount = Unmount(dir.clone());
    let mount = |source, options| output(dev.command([BRICKRAFT, "mount", source, "-o", options]).arg(&dir));
    let missing = mount("127.0.0.2:missing", "supervise");
    assert!(!missing.status.success() && text(&missing.stderr).contains("missing"), "{missing:?}");
    for options in ["rw", "noio_uring"] {
        assert!(mount("127.0.0.2:dev", options).status.success());
        let pid = remount(&dir);
        // Without a journal the handover fails after the pause, and the parked requests have to be served after all.
        run(&mut command(["prlimit", "--pid", &pid, "--fsize=1000000000:"]));
        refused(&dir, "keeps running its old program");
        run(&mut command(["prlimit", "--pid", &pid, "--fsize=unlimited:"]));
        fs::write(dir.join("file"), options).expect("write");
        std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(|| assert_eq!(remount(&dir), pid)))));
        assert_eq!(fs::read_to_string(dev.mnt().join("file")).expect("read"), options);

        run(&mut command(["kill", "-KILL", &pid]));
        wait_for("the mount's end", PATIENCE, || rustix::fs::statfs(&dir).err());
        refused(&dir, "is gone");
        run(command(["umount", "--lazy"]).arg(&dir));
    }
}
