//! Three servers. The first two each hold one copy of the volume on a faulty disk, and the third has the mount.

use super::device::{DEVICE_BYTES, Device};
use crate::lab::{HEAL, Host, Lab};
use crate::support::{command, output, run, text, wait_for};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Advice, fadvise};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The hosts with a faulty disk.
pub const BOTH: [usize; 2] = [0, 1];

/// The shape of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub file_systems: [&'static str; 2],
    pub groups: usize,
    pub copies: usize,
}

pub struct Cluster {
    /// Dropped first: its processes and mounts need the devices in order to end.
    pub lab: Lab,
    /// By host.
    pub devices: [Device; 2],
    pub rng: SmallRng,
    layout: Layout,
}

fn kill(pid: u32) {
    let _ = kill_process(Pid::from_raw(pid as i32).expect("a process"), Signal::KILL);
}

/// Replaces the host's disk by a new device for its image.
fn attach_disk(host: &Host, file_system: &str, seed: u64) -> Device {
    let (dir, device) = (host.dir.join("disk"), Device::attach(&host.dir.join("faulty.img"), seed));
    run(host.command(["umount", "-l"]).arg(&dir));
    // The kernel may still hold the previous instance of the file system.
    let options = if file_system == "xfs" { "nouuid" } else { "errors=remount-ro" };
    run(host.command(["mount", "-t", file_system, "-o", options, &device.path]).arg(dir));
    device
}

/// Drops a file's clean pages from the page cache.
pub fn drop_cache(path: &Path) {
    if let Ok(file) = File::open(path) {
        fadvise(file, 0, None, Advice::DontNeed).expect("fadvise");
    }
}

impl Cluster {
    /// Starts the volume `rep`, and mounts it.
    pub fn start(program: &str, layout: Layout, seed: u64) -> Self {
        let (mut lab, mut rng) = (Lab::new(), SmallRng::seed_from_u64(seed));
        lab.hosts.iter_mut().for_each(|host| program.clone_into(&mut host.program));
        let devices = BOTH.map(|n| {
            let image = lab.hosts[n].dir.join("faulty.img");
            File::create(&image).and_then(|file| file.set_len(DEVICE_BYTES)).expect("create the image");
            run(command([&format!("mkfs.{}", layout.file_systems[n]), "-q"]).arg(image));
            attach_disk(&lab.hosts[n], layout.file_systems[n], rng.random())
        });
        let mut cluster = Self { lab, devices, rng, layout };
        cluster.lab.start_cluster();
        let hosts = &cluster.lab.hosts;
        let bricks: Vec<_> =
            (0..layout.groups).flat_map(|g| (0..layout.copies).map(move |n| hosts[(g + n) % 2].brick_name(&format!("g{g}")))).collect();
        let mut create = vec!["volume", "create", "rep"];
        create.extend(if layout.copies == 2 { &["replica", "2"][..] } else { &[] });
        create.extend(bricks.iter().map(String::as_str));
        cluster.client().ok(&create);
        cluster.client().ok(&["volume", "set", "rep", "features.shard-block-size", "4MB"]);
        cluster.client().ok(&["volume", "start", "rep"]);
        cluster.wait_in_sync();
        cluster.mount();
        cluster
    }

    pub fn client(&self) -> &Host {
        &self.lab.hosts[2]
    }

    pub const fn groups(&self) -> usize {
        self.layout.groups
    }

    pub fn mount_point(&self) -> PathBuf {
        self.client().path(self.client().dir.join("mnt"))
    }

    pub fn mount(&self) {
        self.client().mount("h3,h1,h2", "rep", "mnt");
    }

    /// Unmounts without a helper, and waits for the mount's process.
    pub fn unmount(&self) {
        let host = self.client();
        // A child of another thread holds our descriptors until its exec.
        wait_for("umount", HEAL, || output(host.command(["umount", "-i", "-c"]).arg(host.dir.join("mnt"))).status.success().then_some(()));
        wait_for("the mount's process ends", HEAL, || host.others().is_empty().then_some(()));
    }

