//! The project's own chores.
//!
//! - `cargo xtask test [FILTER...]` installs what the tests need (as root) and runs every test of the workspace, or those that a filter
//!   names. Without a filter it runs rustfmt and clippy too. It prints the time of each phase.
//! - `cargo xtask setup` only installs.
//! - `cargo xtask suites [etcd-client|etcd3]` runs other people's test suites alone.
//! - `cargo xtask soak` runs the two seeded testers for 30 minutes each, on an optimized build.
//! - `cargo xtask deb` makes the Debian package.

mod deb;
mod programs;
mod suites;

use anyhow::{Context, Result, bail, ensure};
use programs::Program;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{OnceLock, mpsc};
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

/// What the tests drive, by a program that each package brings.
const PACKAGES: &[(&str, &str)] = &[
    ("etcdctl", "etcd-client"),
    ("fusermount3", "fuse3"),
    ("ip", "iproute2"),
    ("rsync", "rsync"),
    ("dbench", "dbench"),
    ("sqlite3", "sqlite3"),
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

/// Packages of plugins, which bring no program.
const PLUGINS: [&str; 2] = ["nfs-ganesha-vfs", "samba-vfs-modules"];

/// Packages that enable network services, with their units. The tests start their own instances, in network namespaces.
const SERVICES: [(&str, &[&str]); 5] = [
    ("etcd-server", &["etcd"]),
    ("glusterfs-server", &["glusterd", "glustereventsd"]),
    ("rpcbind", &["rpcbind.socket", "rpcbind"]),
    ("nfs-ganesha", &["nfs-ganesha"]),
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

/// The manifests that rustfmt and clippy check.
const WORKSPACES: [&str; 2] = ["Cargo.toml", "benches/Cargo.toml"];

/// Names the directory of the released programs, which are too large for the repository.
const RELEASED: &str = "BRICKRAFT_RELEASED";
/// What the names of the tests that need them begin with.
const UPGRADE_TESTS: &str = "upgrade::";
/// What the names of the tests that need kube-apiserver on PATH end with.
const KUBERNETES_TEST: &str = "_kube_apiserver";

const USAGE: &str = "usage: cargo xtask test [FILTER...] | setup | suites [etcd-client|etcd3] | soak | deb";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|a| a == "--help" || a == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let result = match args.first().map(String::as_str) {
        Some("test") => test(&args[1..]),
        Some("setup") => setup(),
        Some("suites") => run_suites(&args[1..]),
        Some("soak") => soak(),
        Some("deb") => make_deb(),
        _ => Err(anyhow::anyhow!("{USAGE}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("xtask: {e:#}");
            ExitCode::from(1)
        }
    }
}

fn found(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let extra = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(extra).any(|dir| dir.join(program).is_file())
}

fn is_installed(package: &str) -> bool {
    let status = Command::new("dpkg-query").args(["--show", "--showformat=${db:Status-Status}", package]).output();
    status.is_ok_and(|status| status.stdout == b"installed")
}

fn setup() -> Result<()> {
    prepare_host()?;
    fetch()
}

/// Installs missing Debian packages and makes /dev/fuse; without root, says how.
fn prepare_host() -> Result<()> {
    let mut missing: Vec<&str> = PACKAGES.iter().filter(|(program, _)| !found(program)).map(|(_, package)| *package).collect();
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
    let root = std::fs::metadata("/proc/self").context("read /proc/self")?.uid() == 0;
    if !missing.is_empty() {
        let line = format!("apt-get update && apt-get install -y --no-install-recommends {}", missing.join(" "));
        ensure!(root, "these tests need Debian packages; run: sudo sh -c '{line}'");
        eprintln!("xtask: {line}");
        let status = Command::new("sh")
            .args(["-c", &format!("{NO_SERVICES}\n{line}")])
            .env("DEBIAN_FRONTEND", "noninteractive")
            .stdout(Stdio::null())
            .status()
            .context("run apt-get")?;
        for unit in SERVICES.iter().filter(|(package, _)| missing.contains(package)).flat_map(|(_, units)| *units) {
            // This fails where there is no systemd.
            let _ = Command::new("systemctl").args(["disable", unit]).output();
        }
        ensure!(status.success(), "apt-get failed ({status}); the line was: {line}");
    }
    ensure!(
        root,
        "the tests mount file systems and make network namespaces, so they need root; run: sudo -E env PATH=\"$PATH\" cargo xtask test"
    );
    if !Path::new("/dev/fuse").exists() {
        let made = Command::new("mknod").args(["/dev/fuse", "c", "10", "229"]).status().context("make /dev/fuse")?;
        ensure!(made.success(), "/dev/fuse is missing and cannot be made");
    }
    Ok(())
}

/// Puts the images, tools and suites that the tests use into the target directory.
fn fetch() -> Result<()> {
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
        let quickly = [("CARGO_PROFILE_RELEASE_OPT_LEVEL", *level), ("CARGO_PROFILE_RELEASE_LTO", "off")];
        let installed = cargo().args(args).envs(quickly).status().with_context(|| format!("install {name}"))?;
        ensure!(installed.success(), "`cargo install {name}` failed ({installed})");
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

/// Cargo. Where there was no incremental build yet, it is set up for the least CPU time instead of for quick rebuilds.
fn cargo() -> Command {
    static IS_FIRST: OnceLock<bool> = OnceLock::new();
    let built = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().starts_with("brickraft");
    let is_first = IS_FIRST.get_or_init(|| !std::fs::read_dir("target/debug/incremental").into_iter().flatten().flatten().any(built));
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    if *is_first {
        cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1");
    }
    cargo
}

/// Cargo at the lowest priority, for work beside the tests.
fn background_cargo() -> Command {
    let cargo = cargo();
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(cargo.get_program());
    command.envs(cargo.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

/// Runs a command to its end; its failure is ours.
fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("{command:?}"))?;
    ensure!(status.success(), "{command:?} failed ({status})");
    Ok(())
}

fn run_suites(names: &[String]) -> Result<()> {
    setup()?;
    let filter = match names.first().map(String::as_str) {
        None => "",
        Some("etcd-client") => "etcd_client",
        Some("etcd3") => "python",
        Some(other) => bail!("{other:?} is no suite; there are etcd-client and etcd3"),
    };
    run(cargo().args(["test", "--test", "suites", "--", "--nocapture", filter]))
}

/// Runs both testers, also if the first one fails.
fn soak() -> Result<()> {
    const SECONDS: &str = "BRICKRAFT_TESTER_SECONDS";
    const SEED: &str = "BRICKRAFT_TESTER_SEED";
    prepare_host()?;
    let seed = std::env::var(SEED).unwrap_or_else(|_| std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().to_string());
    let seconds = std::env::var(SECONDS).unwrap_or_else(|_| "1800".to_owned());
    let results = [["volume", "faulty_disks"], ["fuse", "model"]].map(|tester| {
        run(cargo()
            .args(["test", "--release", "--test"])
            .args(tester)
            .args(["--", "--nocapture", "--skip", UPGRADE_TESTS])
            .envs([(SECONDS, &seconds), (SEED, &seed)]))
    });
    results.into_iter().collect()
}

/// Builds the program, and a package of it.
fn make_deb() -> Result<()> {
    run(cargo().args(["build", "--profile", "dist", "--bin", "brickraft"]))?;
    let package = deb::build(Path::new("target/dist/brickraft"), Path::new("target/package"), Path::new("target/debian"), "-Zxz")?;
    println!("{}", package.display());
    Ok(())
}

/// Checks the formatting, and installs rustfmt and clippy if they are missing.
fn check_format() -> Result<()> {
    for component in ["rustfmt", "clippy"] {
        let tool = if component == "rustfmt" { "fmt" } else { component };
        let there = cargo().args([tool, "--version"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
        if !there.is_ok_and(|s| s.success()) {
            run(Command::new("rustup").args(["component", "add", component])).with_context(|| format!("cargo {tool} is missing"))?;
        }
    }
    for manifest in WORKSPACES {
        run(cargo().args(["fmt", "--manifest-path", manifest, "--all", "--check"])).context("`cargo fmt` fixes this")?;
    }
    Ok(())
}

/// Warnings are errors, in all targets.
fn clippy() -> Result<()> {
    for manifest in WORKSPACES {
        let args = ["clippy", "--manifest-path", manifest, "--quiet", "--workspace", "--all-targets", "--target-dir", "target"];
        run(background_cargo().args(args).args(["--", "-D", "warnings"]))?;
    }
    Ok(())
}

/// Runs all tests and the lints, or only the tests that `filters` name. Downloads overlap the build.
fn test(filters: &[String]) -> Result<()> {
    let released = released()?;
    if filters.is_empty() {
        timed("rustfmt", check_format)?;
    }
    timed("Debian packages", prepare_host)?;
    let (built, fetched) = thread::scope(|scope| {
        let fetching = scope.spawn(|| timed("tools, suites and images", fetch));
        (timed("the build of the whole-system tests", programs::build_system_tests), join(fetching))
    });
    let programs = built?;
    fetched?;
    if released.is_none() {
        eprintln!("xtask: the rolling-upgrade test is left out: set {RELEASED} to the directory of the released programs to run it");
    }
    let has_kubernetes = found("kube-apiserver");
    if !has_kubernetes {
        eprintln!(
            "xtask: the tests of the Kubernetes manifests and of a migration under Kubernetes are left out: put kube-apiserver on PATH"
        );
    }
    let configure = |program: &mut Command| {
        program.args(filters);
        if !has_kubernetes {
            program.args(["--skip", KUBERNETES_TEST]);
        }
        if std::env::var_os("RUST_TEST_THREADS").is_none() {
            // Most whole-system tests wait for something most of the time.
            let cores = thread::available_parallelism().map_or(1, usize::from);
            program.env("RUST_TEST_THREADS", (2 * cores).to_string());
        }
        match &released {
            Some(dir) => program.env(RELEASED, dir),
            None => program.args(["--skip", UPGRADE_TESTS]),
        };
    };
    run_all(&programs, &configure, filters.is_empty())
}

/// Runs every program, also after a failure. The other tests are built, and clippy and the simulator run, on the CPU time that
/// the running tests leave idle. Unless something failed, the output ends with a program's result line.
fn run_all(system_tests: &[Program], configure: &(dyn Fn(&mut Command) + Sync), lint: bool) -> Result<()> {
    let (concurrent, serial): (Vec<_>, Vec<_>) = system_tests.iter().partition(|program| program.is_concurrent());
    let results = thread::scope(|scope| {
        let (built, other_tests) = mpsc::channel();
        let background = scope.spawn(move || {
            // First, because builds and clippy often have work for only one core, and the simulator can use the rest.
            let simulator = timed("the build of the simulator", programs::build_simulator);
            let simulation = simulator.map(|simulator| scope.spawn(move || simulator.run_captured(configure)));
            let _ = built.send(timed("the build of the other tests", programs::build_other_tests));
            (lint.then(|| timed("clippy", clippy)), simulation.map(join))
        });
        let mut results: Vec<_> = serial.iter().map(|program| program.run(configure)).collect();
        let running: Vec<_> = concurrent.iter().map(|program| scope.spawn(|| program.run_captured(configure))).collect();
        for (output, result) in running.into_iter().map(join) {
            print!("{output}");
            results.push(result);
        }
        let other_tests = other_tests.recv().context("the build of the other tests").flatten();
        let other_tests = other_tests.map_err(|e| results.push(Err(e))).unwrap_or_default();
        results.extend(other_tests.iter().map(|program| program.run(configure)));
        let (linted, simulation) = join(background);
        results.extend(linted);
        results.push(simulation.inspect(|(output, _)| print!("{output}")).and_then(|(_, result)| result));
        results
    });
    let failures: Vec<String> = results.iter().filter_map(|result| result.as_ref().err()).map(|e| format!("{e:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\nxtask: "));
    Ok(())
}

/// A thread's result; its panic is ours.
fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The directory of the released programs, if the variable names one.
fn released() -> Result<Option<PathBuf>> {
    let Some(dir) = std::env::var_os(RELEASED).filter(|dir| !dir.is_empty()).map(PathBuf::from) else { return Ok(None) };
    ensure!(dir.is_dir(), "{RELEASED}={}: not a directory; unset it to leave the rolling-upgrade test out", dir.display());
    Ok(Some(dir.canonicalize()?))
}

/// Tells how long a part took.
fn timed<T>(part: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    eprintln!("xtask: {part}: {} s", began.elapsed().as_secs());
    result
}
