//! docs/running.md, executed from top to bottom on clean Debian machines.
//!
//! Every `sh` block of the page begins with `# on HOST, HOST`, and runs on one of them after the other. The test adds what the page leaves
//! to the world (machines, failures, files that are carried around), and checks what each section has achieved.

use crate::debian::{Debian, PACKAGE, PATIENCE};
use crate::support::{Netns, command, run, wait_for};
use std::collections::VecDeque;
use std::fs;

const HOSTS: [&str; 4] = ["h1", "h2", "h3", "h4"];
/// The cluster after h1 is replaced.
const SURVIVORS: [&str; 3] = ["h2", "h3", "h4"];

/// The fenced blocks of `language` in a section.
fn blocks<'a>(section: &'a str, language: &str) -> Vec<&'a str> {
    section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

struct Site {
    machines: Vec<Debian>,
    switch: Netns,
    /// The sections of the page that are still to be followed.
    sections: VecDeque<String>,
}

impl Site {
    fn new() -> Self {
        let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/running.md")).expect("read the page");
        let sections = page.split("\n## ").filter(|section| !blocks(section, "sh").is_empty()).map(str::to_owned).collect();
        let mut site = Self { machines: Vec::new(), switch: Netns::new(), sections };
        ip(&site.switch, "link add sw up type bridge");
        let names: String = HOSTS.iter().zip(1..).map(|(name, n)| format!("10.77.0.{n} {name}\n")).collect();
        for (name, n) in HOSTS.into_iter().zip(1..) {
            let mut machine = Debian::unpack(name);
            ip(&site.switch, &format!("link add {name} up master sw type veth peer name eth0 netns {}", machine.netns.name));
            ip(&machine.netns, &format!("address add 10.77.0.{n}/24 dev eth0"));
            ip(&machine.netns, "link set eth0 up");
            fs::write(machine.root().join("etc/hosts"), format!("127.0.0.1 localhost\n{names}")).expect("write the names");
            fs::write(machine.root().join("root/brickraft_old.deb"), &*PACKAGE).expect("copy the package");
            if name == "h3" {
                run(command(["sh", "-c", "cp \"$(command -v etcdctl)\" \"$0\""]).arg(machine.root().join("usr/bin")));
            } else {
                machine.add_disk();
            }
            machine.boot();
            site.machines.push(machine);
        }
        site
    }

    fn host(&mut self, name: &str) -> &mut Debian {
        self.machines.iter_mut().find(|m| m.name == name).unwrap_or_else(|| panic!("there is no machine {name}"))
    }

    /// Types the lines of the next section, each of which must succeed.
    fn follow(&mut self, title: &str) {
        let section = self.sections.pop_front().expect("another section");
        assert_eq!(section.lines().next(), Some(title));
        for block in blocks(&section, "sh") {
            let (hosts, lines) = block.strip_prefix("# on ").and_then(|b| b.split_once('\n')).expect("a block says where it runs");
            for host in hosts.split(", ") {
                for line in lines.replace("\\\n", "").lines() {
                    println!("{host}# {line}");
                    print!("{}", self.host(host).run(&format!("cd /root; {line}")));
                }
            }
        }
    }

    #[track_caller]
    fn refused(&mut self, host: &str, line: &str, reason: &str) {
        let (well, said) = self.host(host).shell(line);
        assert!(!well && said.contains(reason), "on {host}: {line}: {said}");
    }

    /// Copies a file of h3 to the other two servers.
    fn hand_out(&mut self, path: &str) {
        for host in ["h2", "h4"] {
            fs::copy(self.host("h3").root().join(path), self.host(host).root().join(path)).expect("copy a file");
        }
    }

    /// Writes a file through the mount, and notes its sum outside of the volume.
    fn write(&mut self, name: &str) {
        let write = format!("head -c 300000 /dev/urandom > /root/{name} && cp /root/{name} /mnt/rep && sync /mnt/rep/{name}");
        self.host("h3").run(&format!("mountpoint /mnt/rep && {write} && cd /root && md5sum {name} >> sums"));
    }

    /// All that was written is in `dir`.
    #[track_caller]
    fn has_everything(&mut self, host: &str, dir: &str) {
        self.hand_out("root/sums");
        self.host(host).run(&format!("cd {dir} && md5sum --check /root/sums"));
    }

    fn is_closed(&mut self) {
        self.refused("h3", "brickraft --server h2 credential list", "--credential");
        self.refused("h3", "etcdctl --command-timeout=60s get key", "user name is empty");
    }
}