    pub fn kill_mount(&self) {
        self.client().others().into_iter().for_each(kill);
    }

    /// Starts to move files to a new group, or off the third one.
    pub fn begin_rebalance(&self) {
        self.change_group(if self.layout.groups < 3 { &["add-brick"] } else { &["remove-brick", "start"] });
        if self.layout.groups < 3 {
            self.client().ok(&["volume", "rebalance", "rep", "start"]);
        }
    }

    pub fn end_rebalance(&mut self) {
        crate::grow::settled(&self.lab);
        if self.layout.groups < 3 {
            self.layout.groups += 1;
            return;
        }
        self.change_group(&["remove-brick", "commit"]);
        self.layout.groups = 2;
        for dir in BOTH.map(|host| self.disk(host).join("g2")) {
            wait_for("the brick is released", HEAL, || (!dir.join(".brickraft").exists()).then_some(()));
            fs::remove_dir_all(dir).expect("remove the former brick");
        }
    }

    /// Runs a command on the bricks of the group that a rebalance adds or removes.
    fn change_group(&self, words: &[&str]) {
        let bricks = BOTH.map(|host| self.lab.hosts[host].brick_name(&format!("g{}", self.layout.groups.min(2))));
        self.client().ok(&[&["volume", words[0], "rep", &bricks[0], &bricks[1]], &words[1..]].concat());
    }

    pub fn wait_in_sync(&self) {
        self.lab.whole_with(self.layout.groups * self.layout.copies);
    }

    /// Cuts the power of these hosts at once, and mounts what is left on their disks. Their servers stay down.
    pub fn cut_power(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|&n| kill(self.lab.hosts[n].server().pid()));
        hosts.iter().for_each(|&n| self.devices[n].cut_power());
        for &n in hosts {
            // XFS would retry failed writes of metadata for ever.
            output(command(["xfs_io", "-x", "-c", "shutdown"]).arg(self.disk(n)));
            self.lab.hosts[n].kill();
            self.devices[n] = attach_disk(&self.lab.hosts[n], self.layout.file_systems[n], self.rng.random());
        }
    }

    /// Reboots a host if its file system has shut down or turned read-only, as it may after any I/O error.
    pub fn reboot_if_read_only(&mut self, host: usize) {
        if let Err(e) = tempfile::tempfile_in(self.disk(host)) {
            eprintln!("  h{} is rebooted: {e}", host + 1);
            self.cut_power(&[host]);
            self.start_servers(&[host]);
        }
    }

    pub fn start_servers(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|&n| self.lab.hosts[n].start());
    }

    /// The root of a host's disk.
    pub fn disk(&self, host: usize) -> PathBuf {
        self.lab.hosts[host].path(self.lab.hosts[host].dir.join("disk"))
    }

    /// All files, chunks and companions on a host's bricks, relative to [`Self::disk`].
    pub fn objects(&self, host: usize) -> Vec<String> {
        let found = output(
            command(["find", ".", "-regex", r".*/\.brickraft/\(index\|orphans\|sums\)/.*", "-type", "f"]).current_dir(self.disk(host)),
        );
        text(&found.stdout).lines().map(str::to_owned).collect()
    }

    pub fn drop_caches(&self, host: usize) {
        self.objects(host).iter().for_each(|object| drop_cache(&self.disk(host).join(object)));
    }

    /// A plain tree of the copy on this host, and the messages of the export that joined its stripes.
    pub fn copy(&self, host: usize) -> (PathBuf, String) {
        if self.layout.groups == 1 {
            return (self.disk(host).join("g0"), String::new());
        }
        let host = &self.lab.hosts[host];
        let to = host.dir.join("export");
        let _ = fs::remove_dir_all(&to);
        let bricks = (0..self.layout.groups).map(|g| host.brick(&format!("g{g}")));
        let said = output(host.command([&host.program, "brick", "export", "--to"]).arg(&to).args(bricks));
        (to, text(&said.stderr))
    }
}
