//! Hosts, three unless a test wants more: a network namespace, a mount namespace and an /etc/hosts each, joined by a switch.
//!
//! A host is a process that does nothing but hold its namespaces: whoever enters them sees the host's network, its
//! names and its mounts, and the test sees its files through `/proc/PID/root`. When that process and those in the
//! namespace are gone, so is everything that was mounted.

use crate::support::status::bricks_in_sync;
use crate::support::{BRICKRAFT, Daemon, Netns, Unmount, command, memory_disk, output, run, run_unmount, text, unique, wait_for};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

/// What a volume may take to become whole again; the machine may be busy with other tests.
pub const HEAL: Duration = Duration::from_secs(240);

pub struct Host {
    pub name: String,
    /// The binary that it has.
    pub program: String,
    /// The host's own directory; the disk is mounted on `disk` in it, in the host's mount namespace only.
    pub dir: PathBuf,
    /// The server's data directory.
    pub data: PathBuf,
    server: Option<Daemon>,
    holder: Child,
    netns: Netns,
    etc: PathBuf,
}

impl Host {
    fn new(number: usize, dir: PathBuf, data: PathBuf, hosts: &str) -> Self {
        let netns = Netns::new();
        let etc = Path::new("/etc/netns").join(&netns.name);
        fs::create_dir_all(&etc).expect("make /etc/netns");
        fs::write(etc.join("hosts"), hosts).expect("write the host's names");
        // Nothing listens there unless a test does, so unknown names fail at once.
        fs::write(etc.join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:20 attempts:1\n").expect("write the resolver's settings");
        for sub in ["disk", "mnt", "mnt2"] {
            fs::create_dir_all(dir.join(sub)).expect("make the host's directories");
        }
        // It keeps the namespaces until its input is closed, so it lasts as long as the test does.
        let mut holder =
            netns.command(["sh", "-c", "echo up; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start the host");
        let mut line = String::new();
        BufReader::new(holder.stdout.take().expect("piped")).read_line(&mut line).expect("the host is up");
        let host = Self { name: format!("h{number}"), program: BRICKRAFT.to_owned(), dir, data, server: None, holder, netns, etc };
        host.new_disk();
        host
    }

    /// An empty disk of its own, mounted.
    pub fn new_disk(&self) {
        let image = self.dir.join("disk.img");
        fs::File::create(&image).and_then(|f| f.set_len(3 << 30)).expect("make the disk");
        run(&mut command(["mkfs.ext4", "-q", "-N", "100000", "-O", "^has_journal", image.to_str().expect("plain path")]));
        run(&mut self.command([OsStr::new("mount"), "-o".as_ref(), "loop".as_ref(), image.as_ref(), self.dir.join("disk").as_ref()]));
    }

    /// A command on this host. It keeps its pid, so a daemon's pid is its own.
    pub fn command(&self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
        let mut c = command(["nsenter", "-t", &self.holder.id().to_string(), "-m", "-n", "--"]);
        c.args(words);
        c
    }

    /// A connection from this host to `address`.
    pub fn connect(&self, address: &str) -> TcpStream {
        self.in_network(|| TcpStream::connect(address).expect("connect"))
    }

    /// Runs `work` in this host's network namespace.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let netns = fs::File::open(format!("/proc/{}/ns/net", self.holder.id())).expect("the host's network");
        let enter = move || {
            // Of this thread alone, which ends here.
            move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network)).expect("enter the host's network");
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().expect("work in the host's network"))
    }

    /// The host's file at `path` as the test can open it.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        Path::new("/proc").join(self.holder.id().to_string()).join("root").join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The brick directory `name` on this host's own disk, as this host calls it.
    pub fn brick(&self, name: &str) -> String {
        self.dir.join("disk").join(name).to_str().expect("plain path").to_owned()
    }

    /// `HOST:/DIR` of the same.
    pub fn brick_name(&self, name: &str) -> String {
        format!("{}:{}", self.name, self.brick(name))
    }

    pub fn start(&mut self) {
        let server = self.command([&self.program, "server", "--data-dir", self.data.to_str().expect("plain path")]);
        let log = self.dir.join("server.log");
        // A server that starts again appends: what it said before must not be taken for its being ready.
        let before = fs::read_to_string(&log).unwrap_or_default().matches("\nready").count();
        let server = Daemon::spawn(server, &log);
        wait_for(&format!("{} is ready", self.name), Duration::from_secs(30), || {
            (format!("\n{}", server.log()).matches("\nready").count() > before).then_some(())
        });
        self.server = Some(server);
    }

    pub fn server(&mut self) -> &mut Daemon {
        self.server.as_mut().expect("the server runs")
    }

    /// Gives up the server's process, so that another one can be started beside it.
    pub fn take_server(&mut self) -> Daemon {
        self.server.take().expect("the server runs")
    }

    /// kill -9.
    pub fn kill(&mut self) {
        self.server().kill();
        self.server = None;
    }

    /// The machine is lost for good: no process, no disk and no data directory of it is left.
    pub fn lose(&mut self) {
        self.kill();
        run(self.command(["umount", "-l"]).arg(self.dir.join("disk")));
        fs::remove_file(self.dir.join("disk.img")).expect("remove the disk");
        fs::remove_dir_all(&self.data).expect("remove the data directory");
    }

    /// A `brickraft` command that must succeed.
    #[track_caller]
    pub fn ok(&self, words: &[&str]) -> String {
        run(self.command([&*self.program, "--mode", "script"]).args(words))
    }

    /// The same, answered in JSON.
    #[track_caller]
    pub fn json(&self, words: &[&str]) -> Value {
        let text = run(self.command([&*self.program, "--mode", "script", "--json"]).args(words));
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{words:?}: {e}\n{text}"))
    }

    pub fn output(&self, words: &[&str]) -> Output {
        output(self.command([&*self.program, "--mode", "script"]).args(words))
    }

    /// Waits until all bricks of a volume run and are in sync.
    #[track_caller]
    pub fn wait_in_sync(&self, volume: &str) {
        self.wait_for_bricks(volume, |_| true);
    }

    /// The same, and until they are the expected bricks.
    #[track_caller]
    pub fn wait_for_bricks(&self, volume: &str, are_expected: impl Fn(&[Value]) -> bool) {
        let started = std::time::Instant::now();
        loop {
            let status = self.output(&["--json", "volume", "status", volume]).stdout;
            if bricks_in_sync(&status).is_some_and(|bricks| are_expected(&bricks)) {
                return;
            }
            let heals = || text(&self.output(&["volume", "heal", volume, "info"]).stdout);
            assert!(started.elapsed() < HEAL, "the expected bricks are not in sync: {}\n{}", text(&status), head(&heals()));
            std::thread::sleep((started.elapsed() / 4).clamp(Duration::from_millis(200), Duration::from_millis(750)));
        }
    }

    /// Mounts `volume` by way of `via` on the host's directory `on`; the directory as the test sees it.
    #[track_caller]
    pub fn mount(&self, via: &str, volume: &str, on: &str) -> PathBuf {
        self.mount_with(via, volume, on, "rw")
    }

    #[track_caller]
    pub fn mount_with(&self, via: &str, volume: &str, on: &str, options: &str) -> PathBuf {
        let dir = self.dir.join(on);
        let options = format!("{},{options}", self.log_option(on));
        run(self.command([&*self.program, "mount"]).arg(format!("{via}:{volume}")).arg(&dir).args(["-o", &options]));
        self.path(&dir)
    }

    pub fn log_option(&self, on: &str) -> String {
        format!("log-file={}", self.dir.join(format!("{on}.log")).display())
    }

    /// Unmounts as the package's umount helper does: everything is written when this returns.
    #[track_caller]
    pub fn unmount(&self, on: &str) {
        run_unmount(self.command([BRICKRAFT, "mount", "--umount", "none"]).arg(self.dir.join(on)));
    }

    /// The processes on this host besides its holder and its server.
    pub fn others(&self) -> Vec<u32> {
        let known = [Some(self.holder.id()), self.server.as_ref().map(Daemon::pid)];
        let pids = output(&mut command(["ip", "netns", "pids", &self.netns.name]));
        text(&pids.stdout).lines().filter_map(|l| l.trim().parse().ok()).filter(|p| !known.contains(&Some(*p))).collect()
    }

    /// True when `on` has a mount.
    pub fn is_mounted(&self, on: &str) -> bool {
        let mounts = fs::read_to_string(format!("/proc/{}/mounts", self.holder.id())).expect("the host's mounts");
        let dir = self.dir.join(on);
        mounts.lines().any(|l| l.split(' ').nth(1) == dir.to_str())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for log in ["mnt.log", "mnt2.log"] {
                let all = fs::read_to_string(self.dir.join(log)).unwrap_or_default();
                let lines: Vec<&str> = all.lines().collect();
                eprintln!("--- {} {log}\n{}", self.name, lines[lines.len().saturating_sub(30)..].join("\n"));
            }
        }
        // A mount ends first, while it has a server to take its leave from.
        for on in ["mnt", "mnt2"] {
            if self.is_mounted(on) {
                let _ = output(self.command(["umount", "-l"]).arg(self.dir.join(on)));
            }
        }
        if let Some(server) = &mut self.server {
            server.kill();
        }
        for pid in self.others() {
            let _ = output(&mut command(["kill", "-9", &pid.to_string()]));
        }
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        let _ = fs::remove_dir_all(&self.etc);
        let _ = fs::remove_dir("/etc/netns");
    }
}

