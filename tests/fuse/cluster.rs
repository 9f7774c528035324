//! Three servers as processes of their own, each with a disk that can lose power.

use crate::support::dev::enter;
use crate::support::server::server;
use crate::support::status::bricks_in_sync;
use crate::support::{BRICKRAFT, Daemon, Netns, Unmount, command, memory_disk, output, run, run_unmount, wait_for};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

/// The machine may be busy with other tests.
pub const PATIENCE: Duration = Duration::from_secs(90);

pub struct Mount {
    pub dir: PathBuf,
    _unmount: Unmount,
    pub process: Daemon,
}

pub struct Cluster {
    // Dropped in this order.
    servers: [Option<Daemon>; 3],
    disks: Vec<Unmount>,
    netns: Netns,
    pub dir: tempfile::TempDir,
    pub program: String,
}

impl Cluster {
    pub fn start() -> Self {
        Self::start_on(["xfs"; 3])
    }

    /// With these types of file system on the disks.
    pub fn start_on(types: [&str; 3]) -> Self {
        Self::start_program(BRICKRAFT, types)
    }

    /// The same with another build of the program.
    pub fn start_program(program: &str, types: [&str; 3]) -> Self {
        let dir = tempfile::Builder::new().prefix("brickraft-cluster-").tempdir().expect("temporary directory");
        let mut cluster = Self { servers: Default::default(), disks: Vec::new(), netns: Netns::new(), dir, program: program.to_owned() };
        for (n, kind) in types.into_iter().enumerate() {
            let disk = cluster.disk(n);
            fs::create_dir(&disk).expect("mkdir");
            File::create(disk.with_extension("img")).and_then(|image| image.set_len(1 << 30)).expect("make the image");
            run(command([&format!("mkfs.{kind}"), "-q"]).arg(disk.with_extension("img")));
            cluster.mount_disk(n);
            cluster.disks.push(Unmount(disk));
        }
        cluster.disks.push(memory_disk(cluster.dir.path().join("stores")));
        cluster.boot(&[0, 1, 2]);
        cluster.brickraft(&["peer", "probe", "127.0.0.2"]);
        cluster.brickraft(&["peer", "probe", "127.0.0.3"]);
        cluster
    }

    pub fn disk(&self, n: usize) -> PathBuf {
        self.dir.path().join(format!("disk{n}"))
    }

    fn mount_disk(&self, n: usize) {
        run(command(["mount", "-o", "loop"]).arg(self.disk(n).with_extension("img")).arg(self.disk(n)));
    }

    pub fn boot(&mut self, servers: &[usize]) {
        for &n in servers {
            let command = server(&self.netns, &self.program, n, &format!("s{n}"), &self.dir.path().join(format!("stores/{n}")));
            self.servers[n] = Some(Daemon::spawn(command, &self.dir.path().join(format!("server{n}.log"))));
        }
        for n in servers {
            let status =
                || output(&mut enter(&self.netns, [self.program.as_str(), "peer", "status", "--server", &format!("127.0.0.{}", n + 1)]));
            wait_for("a server answers", PATIENCE, || status().status.success().then_some(()));
        }
    }

    pub fn pid(&self, server: usize) -> u32 {
        self.servers[server].as_ref().expect("it runs").pid()
    }

    pub fn signal(&self, servers: &[usize], signal: &str) {
        servers.iter().filter_map(|n| self.servers[*n].as_ref()).for_each(|server| server.signal(signal));
    }

    /// The processes die together; their page caches stay.
    pub fn kill(&mut self, servers: &[usize]) {
        self.signal(servers, "STOP");
        servers.iter().filter_map(|n| self.servers[*n].take()).for_each(|mut server| server.kill());
    }

