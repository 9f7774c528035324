//! Installs what the tests need: Debian packages on the host, and tools and images in the target directory.

use crate::prerequisites::{found, is_root};
use crate::process::{cargo, run, status};
use crate::suites;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::{Command, Stdio};

/// What the tests drive, by a program that each package brings.
const PACKAGES: &[(&str, &str)] = &[
    ("etcdctl", "etcd-client"),
    ("fusermount3", "fuse3"),
    ("ip", "iproute2"),
    ("rsync", "rsync"),
    ("dbench", "dbench"),
    ("sqlite3", "sqlite3"),
    ("pg_ctlcluster", "postgresql"),
    ("git", "git"),
    ("getfattr", "attr"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("cc", "gcc"),
    ("mount", "mount"),
    ("python3", "python3"),
    ("nsenter", "util-linux"),
    ("protoc", "protobuf-compiler"),
    ("tar", "tar"),
    ("curl", "curl"),
    ("lxc-start", "lxc"),
    ("debootstrap", "debootstrap"),
    ("setpriv", "util-linux"),
    ("fincore", "util-linux-extra"),
    ("getfacl", "acl"),
    ("strip", "binutils"),
    ("faketime", "faketime"),
    ("zstd", "zstd"),
    ("lintian", "lintian"),
    ("chromium", "chromium"),
    ("chromedriver", "chromium-driver"),
    ("openssl", "openssl"),
    ("rpcbind", "rpcbind"),
    ("ganesha.nfsd", "nfs-ganesha"),
    ("nfs-cp", "libnfs-utils"),
    ("smbd", "samba"),
    ("smbclient", "smbclient"),
    ("/usr/bin/etcd", "etcd-server"),
    ("glusterd", "glusterfs-server"),
    ("mount.glusterfs", "glusterfs-client"),
];

/// The same for the tests that only `soak` runs.
pub(crate) const SOAK_PACKAGES: &[(&str, &str)] = &[
    ("mkfs.btrfs", "btrfs-progs"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("buildah", "buildah"),
    ("podman", "podman"),
    ("crun", "crun"),
    ("fuse-overlayfs", "fuse-overlayfs"),
    ("newuidmap", "uidmap"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("setcap", "libcap2-bin"),
    ("/usr/lib/cni/bridge", "containernetworking-plugins"),
    ("dnsmasq", "dnsmasq-base"),
];

/// Packages of plugins, which bring no program.
const PLUGINS: [&str; 2] = ["nfs-ganesha-vfs", "samba-vfs-modules"];

/// Packages that enable network services, with their units. The tests start their own instances, in network namespaces.
const SERVICES: [(&str, &[&str]); 7] = [
    ("containerd", &["containerd"]),
    ("etcd-server", &["etcd"]),
    ("glusterfs-server", &["glusterd", "glustereventsd"]),
    ("rpcbind", &["rpcbind.socket", "rpcbind"]),
    ("nfs-ganesha", &["nfs-ganesha"]),
    ("postgresql", &["postgresql"]),
    ("samba", &["smbd", "nmbd", "samba-ad-dc"]),
];

/// Shell code that keeps packages from starting services until the shell exits, unless the machine has a policy of its own.
const NO_SERVICES: &str = r#"policy=/usr/sbin/policy-rc.d
[ -e $policy ] || { trap "rm $policy" EXIT; trap "exit 1" HUP INT TERM; printf '#!/bin/sh\nexit 101\n' > $policy; chmod +x $policy; }"#;

/// What the containers of the union's tests are made of: unpacked, not installed.
const CONTAINER_PACKAGES: &[&str] =
    &["busybox-static", "libc6", "zlib1g", "libexpat1", "libpython3.11-minimal", "python3.11-minimal", "python3-minimal"];

/// The file system exercisers that the mounts are tested with: name, version, optimization level. Only fsx does more work when it is faster.
const TOOLS: &[(&str, &str, &str)] = &[("fsx", "0.3.2", "1"), ("pjdfstest", "0.2.2", "0")];

fn is_installed(package: &str) -> bool {
    let status = Command::new("dpkg-query").args(["--show", "--showformat=${db:Status-Status}", package]).output();
    status.is_ok_and(|status| status.stdout == b"installed")
}

/// Installs a component of the Rust toolchain unless its program runs.
pub(crate) fn component(name: &str, program: &str) -> Result<()> {
    if Command::new(program).arg("--version").output().is_ok_and(|output| output.status.success()) {
        return Ok(());
    }
    run(Command::new("rustup").args(["component", "add", name])).with_context(|| format!("{name} is missing"))
}

/// Installs missing Debian packages, `extra` among them, and makes /dev/fuse; without root, says how.
pub(crate) fn prepare_host(extra: &[(&str, &str)]) -> Result<()> {
    let mut missing: Vec<&str> = PACKAGES.iter().chain(extra).filter(|(program, _)| !found(program)).map(|(_, package)| *package).collect();
    missing.extend(PLUGINS.iter().filter(|package| !is_installed(package)));
    // protoc's own definitions are a package apart.
    if !Path::new("/usr/include/google/protobuf/descriptor.proto").exists() {
        missing.push("libprotobuf-dev");
    }
    // pjdfstest links with it.
    if !Path::new("/usr/include/sys/acl.h").exists() {
        missing.push("libacl1-dev");
    }
    // No program tells whether Debian's part of Python that makes environments is there.
    let venv = Command::new("python3").args(["-c", "import venv, ensurepip"]).stderr(Stdio::null()).status();
    if !venv.is_ok_and(|s| s.success()) {
        missing.push("python3-venv");
    }
    let root = is_root();
    if !missing.is_empty() {
        let line = format!("apt-get update && apt-get install -y --no-install-recommends {}", missing.join(" "));
        ensure!(root, "these tests need Debian packages; run: sudo sh -c '{line}'");
        eprintln!("xtask: {line}");
        let status = status(
            Command::new("sh")
                .args(["-c", &format!("{NO_SERVICES}\n{line}")])
                .env("DEBIAN_FRONTEND", "noninteractive")
                .stdout(Stdio::null()),
        )?;
        for unit in SERVICES.iter().filter(|(package, _)| missing.contains(package)).flat_map(|(_, units)| *units) {
            // This fails where there is no systemd.
            let _ = Command::new("systemctl").args(["disable", unit]).output();
        }
        ensure!(status.success(), "apt-get failed ({status}); the line was: {line}");
    }
    ensure!(
        root,
        "the tests mount file systems and make network namespaces, so they need root; run: sudo -E env PATH=\"$PATH\" cargo xtask test\n\
         `cargo xtask check` runs the unit tests without root"
    );
    if !Path::new("/dev/fuse").exists() {
        let made = Command::new("mknod").args(["/dev/fuse", "c", "10", "229"]).status().context("make /dev/fuse")?;
        ensure!(made.success(), "/dev/fuse is missing and cannot be made");
    }
    Ok(())
}

/// Puts the images, tools and suites that the tests use into the target directory.
pub(crate) fn fetch() -> Result<()> {
    container_packages()?;
    debian()?;
    install_tools()?;
    suites::setup()
}

/// Installs tools from their crates, into the project's own target directory.
fn install_tools() -> Result<()> {
    for (name, version, level) in TOOLS {
        if Path::new("target/tools/bin").join(name).exists() {
            continue;
        }
        let args = ["install", "--quiet", "--locked", "--version", version, "--root", "target/tools", name];
        let quickly = [("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0"), ("CARGO_PROFILE_RELEASE_LTO", "off")];
        let own_level = format!("--config=profile.release.package.{name}.opt-level={level}");
        run(cargo().args(args).arg(own_level).envs(quickly))?;
    }
    Ok(())
}

/// Fetches Debian's packages for the containers.
fn container_packages() -> Result<()> {
    let dir = Path::new("target/union/debs");
    let names: Vec<String> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|e| e.file_name().into_string().ok()).collect();
    if CONTAINER_PACKAGES.iter().all(|p| names.iter().any(|n| n.starts_with(&format!("{p}_")))) {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    let line = format!("apt-get update -qq && apt-get download -qq {}", CONTAINER_PACKAGES.join(" "));
    eprintln!("xtask: {line}");
    run(Command::new("sh").args(["-c", &line]).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null()))
}

/// A small Debian, in which the package is installed.
fn debian() -> Result<()> {
    let (dir, archive) = (Path::new("target/debian/root"), Path::new("target/debian/bookworm.tar"));
    if archive.exists() {
        return Ok(());
    }
    let _ = std::fs::remove_dir_all(dir);
    std::fs::create_dir_all(dir)?;
    eprintln!("xtask: debootstrap");
    let make = ["--variant=minbase", "--include=man-db,systemd", "bookworm"];
    run(Command::new("debootstrap").args(make).arg(dir).stdout(Stdio::null()))?;
    let new = archive.with_extension("new");
    let without = ["--exclude=./var/cache/apt", "--exclude=./var/lib/apt/lists"];
    run(Command::new("tar").args(without).arg("-C").arg(dir).arg("-cf").arg(&new).arg("."))?;
    std::fs::rename(&new, archive)?;
    std::fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))
}