pub struct Lab {
    /// `h1`, `h2`, `h3` and so on.
    pub hosts: Vec<Host>,
    switch: Netns,
    ports: Vec<String>,
    stores: Unmount,
    _dir: tempfile::TempDir,
}

impl Lab {
    /// Three hosts that can reach each other, with nothing running.
    pub fn new() -> Self {
        Self::of(3)
    }

    /// As many hosts.
    pub fn of(hosts: usize) -> Self {
        let dir = tempfile::Builder::new().prefix(&unique("lab")).tempdir().expect("make the lab's directory");
        let switch = Netns::new();
        run(&mut command(["ip", "-n", &switch.name, "link", "add", "sw", "type", "bridge"]));
        run(&mut command(["ip", "-n", &switch.name, "link", "set", "sw", "up"]));
        let names: String = (1..=hosts).map(|n| format!("10.77.0.{n} h{n}\n")).collect();
        let names = format!("127.0.0.1 localhost\n{names}");
        let stores = memory_disk(dir.path().join("stores"));
        let mut lab = Self { hosts: Vec::new(), switch, ports: Vec::new(), stores, _dir: dir };
        for n in 1..=hosts {
            let host = Host::new(n, lab._dir.path().join(format!("h{n}")), lab.stores.0.join(format!("h{n}")), &names);
            let (ns, sw, port) = (host.netns.name.clone(), lab.switch.name.clone(), format!("p{n}"));
            run(&mut command(["ip", "-n", &sw, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &ns]));
            run(&mut command(["ip", "-n", &sw, "link", "set", &port, "master", "sw", "up"]));
            run(&mut command(["ip", "-n", &ns, "address", "add", &format!("10.77.0.{n}/24"), "dev", "eth0"]));
            run(&mut command(["ip", "-n", &ns, "link", "set", "eth0", "up"]));
            lab.ports.push(port);
            lab.hosts.push(host);
        }
        lab
    }

