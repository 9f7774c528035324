//! Small disks, disks of their own, and servers that are down or have a wrong clock.

use crate::support::dev::enter;
use crate::support::{BRICKRAFT, Daemon, Netns, Unmount, command, output, run, run_unmount, text, wait_for};
use std::path::Path;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

fn tmpfs(on: &Path, size: &str) -> Unmount {
    std::fs::create_dir(on).expect("create the mount point");
    run(command(["mount", "-t", "tmpfs", "-o", &format!("size={size}"), "disk"]).arg(on));
    Unmount(on.to_owned())
}

/// A server on 127.0.0.`n`.
fn server(net: &Netns, data: &Path, n: u8) -> Daemon {
    server_with(net, data, n, &[])
}

/// The same with more environment variables.
fn server_with(net: &Netns, data: &Path, n: u8, variables: &[(&str, &str)]) -> Daemon {
    let host = format!("127.0.0.{n}");
    let mut server = enter(net, [BRICKRAFT, "server", "--listen-brick-addr", &format!("{host}:24007")]);
    server.args([format!("--listen-client-urls=http://{host}:2379"), format!("--listen-peer-urls=http://{host}:2380")]);
    server.arg(format!("--initial-advertise-peer-urls=http://{host}:2380")).arg("--data-dir").arg(data);
    server.envs(variables.iter().copied());
    let _ = std::fs::remove_file(data.with_extension("log"));
    let mut server = Daemon::spawn(server, &data.with_extension("log"));
    server.wait_line("ready", SOON);
    server
}

#[test]
fn a_disk_that_is_too_small_is_named_and_left_empty() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let disk = tmpfs(&dir.path().join("disk"), "100m");
    for words in [&["dev", "--no-mount", "--dir"][..], &["server", "--data-dir"]] {
        let said = text(&output(enter(&net, ["timeout", "20", BRICKRAFT]).args(words).arg(&disk.0)).stderr);
        assert!(said.contains(&format!("not enough disk space in {}", disk.0.display())), "{said}");
        assert_eq!(disk.0.read_dir().expect("list").count(), 0);
    }
}

#[test]
fn a_snapshot_is_restored_onto_its_own_disk_with_the_commands_of_etcdutl() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let etcdutl = dir.path().join("etcdutl");
    std::os::unix::fs::symlink(BRICKRAFT, &etcdutl).expect("link");
    let typed = |program: &Path, line: &str| run(enter(&net, [program]).args(line.split(' ')).current_dir(dir.path()));
    let first = server(&net, &dir.path().join("first"), 1);
    wait_for("a leader", SOON, || typed(BRICKRAFT.as_ref(), "pool list").contains("leader").then_some(()));
    typed(BRICKRAFT.as_ref(), "snapshot save s.db");
    drop(first);
    assert!(typed(BRICKRAFT.as_ref(), "snapshot status s.db").contains("\nRevision: 1\nTotal keys: 0\n"));
    assert!(typed(&etcdutl, "snapshot status s.db").contains(", 1, 0, "));
    assert!(typed(&etcdutl, "--write-out=table snapshot status s.db").contains("TOTAL KEYS"));

    let disk = tmpfs(&dir.path().join("disk"), "300m");
    std::fs::create_dir(disk.0.join("lost+found")).expect("create");
    let restored = typed(&etcdutl, "--data-dir disk snapshot restore s.db --wal-dir wal");
    let cluster = restored.trim_end().rsplit(' ').next().expect("the cluster's id");
    assert!(server(&net, &disk.0, 1).log().contains(&format!("of cluster {cluster}")));
    let again = output(command([&etcdutl]).args(["snapshot", "restore", "s.db", "--data-dir", "disk"]).current_dir(dir.path()));
    assert!(text(&again.stderr).contains("not empty"), "{again:?}");
}

#[test]
fn a_group_whose_only_server_is_down_stays_in_the_metrics() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let mut servers = [1, 2].map(|n| server(&net, &dir.path().join(format!("s{n}")), n));
    let brick = format!("127.0.0.2:{}", dir.path().join("brick").display());
    for words in [&["peer", "probe", "127.0.0.2"][..], &["volume", "create", "one", &brick, "force"], &["volume", "start", "one"]] {
        run(net.command([BRICKRAFT]).args(words));
    }
    servers[1].kill();
    let metrics = || run(&mut net.command(["curl", "-s", "--noproxy", "*", "http://127.0.0.1:2379/metrics"]));
    // The alert VolumeStands fires on the first series without the second.
    wait_for("the group's size", SOON, || metrics().contains("brickraft_group_bricks{volume=\"one\",group=\"0\"} 1").then_some(()));
    assert!(!metrics().contains("brickraft_group_in_sync_bricks{"));
}

#[test]
fn doctor_finds_the_disk_behind_a_symbolic_link() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let (disk, link) = (tmpfs(&dir.path().join("my disk"), "1m"), dir.path().join("link"));
    std::os::unix::fs::symlink(&disk.0, &link).expect("link");
    let said = text(&output(enter(&net, [BRICKRAFT, "doctor", "--data-dir"]).arg(&link)).stdout);
    // `Unmount` does not find a name with a space in the mount table.
    run_unmount(command(["umount"]).arg(&disk.0));
    assert!(said.contains(&format!("tmpfs on {}", disk.0.display())), "{said}");
}

#[test]
fn status_names_a_clock_that_makes_certificates_look_expired() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let data = |n: u8| dir.path().join(format!("s{n}"));
    let [_first, mut second] = [1, 2].map(|n| server(&net, &data(n), n));
    run(net.command([BRICKRAFT]).args(["peer", "probe", "127.0.0.2"]));
    run(net.command([BRICKRAFT]).args(["cluster", "secure"]));
    second.kill();
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(Path::new(&library).exists(), "{library} is missing: install libfaketime");
    let ahead = [("LD_PRELOAD", &*library), ("FAKETIME", "+730d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")];
    let _second = server_with(&net, &data(2), 2, &ahead);
    let status = || text(&output(&mut net.command([BRICKRAFT, "status"])).stdout);
    wait_for("the clock is named", SOON, || status().contains("days ahead of that of 127.0.0.1").then_some(()));
}

#[test]
fn status_finds_the_disk_of_a_relative_data_directory() {
    let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
    let disk = tmpfs(&dir.path().join("disk"), "20g");
    let mut server = enter(&net, [BRICKRAFT, "server", "--listen-brick-addr", "127.0.0.1:24007", "--data-dir", "relative"]);
    server.current_dir(&disk.0);
    let mut server = Daemon::spawn(server, &dir.path().join("log"));
    server.wait_line("ready", SOON);
    let healthy = wait_for("a healthy status", SOON, || {
        Some(output(&mut enter(&net, [BRICKRAFT, "--json", "status"]))).filter(|o| o.status.success())
    });
    let report = text(&healthy.stdout);
    assert!(report.contains(&disk.0.join("relative").display().to_string()), "{report}");
}
