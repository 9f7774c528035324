//! The volume under test with its mounts, and the ext4 beside it.

use crate::cluster::{Cluster, Mount, PATIENCE};
use crate::support::{BRICKRAFT, Unmount, command, output, run, text, unique, wait_for};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// With several groups, a file is striped from here on.
pub const HEAD_BYTES: u64 = 4 << 20;
const VOLUME: &str = "v";

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub mounts: usize,
    pub groups: usize,
    pub options: &'static str,
}

pub struct System {
    // Dropped in this order.
    mounts: Vec<Mount>,
    model: Unmount,
    cluster: Cluster,
    /// A server that has not been killed.
    survivor: usize,
    pub layout: Layout,
}

/// Runs a command that takes bricks, with two for each of `groups`.
fn with_bricks(cluster: &Cluster, words: &[&str], groups: std::ops::Range<usize>) {
    let brick = |n: usize| format!("127.0.0.{}:{}", n % 3 + 1, cluster.disk(n % 3).join(format!("brick{n}")).display());
    let bricks: Vec<String> = (2 * groups.start..2 * groups.end).map(brick).collect();
    cluster.brickraft(&words.iter().copied().chain(bricks.iter().map(String::as_str)).chain(["force"]).collect::<Vec<_>>());
}

impl System {
    pub fn start(program: &str, layout: Layout) -> Self {
        let cluster = Cluster::start_program(program, ["ext4", "xfs", "ext4"]);
        fs::set_permissions(cluster.dir.path(), Permissions::from_mode(0o755)).expect("chmod");
        with_bricks(&cluster, &["volume", "create", VOLUME, "replica", "2"], 0..layout.groups);
        cluster.brickraft(&["volume", "set", VOLUME, "features.shard-block-size", &format!("{}MB", HEAD_BYTES >> 20)]);
        cluster.brickraft(&["volume", "start", VOLUME]);
        cluster.in_sync(VOLUME);

        let (model, image) = (Unmount(cluster.dir.path().join("model")), cluster.dir.path().join("model.img"));
        File::create(&image).and_then(|image| image.set_len(1 << 30)).and_then(|()| fs::create_dir(&model.0)).expect("make the image");
        run(command(["mkfs.ext4", "-q"]).arg(&image));
        run(command(["mount", "-o", "loop,nobarrier"]).args([&image, &model.0]));
        fs::remove_dir(model.0.join("lost+found")).expect("rmdir");
        let mounts = (0..layout.mounts).map(|n| cluster.mount(VOLUME, &format!("mount{n}"), layout.options)).collect();
        Self { mounts, model, cluster, survivor: 0, layout }
    }

    pub fn model(&self) -> &Path {
        &self.model.0
    }

    pub fn root(&self, mount: usize) -> &Path {
        &self.mounts[mount].dir
    }

    /// Kills the server of the first group's primary, and returns its number.
    pub fn kill_primary(&mut self) -> usize {
        let server = self.cluster.in_sync(VOLUME) % 3;
        self.cluster.kill(&[server]);
        self.survivor = (server + 1) % 3;
        server
    }

    pub fn boot(&mut self, server: usize) {
        self.cluster.boot(&[server]);
    }

    /// Adds a group, and starts a rebalance.
    pub fn grow(&self) {
        with_bricks(&self.cluster, &["volume", "add-brick", VOLUME], self.layout.groups..self.layout.groups + 1);
        self.cluster.brickraft(&["volume", "rebalance", VOLUME, "start"]);
    }

    fn snapshot_command(&self, words: &[&str]) -> Command {
        let server = format!("--server=127.0.0.{}", self.survivor + 1);
        self.cluster.in_network(&[&[&self.cluster.program, "--mode=script", &server, "volume", "snapshot"], words].concat())
    }

    /// A program that has the command also creates volumes of a level with snapshots.
    pub fn supports_snapshots(&self) -> bool {
        self.cluster.program == BRICKRAFT || output(&mut self.snapshot_command(&["--help"])).status.success()
    }

    /// Returns its name. The command may fail during a failover or a rebalance.
    pub fn take_snapshot(&self) -> String {
        wait_for("a snapshot", PATIENCE, || {
            let name = unique("s");
            let result = output(&mut self.snapshot_command(&["create", &name, VOLUME, "no-timestamp"]));
            print!("{}", text(&result.stderr));
            result.status.success().then_some(name)
        })
    }

    pub fn delete_snapshot(&self, name: &str) {
        run(&mut self.snapshot_command(&["delete", name]));
    }

    /// Replaces a mount's process. Descriptors stay open.
    pub fn hand_over(&self, mount: usize) {
        run(command([&self.cluster.program, "remount"]).arg(self.root(mount)));
    }

    pub fn mount_again(&mut self, mount: usize) {
        self.mounts.remove(mount).unmount();
        self.mounts.insert(mount, self.cluster.mount(VOLUME, &format!("mount{mount}"), self.layout.options));
    }
}
