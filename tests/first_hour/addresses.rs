//! Host names and addresses on machines as they are installed: Debian's /etc/hosts, and IPv6 only.

use crate::support::{BRICKRAFT, Daemon, Netns, command, output, run, run_unmount, text, wait_for};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

/// A machine with its own network, mounts, host name and /etc/hosts.
struct Machine {
    server: Option<Daemon>,
    holder: Daemon,
    _net: Netns,
    dir: tempfile::TempDir,
}

impl Machine {
    fn new(name: &str, hosts: &str) -> Self {
        let (net, dir) = (Netns::new(), tempfile::tempdir().expect("temporary directory"));
        std::fs::write(dir.path().join("hosts"), format!("127.0.0.1 localhost\n{hosts}")).expect("write");
        std::fs::create_dir(dir.path().join("mnt")).expect("create");
        // The verdict of `status` depends on how full a brick's disk is, so the machine has one of its own.
        let script = "hostname $0 && mount --bind $1/hosts /etc/hosts && mkfs.ext4 -q $1/image 1G >/dev/null \
            && mount --mkdir -o loop $1/image $1/disk && echo up && exec sleep 600";
        let mut holder = net.command(["unshare", "--uts", "--mount", "sh", "-c", script, name]);
        holder.arg(dir.path());
        let mut holder = Daemon::spawn(holder, &dir.path().join("holder.log"));
        holder.wait_line("up", SOON);
        Self { server: None, holder, _net: net, dir }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut entered = command(["nsenter", "-t", &self.holder.pid().to_string(), "-m", "-n", "-u", "--"]);
        entered.args(words);
        entered
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn start(&mut self, flags: &[&str]) {
        let server = self.command(&[&[BRICKRAFT, "server", "--data-dir", &self.path("data")], flags].concat());
        self.server.insert(Daemon::spawn(server, &PathBuf::from(self.path("server.log")))).wait_line("ready", SOON);
        wait_for("the server has registered", SOON, || self.ok("pool list").contains("Connected").then_some(()));
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        run(self.command(&[BRICKRAFT]).args(line.split(' ')))
    }

    #[track_caller]
    fn refused(&self, line: &str) -> String {
        let answer = output(self.command(&[BRICKRAFT]).args(line.split(' ')));
        assert!(!answer.status.success(), "{line}: {}", text(&answer.stdout));
        text(&answer.stderr) + &text(&answer.stdout)
    }

    /// Mounts `source`, writes a file, runs `meanwhile` and unmounts.
    #[track_caller]
    fn with_mount(&self, source: &str, meanwhile: impl FnOnce()) {
        let mnt = self.path("mnt");
        self.ok(&format!("mount {source} {mnt} -o log-file={}", self.path("mount.log")));
        run(&mut self.command(&["sh", "-c", "echo content > $0/file && sync $0/file", &mnt]));
        meanwhile();
        run_unmount(&mut self.command(&["umount", &mnt]));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = output(&mut self.command(&["umount", "-l", &self.path("mnt")]));
        self.holder.kill();
    }
}

/// Two machines on one link. Each resolves its own name to 127.0.1.1, as Debian's installer sets it up under DHCP.
fn pair(addresses: [&str; 2], prefix: u8) -> [Machine; 2] {
    let h1 = Machine::new("h1", &format!("127.0.1.1 h1.example h1\n{} h2\n", addresses[1]));
    let h2 = Machine::new("h2", &format!("127.0.1.1 h2.example h2\n{} h1\n", addresses[0]));
    run(&mut h1.command(&["ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", &h2.holder.pid().to_string()]));
    for (machine, address) in [&h1, &h2].into_iter().zip(addresses) {
        run(machine
            .command(&["ip", "address", "add", &format!("{address}/{prefix}"), "dev", "eth0"])
            .args(address.contains(':').then_some("nodad")));
        run(&mut machine.command(&["ip", "link", "set", "eth0", "up"]));
    }
    [h1, h2]
}

#[test]
fn a_name_that_resolves_to_loopback_means_this_server() {
    let [mut h1, mut h2] = pair(["10.9.0.1", "10.9.0.2"], 24);
    h1.start(&[]);
    // A single server is mounted from a machine that is only a client.
    h1.ok(&format!("volume create one h1:{} force", h1.path("disk/one")));
    h1.ok("volume start one");
    h2.with_mount("h1:one", || {
        let status = h2.ok("status");
        assert!(status.starts_with("WELL\n") && status.contains("Reported by h1:24007"), "{status}");
        assert!(h2.refused("--server localhost status").starts_with("IN DANGER\n"));
    });

    h2.start(&[]);
    h1.ok("peer probe 10.9.0.2");
    h2.ok(&format!("volume create a replica 2 h1:{} h2:{} force", h1.path("a"), h2.path("a")));
    h1.ok(&format!("volume create b replica 2 h1.example:{} h2:{} force", h1.path("b"), h2.path("b")));
    assert!(h1.refused(&format!("volume create c localhost:{} force", h1.path("c"))).contains("this server is h1"));
    assert!(h1.refused("peer detach h2").contains("hosts one or more bricks"));
    assert!(h2.ok("peer status").contains("Hostname: h1\n"));
    let members = wait_for("both are named", SOON, || Some(h1.ok("member list")).filter(|m| m.contains(", h1, ") && m.contains(", h2, ")));
    assert!(!members.contains("127.0."), "{members}");
    h1.ok("volume start b");
    h2.with_mount("h2:b", || {});
    assert_eq!(std::fs::read(h1.path("b/file")).expect("read the other copy"), b"content\n");
}

#[test]
fn an_address_that_others_cannot_reach_is_not_passed_on() {
    let [mut h1, mut h2] = pair(["10.9.0.1", "10.9.0.2"], 24);
    h1.start(&["--listen-peer-urls", "http://127.0.0.1:2380", "--listen-client-urls", "http://h1:2379"]);
    h2.start(&[]);
    assert!(h1.server.as_ref().expect("started").log().contains("h1 resolves to 127.0.1.1"));
    for said in [h1.refused("peer probe h2"), h2.refused("peer probe h1")] {
        assert!(said.contains("http://127.0.0.1:2380") && said.contains("--listen-peer-urls"), "{said}");
    }
}

#[test]
fn a_cluster_runs_on_ipv6_only() {
    let all = ["--listen-client-urls", "http://[::]:2379", "--listen-peer-urls", "http://[::]:2380", "--listen-brick-addr", "[::]:24007"];
    let [mut h1, mut h2] = pair(["fd00::1", "fd00::2"], 64);
    h1.start(&[]);
    h2.start(&all);
    assert!(h1.refused("peer probe h2").contains("listens on IPv4 only"));
    assert!(h1.server.take().expect("started").stop(SOON));
    std::fs::remove_file(h1.path("server.log")).expect("remove the log");
    h1.start(&all);
    h1.ok("peer probe fd00::2");
    let members = h1.ok("--server fd00::2 member list");
    assert!(members.contains("http://[fd00::1]:2380") && members.contains("http://[fd00::2]:2379"), "{members}");
    h1.ok("cluster secure");
    h1.ok(&format!("volume create rep replica 2 [fd00::1]:{} fd00::2:{} force", h1.path("b"), h2.path("b")));
    h1.ok("volume start rep");
    h2.with_mount("[fd00::1],fd00::2:rep", || {});
    assert_eq!(std::fs::read(h1.path("b/file")).expect("read the other copy"), b"content\n");
}
