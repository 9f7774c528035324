//! Commands on a host where the process of a mount hangs.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{BRICKRAFT, output, text};
use std::sync::mpsc;

fn commands_end(options: &str) {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let (mount, link) = (cluster.mount("v", "m", options), cluster.dir.path().join("link"));
    std::fs::create_dir(mount.dir.join("below")).and_then(|()| std::os::unix::fs::symlink("m/below", &link)).expect("create");
    let (dir, link) = (mount.dir.to_str().expect("plain path"), link.to_str().expect("plain path"));
    let commands: [&[&str]; 8] = [
        &["status"],
        &["stats", link],
        &["mount", "127.0.0.1:v", dir],
        &["remount", link],
        &["union", "list", dir],
        &["union", "complete", link],
        &["union", "-o", "br=/nonexistent", link],
        &["union", "-o", &format!("br={link}"), "/nonexistent"],
    ];
    mount.process.signal("STOP");
    let running = commands.map(|words| {
        let (mut command, (done, ended)) = (cluster.in_network(&[&[BRICKRAFT], words].concat()), mpsc::channel());
        std::thread::spawn(move || drop(done.send(output(&mut command))));
        ended
    });
    let ended: Vec<_> = running.iter().map_while(|ended| ended.recv_timeout(PATIENCE).ok()).collect();
    mount.process.signal("CONT");
    assert_eq!(commands.get(ended.len()), None, "this command hangs");
    assert!(text(&ended[0].stdout).lines().any(|line| line.contains(dir) && line.contains("not responding")), "{:?}", ended[0]);
    for (words, ended) in commands.iter().zip(&ended).skip(1) {
        assert!(!ended.status.success() && text(&ended.stderr).contains("is it stopped?"), "{words:?}: {ended:?}");
    }
}

#[test]
#[ignore = "needs soak"]
fn commands_end_beside_a_stopped_mount() {
    commands_end("noio_uring");
}

/// No signal ends the wait for a request in a ring.
#[test]
#[ignore = "needs FUSE over io_uring"]
fn commands_end_beside_a_stopped_mount_with_rings() {
    commands_end("io_uring");
}
