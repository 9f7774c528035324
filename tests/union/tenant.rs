//! A container works on a subdirectory with a quota, while the mount's process is upgraded once and killed once.

use crate::container::{Container, plain_root};
use crate::support::dev::Dev;
use crate::support::{BRICKRAFT, Daemon, Unmount, command, run, text, wait_for};
use std::fs;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);

/// Writes, syncs and compares files, and keeps one open throughout. It lists the synced ones with their checksums, outside the volume.
const APPLICATION: &str = r"
cd /data && exec 3> kept && echo before >&3 && sync kept || exit 1
n=0
until [ -e /stop ]; do
    n=$((n + 1))
    head -c 9000 /dev/urandom > /block
    dd if=/block of=$n bs=4096 conv=fsync status=none && cmp /block $n && md5sum < /block | sed s/-/$n/ >> /synced
    sleep 0.01
done
echo after >&3 && sync kept";

#[test]
fn a_container_outlives_an_upgrade_and_a_kill_of_its_mount() {
    let dev = Dev::start();
    let [root, dir, upgrade, log, lxc] = ["root", "tenant", "brickraft", "application.log", "lxc"].map(|name| dev.dir.path().join(name));
    run(command(["mkdir"]).arg(&dir).arg(dev.mnt().join("tenant")));
    run(command(["cp", BRICKRAFT]).arg(&upgrade));
    dev.brickraft(&["volume", "quota", "dev", "enable"]);
    dev.brickraft(&["volume", "quota", "dev", "limit-usage", "/tenant", "30MB"]);
    let _unmount = Unmount(dir.clone());
    run(dev.command([BRICKRAFT, "mount", "127.0.0.2:/dev/tenant", "-o", "supervise"]).arg(&dir));
    plain_root(&root);
    let container = Container::new(&lxc, &root, Box::new(|words| command(words)));
    container.bind_data(&dir);
    container.start();
    let mut application = Daemon::spawn(container.attach(&["sh", "-c", APPLICATION]), &log);
    let synced = || fs::read_to_string(root.join("synced")).unwrap_or_default().lines().count();
    let makes_progress = || {
        let before = synced();
        wait_for("ten more files", PATIENCE, || (synced() >= before + 10).then_some(()));
    };

    makes_progress();
    let answer: serde_json::Value = serde_json::from_str(&run(command([&upgrade]).args(["--json", "remount"]).arg(&dir))).expect("JSON");
    assert_eq!(fs::read_link(format!("/proc/{}/exe", answer["pid"])).expect("its program"), upgrade);
    makes_progress();
    assert_eq!(application.log(), "", "an upgrade causes no error");
    // The supervisor does not need the file.
    fs::remove_file(&upgrade).expect("remove");
    run(&mut command(["kill", "-KILL", &answer["pid"].to_string()]));
    makes_progress();
    fs::write(root.join("stop"), "").expect("write");
    assert!(application.ended_well(PATIENCE));

    // Only the file that was being written may have failed, and only as docs/mounts.md says.
    let (errors, named) = (application.log(), ["Input/output error", "No such file", "Stale file handle"]);
    assert!(errors.lines().count() <= 1 && errors.lines().all(|line| named.iter().any(|error| line.contains(error))), "{errors}");
    assert_eq!(container.run(&["sh", "-c", "cd /data && md5sum -cs /synced && cat kept"]), "before\nafter\n");
    run(command(["md5sum", "--check"]).arg(root.join("synced")).current_dir(dev.mnt().join("tenant")));
    let full = container.output(&["dd", "if=/dev/zero", "of=/data/large", "bs=1M", "count=100", "conv=fsync"]);
    assert!(text(&full.stderr).contains("quota exceeded"), "{full:?}");
    container.stop();
}