fn ip(netns: &Netns, words: &str) {
    run(command(["ip", "-n", &netns.name]).args(words.split(' ')));
}

fn set_up(site: &mut Site) {
    site.follow("Install");
    assert_eq!(site.host("h1").run("brickraft peer status").matches("Peer in Cluster").count(), 2);
    site.host("h3").run("etcdctl --command-timeout=60s put key kept");
    site.follow("Secure");
    site.is_closed();
    site.follow("Create a volume");
    site.follow("Mount");
    site.write("first");
    site.refused("h3", "mount -t brickraft h1:rep /srv", "credential");

    // Server and mount come back at boot.
    let h3 = site.host("h3");
    h3.crash();
    h3.boot();
    wait_for("the mount of fstab", PATIENCE, || h3.shell("mountpoint /mnt/rep").0.then_some(()));
    site.has_everything("h3", "/mnt/rep");
    site.follow("Watch");
}

/// h1 founded the cluster, has the first brick, and is the first that fstab names.
fn lose_a_server(site: &mut Site) {
    ip(&site.switch, "link set h1 down");
    site.host("h1").crash();
    site.write("degraded");
    let quoted = blocks(&site.sections[0], "text")[0].to_owned();
    wait_for(&format!("status says\n{quoted}"), PATIENCE, || {
        let said = site.host("h3").run("brickraft status; echo exit $?");
        print!("{said}");
        (said.contains("exit 1\n") && quoted.lines().all(|line| said.contains(line))).then_some(())
    });
    site.follow("Replace a server");
    site.has_everything("h4", "/data/brick");
    assert!(!site.host("h3").run("brickraft pool list && brickraft volume info && cat /etc/fstab").contains("h1"));
    site.write("replaced");
}

/// To the same program under a higher version. tests/promises upgrades from earlier programs.
fn upgrade(site: &mut Site) {
    let repack =
        "dpkg-deb -R brickraft_old.deb p && sed -i '/^Version/s/$/+next/' p/DEBIAN/control && dpkg-deb -Znone -b p brickraft_new.deb";
    site.host("h3").run(&format!("cd /root && {repack} && rm -r p"));
    site.hand_out("root/brickraft_new.deb");
    for host in SURVIVORS {
        site.host(host).run("rm /root/brickraft_old.deb && echo '# edited' >> /etc/brickraft/brickraft.toml");
    }
    site.follow("Upgrade");
    for host in SURVIVORS {
        let machine = site.host(host);
        machine.run("dpkg-query --show brickraft | grep +next && grep '# edited' /etc/brickraft/brickraft.toml");
        wait_for(&format!("{host} runs only the new program"), PATIENCE, || {
            let programs = machine.shell("readlink /proc/[0-9]*/exe").1;
            (programs.contains("/usr/bin/brickraft\n") && !programs.contains("brickraft (deleted)")).then_some(())
        });
    }
    site.write("upgraded");
    site.has_everything("h3", "/mnt/rep");
}

fn lose_the_store(site: &mut Site) {
    site.follow("Back up");
    site.host("h3").run("tar -C /srv -xf /var/backups/rep.tar && grep http://h4:2380 /var/backups/members");
    site.has_everything("h3", "/srv");
    // The snapshot becomes outdated: it calls a brick current that then misses a file.
    site.host("h2").run("systemctl stop brickraft");
    site.write("after-the-snapshot");
    ip(&site.switch, "link set sw down");
    site.hand_out("var/backups/store.db");
    for host in SURVIVORS {
        let machine = site.host(host);
        machine.crash();
        machine.run("rm -r /var/lib/brickraft");
        machine.boot();
    }
    ip(&site.switch, "link set sw up");
    site.follow("Restore");
    site.is_closed();
    let get = "etcdctl --dial-timeout=60s --command-timeout=60s --user root:$(cat /root/store-password) get key";
    assert!(site.host("h3").run(get).contains("kept"));
    site.write("restored");
    site.has_everything("h3", "/mnt/rep");
}

#[test]
fn the_manual_takes_a_cluster_from_install_to_restore() {
    let mut site = Site::new();
    set_up(&mut site);
    lose_a_server(&mut site);
    upgrade(&mut site);
    lose_the_store(&mut site);
    assert!(site.sections.is_empty(), "nobody executes {:?}", site.sections);
}