    /// The same, and their disks lose what was not synced.
    pub fn cut_power(&mut self, servers: &[usize]) {
        self.signal(servers, "STOP");
        servers.iter().for_each(|n| drop(run(command(["xfs_io", "-x", "-c", "shutdown"]).arg(self.disk(*n)))));
        self.kill(servers);
        for &n in servers {
            run_unmount(command(["umount"]).arg(self.disk(n)));
            // A mount namespace that another test has made keeps a copy of the mount, and a new mount would get the same dead
            // superblock. Removing the mount point detaches all copies.
            fs::remove_dir(self.disk(n)).and_then(|()| fs::create_dir(self.disk(n))).expect("replace the mount point");
            let loop_devices = || run(command(["losetup", "--associated"]).arg(self.disk(n).with_extension("img")));
            wait_for("the loop device is free", PATIENCE, || loop_devices().trim().is_empty().then_some(()));
            self.mount_disk(n);
        }
    }

    #[track_caller]
    pub fn brickraft(&self, words: &[&str]) {
        run(enter(&self.netns, [self.program.as_str(), "--mode", "script"]).args(words).env("BRICKRAFT_SERVER", "127.0.0.1"));
    }

    /// A program in the servers' network.
    pub fn in_network(&self, words: &[&str]) -> std::process::Command {
        let mut program = enter(&self.netns, words);
        program.env("BRICKRAFT_SERVER", "127.0.0.1");
        program
    }

    /// A started volume with a brick on each of these servers.
    pub fn create(&self, name: &str, copies: usize, servers: &[usize]) {
        let mut words = vec!["volume".to_owned(), "create".to_owned(), name.to_owned()];
        words.extend((copies > 1).then(|| ["replica".to_owned(), copies.to_string()]).into_iter().flatten());
        words.extend(servers.iter().map(|n| format!("127.0.0.{}:{}", n + 1, self.disk(*n).join(name).display())));
        self.brickraft(&words.iter().map(String::as_str).chain(["force"]).collect::<Vec<_>>());
        // A periodic sync could hide a missing fsync.
        self.brickraft(&["volume", "set", name, "storage.sync-interval", "0"]);
        self.brickraft(&["volume", "start", name]);
        self.in_sync(name);
    }

    /// Waits until all bricks are in sync; the position of the first primary among them.
    pub fn in_sync(&self, name: &str) -> usize {
        wait_for("all bricks are in sync", PATIENCE, || {
            let status = output(
                enter(&self.netns, [self.program.as_str(), "--json", "volume", "status", name]).env("BRICKRAFT_SERVER", "127.0.0.3"),
            );
            bricks_in_sync(&status.stdout)?.iter().position(|brick| brick["state"] == "primary")
        })
    }

    /// Mounts a volume on the directory `on`.
    pub fn mount(&self, name: &str, on: &str, options: &str) -> Mount {
        self.mount_with_env(name, on, options, &[])
    }

    pub fn mount_with_env(&self, name: &str, on: &str, options: &str, env: &[(&str, &str)]) -> Mount {
        let dir = self.dir.path().join(on);
        fs::create_dir_all(&dir).expect("mkdir");
        let mut c = enter(&self.netns, [self.program.as_str(), "mount", "--foreground", &format!("127.0.0.1:{name}"), "-o", options]);
        c.arg(&dir).envs(env.iter().copied());
        let process = Daemon::spawn(c, &dir.with_extension("log"));
        let mounted = |mounts: String| mounts.lines().any(|l| l.split(' ').nth(1) == dir.to_str()).then_some(());
        wait_for("the mount", PATIENCE, || mounted(fs::read_to_string("/proc/self/mounts").expect("mounts")));
        Mount { _unmount: Unmount(dir.clone()), process, dir }
    }
}

impl Mount {
    /// Unmounts, and waits until the process has ended.
    pub fn unmount(&mut self) {
        run_unmount(command(["umount"]).arg(&self.dir));
        // This detaches the copies in the mount namespaces of other tests, which would keep the process alive.
        fs::remove_dir(&self.dir).and_then(|()| fs::create_dir(&self.dir)).expect("replace the mount point");
        assert!(self.process.ended_well(PATIENCE), "{}", self.process.log());
    }
}
