//! A clean Debian with systemd and man-db, into which the package of this build is installed.

#[path = "../../xtask/src/deb.rs"]
mod deb;

use crate::support::{BRICKRAFT, Netns, Unmount, command, output, run, text, unpack_debian, wait_for};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

/// What a boot or a command may take on a busy machine before it counts as hanging.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// The package of this build.
pub static PACKAGE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let dir = tempfile::tempdir().expect("temporary directory");
    let package = deb::build(Path::new(BRICKRAFT), &dir.path().join("generated"), dir.path(), "-Znone").expect("a package");
    fs::read(package).expect("read the package")
});

pub struct Debian {
    pub name: &'static str,
    pub netns: Netns,
    is_booted: bool,
    /// Before `dir`, so that it is unmounted first.
    _memory: Unmount,
    dir: tempfile::TempDir,
}

impl Debian {
    /// It lies in memory: writing several roots to the disk would stall the fsyncs of every server on the machine.
    pub fn unpack(name: &'static str) -> Self {
        let dir = tempfile::Builder::new().prefix("debian-").tempdir().expect("temporary directory");
        run(command(["mount", "-t", "tmpfs", "-o", "size=8G,mode=755", "debian"]).arg(dir.path()));
        let debian = Self { name, netns: Netns::new(), is_booted: false, _memory: Unmount(dir.path().into()), dir };
        unpack_debian(&debian.root());
        // debootstrap took these from the machine that it ran on.
        debian.run(&format!("echo {name} > /etc/hostname; : > /etc/resolv.conf; : > /etc/apt/sources.list"));
        debian
    }

    pub fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// An empty ext4 on /data.
    pub fn add_disk(&self) {
        let image = self.dir.path().join("disk.img");
        fs::File::create(&image).and_then(|f| f.set_len(2 << 30)).expect("make the disk");
        run(command(["mkfs.ext4", "-q"]).arg(&image));
        run(command(["mount", "-o", "loop,X-mount.mkdir"]).arg(&image).arg(self.root().join("data")));
    }

    pub fn install(&self) {
        fs::write(self.root().join("tmp/brickraft.deb"), &*PACKAGE).expect("copy the package");
        self.run("dpkg --install /tmp/brickraft.deb && rm /tmp/brickraft.deb");
    }

    /// Starts its systemd, in a container on its network namespace.
    pub fn boot(&mut self) {
        let config = self.dir.path().join("lxc").join(&self.netns.name).join("config");
        fs::create_dir_all(config.parent().expect("a directory")).expect("mkdir");
        let root = format!("lxc.rootfs.path = dir:{}", self.root().display());
        let lines = [
            &root,
            &format!("lxc.uts.name = {}", self.name),
            &format!("lxc.namespace.share.net = /run/netns/{}", self.netns.name),
            "lxc.tty.max = 0",
            "lxc.pty.max = 4",
            "lxc.autodev = 1",
            "lxc.mount.auto = proc:mixed sys:ro cgroup:rw",
            "lxc.mount.entry = /dev/fuse dev/fuse none bind,create=file 0 0",
        ];
        fs::write(config, lines.join("\n") + "\n").expect("write");
        self.is_booted = true;
        run(self.lxc("lxc-start").args(["--", "/lib/systemd/systemd"]));
        // Degraded: one of Debian's own units may lack something in a container.
        let state = || self.shell("systemctl is-system-running").1;
        wait_for("systemd", PATIENCE, || ["running", "degraded"].contains(&state().trim()).then_some(()));
    }

    /// Shuts it down in order, and boots it again.
    pub fn reboot(&mut self) {
        self.shell("systemctl poweroff");
        run(self.lxc("lxc-wait").args(["-s", "STOPPED", "-t", &PATIENCE.as_secs().to_string()]));
        self.boot();
    }

    /// Whether the freezer, which suspend uses too, can stop all of its processes. They are thawed again.
    pub fn can_be_frozen(&self) -> bool {
        let mut freeze = command(["timeout", "30", "lxc-freeze", "-n", &self.netns.name, "-P"]);
        let frozen = output(freeze.arg(self.dir.path().join("lxc"))).status.success();
        let state = run(self.lxc("lxc-info").arg("--state"));
        run(&mut self.lxc("lxc-unfreeze"));
        frozen && state.contains("FROZEN")
    }

    /// Kills all of its processes at once.
    pub fn crash(&mut self) {
        run(self.lxc("lxc-stop").arg("-k"));
        self.is_booted = false;
    }

    fn lxc(&self, program: &str) -> Command {
        let mut c = command([program, "-n", &self.netns.name, "-P"]);
        c.arg(self.dir.path().join("lxc"));
        c
    }

    /// What `line` says in it, on both outputs, and whether it ended well.
    pub fn shell(&self, line: &str) -> (bool, String) {
        const PATH: &str = "PATH=/usr/sbin:/usr/bin";
        let mut c = if self.is_booted { self.lxc("lxc-attach") } else { command(["env", "-i", PATH, "chroot"]) };
        if self.is_booted {
            c.args(["--clear-env", "-v", PATH, "--"]);
        } else {
            c.arg(self.root());
        }
        let said = output(c.args(["timeout", "--verbose", "-k", "5", &PATIENCE.as_secs().to_string(), "sh", "-c", line]));
        (said.status.success(), text(&said.stdout) + &text(&said.stderr))
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let (well, said) = self.shell(line);
        assert!(well, "on {}: {line}: {said}", self.name);
        said
    }

    /// All names in it, but for what dpkg, man and systemd keep for themselves.
    pub fn names(&self) -> BTreeSet<String> {
        let own = "-path /var/lib/dpkg -o -path /var/cache -o -path /var/log/dpkg.log -o -path /run/systemd";
        self.run(&format!("find / \\( {own} \\) -prune -o -print")).lines().map(str::to_owned).collect()
    }
}

impl Drop for Debian {
    fn drop(&mut self) {
        if self.is_booted {
            if std::thread::panicking() {
                eprintln!("--- {}\n{}", self.name, self.shell("journalctl -n 40; tail /var/log/brickraft/*").1);
            }
            let _ = output(self.lxc("lxc-stop").arg("-k"));
        }
    }
}