    /// Three servers in one cluster.
    pub fn with_cluster() -> Self {
        let mut lab = Self::new();
        lab.start_cluster();
        lab
    }

    /// The same with `rep`, two bricks on h1 and h2, started.
    pub fn with_volume() -> Self {
        let lab = Self::with_cluster();
        lab.start_volume();
        lab
    }

    /// The first three hosts'.
    pub fn start_cluster(&mut self) {
        for host in &mut self.hosts[..3] {
            host.start();
        }
        for name in ["h2", "h3"] {
            self.hosts[0].ok(&["peer", "probe", name]);
        }
    }

    pub fn start_volume(&self) {
        self.start_volume_with(&[]);
    }

    pub fn start_volume_with(&self, flags: &[&str]) {
        let (a, b) = (self.hosts[0].brick_name("brick"), self.hosts[1].brick_name("brick"));
        self.hosts[0].ok(&[&["volume", "create", "rep", "replica", "2", &a, &b], flags].concat());
        self.hosts[0].ok(&["volume", "start", "rep"]);
        self.whole();
    }

    /// Pulls a host's cable: what it sends is lost without a word.
    pub fn pull_cable(&self, host: usize) {
        run(&mut command(["ip", "-n", &self.switch.name, "link", "set", &self.ports[host], "down"]));
    }

    /// Takes the host's own interface down: what it sends fails at once.
    pub fn interface_down(&self, host: usize) {
        run(&mut command(["ip", "-n", &self.hosts[host].netns.name, "link", "set", "eth0", "down"]));
    }

    /// Undoes both.
    pub fn connect(&self, host: usize) {
        run(&mut command(["ip", "-n", &self.switch.name, "link", "set", &self.ports[host], "up"]));
        run(&mut command(["ip", "-n", &self.hosts[host].netns.name, "link", "set", "eth0", "up"]));
    }

    /// Limits the rate at which a host receives.
    pub fn limit_link(&self, host: usize, mbit: u32) {
        let shaper = format!("qdisc replace dev {} root tbf rate {mbit}mbit burst 128k latency 50ms", self.ports[host]);
        run(command(["tc", "-n", &self.switch.name]).args(shaper.split(' ')));
    }

    /// What `volume status rep` says of each brick, asked of h3: it has no brick and stays.
    pub fn states(&self) -> Vec<String> {
        let answer = output(self.hosts[2].command([&*self.hosts[2].program, "--json", "volume", "status", "rep"]).args(Vec::<&str>::new()));
        let volumes: Value = serde_json::from_slice(&answer.stdout).unwrap_or_default();
        let bricks = volumes[0]["bricks"].as_array().cloned().unwrap_or_default();
        bricks.iter().map(|b| b["state"].as_str().unwrap_or("?").to_owned()).collect()
    }

    /// Waits until both bricks of `rep` are in sync.
    #[track_caller]
    pub fn whole(&self) {
        self.whole_with(2);
    }

    /// The same with as many bricks.
    #[track_caller]
    pub fn whole_with(&self, bricks: usize) {
        self.hosts[2].wait_for_bricks("rep", |found| found.len() == bricks);
    }

    /// The host (0 or 1) whose brick is primary.
    #[track_caller]
    pub fn primary(&self) -> usize {
        wait_for("a primary", HEAL, || self.states().iter().position(|s| s == "primary"))
    }

    /// The brick directory of host 0 or 1, as the test sees it.
    pub fn brick_dir(&self, host: usize) -> PathBuf {
        self.hosts[host].path(self.hosts[host].brick("brick"))
    }

    /// Removes everything in `host`'s brick under the feet of its server, which may be making files there: a name that
    /// came into a directory while it was being emptied is removed by going over it again, as one would by hand.
    pub fn remove_all(&self, host: usize, dot_files: bool) {
        const TRIES: usize = 10;
        for entry in fs::read_dir(self.brick_dir(host)).expect("the brick").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == "lost+found" || (!dot_files && name.starts_with('.')) {
                continue;
            }
            let rm = || output(command(["rm", "-rf"]).arg(entry.path()));
            let mut said = rm();
            for _ in 1..TRIES {
                if said.status.success() || !text(&said.stderr).contains("Directory not empty") {
                    break;
                }
                said = rm();
            }
            assert!(said.status.success(), "{name} cannot be removed: {}", text(&said.stderr));
        }
    }

    /// What is different between the two bricks, as rsync lists it. (Checksums and seals are each brick's own.)
    pub fn brick_differences(&self) -> String {
        let from = format!("{}/", self.brick_dir(0).display());
        let options = [
            "-nacHX",
            "--delete",
            "-i",
            "--exclude=/.brickraft",
            "--exclude=/lost+found",
            "--filter=-x trusted.brickraft.sum",
            "--filter=-x trusted.brickraft.ck",
            "--filter=-x trusted.brickraft.gfid",
        ];
        // A recent rsync follows no link of /proc to its destination, so the second host compares.
        let to = format!("{}/", self.hosts[1].brick("brick"));
        let answer = output(self.hosts[1].command(["rsync"]).args(options).args([from, to]));
        format!("{}{}", text(&answer.stdout), text(&answer.stderr))
    }

    /// Waits until both bricks are in sync and hold the same.
    #[track_caller]
    pub fn bricks_become_equal(&self) {
        self.whole();
        let started = std::time::Instant::now();
        loop {
            let differences = self.brick_differences();
            if differences.is_empty() {
                return;
            }
            let info = text(&self.hosts[2].output(&["volume", "heal", "rep", "info"]).stdout);
            assert!(started.elapsed() < HEAL, "the bricks differ:\n{}\n{info}", head(&differences));
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

pub fn head(text: &str) -> String {
    text.lines().take(40).collect::<Vec<_>>().join("\n")
}
