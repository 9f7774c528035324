//! `brickraft dev`: a whole cluster on one machine, with nothing set up before.

mod holders;
mod ports;
mod whereabouts;

use crate::node::{Ended, Node, Removed};
use anyhow::{Context, Result, bail, ensure};
use brickraft_cli::signals::Stop;
use brickraft_cli::{DevArgs as Args, ensure_directory, eprintln, println};
use brickraft_engine::member::identity::InitialMember;
use brickraft_fs::fuse::{Mount, MountOptions, detach, is_disconnected};
use brickraft_fs::volume::{ClientOptions, Volume};
use brickraft_management::client;
use brickraft_management::node::ServerConfig;
use brickraft_management::node::data_dir::check_space;
use brickraft_management::node::join::is_member;
use brickraft_management::node::url::Url;
use brickraft_management::protocol::{Ask, BRICK_PORT, VolumeInfo, VolumeStatusReport, ask, ask_as};
use brickraft_management::records::VolumeStatus;
use brickraft_management::speaker::Speaker;
use holders::Held;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The flags of `brickraft dev`.
#[deprecated(note = "moved to `brickraft_cli::DevArgs`")]
pub type DevArgs = Args;

const MEMBERS: [&str; 3] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
const VOLUME: &str = "dev";
/// How long the cluster may take to come up.
const UP: Duration = Duration::from_secs(60);

/// Runs until Ctrl-C.
///
/// # Errors
/// What keeps the cluster from starting, or ended it.
pub fn run(args: &Args, json_output: bool) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!(
            "`dev` needs root to set file owners and trusted.* attributes on bricks, and to mount for all users. Run: sudo {} dev",
            program()
        );
    }
    let stop = Stop::install()?;
    let dir = args.dir.clone().map_or_else(default_dir, Ok)?;
    ensure_directory("--dir", &dir)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("create {} (--dir)", dir.display()))?;
    let dir = dir.canonicalize()?;
    let _lock = lock(&dir)?;
    eprintln!("data in {}", dir.display());
    let mount_dir = (!args.no_mount).then(|| args.mount.clone().unwrap_or_else(|| dir.join("mnt")));
    let mount_dir = mount_dir.map(|m| prepare_mount_point(&m)).transpose()?;
    ports::check(args)?;
    let members: Vec<ServerConfig> = (0..MEMBERS.len()).map(|i| member(args, &dir, i)).collect();
    check_space(&dir, "--dir", members.iter().filter(|m| !is_member(&m.data_dir)).count() as u64)?;
    whereabouts::correct(&members, &dir, &stop)?;
    let mut running = start_members(&members)?;
    let result = serve(args, &dir, mount_dir.as_deref(), &stop, &mut running, json_output);
    for member in &mut running {
        member.node.stop_bricks();
    }
    running.into_iter().for_each(|member| member.node.stop());
    result
}

/// A member that runs.
struct Running {
    /// Its index in [`MEMBERS`].
    index: usize,
    config: ServerConfig,
    node: Node,
}

/// Starts the members, except those that were removed from the cluster.
fn start_members(members: &[ServerConfig]) -> Result<Vec<Running>> {
    let mut running = Vec::new();
    // A damaged member waits for the others.
    let started: Vec<_> = std::thread::scope(|scope| {
        let threads = Vec::from_iter(members.iter().map(|config| scope.spawn(|| Node::start(config))));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    for (index, (config, node)) in members.iter().zip(started).enumerate() {
        match node {
            Ok(node) => running.push(Running { index, config: config.clone(), node }),
            Err(e) if e.is::<Removed>() => eprintln!("{} was removed from the cluster and is not started", MEMBERS[index]),
            Err(e) => return Err(e.context(format!("start {} in {}", config.name, config.data_dir.display()))),
        }
    }
    ensure!(!running.is_empty(), "all members were removed from the cluster; start a new one with another --dir");
    Ok(running)
}

/// This program as a shell finds it from any directory.
fn program() -> String {
    let typed = std::env::args_os().next().unwrap_or_default();
    match std::env::current_exe() {
        Ok(path) if typed.as_encoded_bytes().contains(&b'/') => quoted(&path),
        _ => "brickraft".into(),
    }
}

/// A path as a shell takes it for one word.
fn quoted(path: &Path) -> String {
    let path = path.display().to_string();
    let plain = |c: char| c.is_alphanumeric() || "/._-+:@%,=".contains(c);
    if path.chars().all(plain) { path } else { format!("'{}'", path.replace('\'', r"'\''")) }
}

/// One cluster in a directory at a time.
fn lock(dir: &Path) -> Result<std::fs::File> {
    let file = std::fs::File::open(dir).with_context(|| format!("open {}", dir.display()))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => bail!(
            "`dev` is running already with its data in {}; stop it with Ctrl-C in its terminal. A second instance needs its own \
             --dir, --client-port, --peer-port and --brick-port",
            dir.display()
        ),
        Err(e) => Err(e).with_context(|| format!("lock {}", dir.display())),
    }
}

fn default_dir() -> Result<PathBuf> {
    let home = || std::env::var_os("HOME").map(|h| Path::new(&h).join(".local/state"));
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(home);
    Ok(state.context("neither XDG_STATE_HOME nor HOME is set; specify a directory with --dir")?.join("brickraft-dev"))
}

/// Makes the directory, and gives its full name; what a killed run left mounted there is taken away.
fn prepare_mount_point(dir: &Path) -> Result<PathBuf> {
    brickraft_cli::ensure_responsive(dir)?;
    if is_disconnected(dir) {
        detach(dir).with_context(|| format!("unmount the dead mount on {}", dir.display()))?;
    }
    ensure_directory("--mount", dir)?;
    std::fs::create_dir_all(dir).with_context(|| format!("create the mount point {}", dir.display()))?;
    let dir = dir.canonicalize()?;
    ensure!(
        holders::mounted(&dir).is_none(),
        "something is already mounted on {}; run `umount {}`, or choose another directory with --mount",
        dir.display(),
        quoted(&dir)
    );
    let mut entries = std::fs::read_dir(&dir).with_context(|| format!("read {}", dir.display()))?;
    ensure!(entries.next().is_none(), "the mount point {} is not empty; choose another with --mount", dir.display());
    Ok(dir)
}

fn member(args: &Args, dir: &Path, i: usize) -> ServerConfig {
    let name = |i: usize| format!("member-{}", i + 1);
    let peer_url = |i: usize| format!("http://{}:{}", MEMBERS[i], args.peer_port);
    let host = MEMBERS[i];
    ServerConfig {
        name: name(i),
        data_dir: dir.join(name(i)),
        listen_client: vec![Url::http(format!("{host}:{}", args.client_port))],
        listen_peer: vec![Url::http(format!("{host}:{}", args.peer_port))],
        initial_cluster: (0..MEMBERS.len()).map(|i| InitialMember { name: name(i), peer_urls: vec![peer_url(i)] }).collect(),
        token: "brickraft-dev".into(),
        listen_brick: Some(format!("{host}:{}", args.brick_port)),
        host: Some(host.into()),
        ..ServerConfig::default()
    }
}

/// Repeats a question until the cluster has its leader and its records.
fn until<T>(what: &str, stop: &Stop, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(t) => return Ok(t),
            Err(e) if started.elapsed() > UP => return Err(e.context(format!("{what} took more than {} s", UP.as_secs()))),
            Err(_) if stop.wanted() => bail!("stopped before it was ready"),
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Makes room for the bricks of a new volume. What the directories have is the files of one that was deleted.
fn put_aside(dir: &Path, name: &str) -> Result<PathBuf> {
    let brick = dir.join(name);
    if std::fs::read_dir(&brick).is_ok_and(|mut entries| entries.next().is_some()) {
        let free =
            (1..).map(|n| dir.join(format!("{name}.deleted-{n}"))).find(|p| p.symlink_metadata().is_err()).context("no free name")?;
        std::fs::rename(&brick, &free).with_context(|| format!("rename {} to {}", brick.display(), free.display()))?;
        eprintln!("the files of the deleted volume are in {}", free.display());
    }
    Ok(brick)
}

/// Creates and starts the volume if necessary. `hosts` are the members that run.
fn volume(dir: &Path, hosts: &[&str], server: &str, stop: &Stop) -> Result<()> {
    let timeout = Duration::from_secs(10);
    until("the first election", stop, || {
        let nodes: Vec<Value> = ask(server, &Ask::PoolList, timeout)?;
        ensure!(nodes.len() >= hosts.len(), "only {} of {} members have registered", nodes.len(), hosts.len());
        Ok(())
    })?;
    let volumes: Vec<VolumeInfo> = until("reading the volumes", stop, || Ok(ask(server, &Ask::VolumeInfo { name: None }, timeout)?))?;
    let status = volumes.iter().find(|v| v.volume.name == VOLUME).map(|v| v.volume.status);
    if status.is_none() {
        let brick = |i: usize| Ok(format!("{}:{}", hosts[i], put_aside(dir, &format!("brick-{}", i + 1))?.display()));
        let replica = hosts.len().min(2);
        let bricks = (0..replica).map(brick).collect::<Result<_>>()?;
        ask_as::<Value>(&Speaker::User, server, &Ask::VolumeCreate { name: VOLUME.into(), replica, bricks, force: true }, timeout)
            .context("create the volume")?;
    }
    if status != Some(VolumeStatus::Started) {
        ask_as::<Value>(&Speaker::User, server, &Ask::VolumeStart { name: VOLUME.into(), force: true }, timeout)
            .context("start the volume")?;
    }
    until("starting the bricks", stop, || {
        let status: Vec<VolumeStatusReport> = ask(server, &Ask::VolumeStatus { name: Some(VOLUME.into()) }, timeout)?;
        let bricks = &status.first().context("the volume is not started")?.bricks;
        // The brick of a removed member does not come back.
        let mut expected = bricks.iter().filter(|b| hosts.iter().any(|host| b.name.starts_with(&format!("{host}:"))));
        match expected.find(|b| !b.online || !matches!(b.state.as_str(), "primary" | "in sync")) {
            None => Ok(()),
            Some(b) => bail!("brick {} is {}{}", b.name, b.state, b.error.as_ref().map(|e| format!(": {e}")).unwrap_or_default()),
        }
    })
}

fn serve(args: &Args, dir: &Path, mount_dir: Option<&Path>, stop: &Stop, running: &mut Vec<Running>, json_output: bool) -> Result<()> {
    let hosts: Vec<&str> = running.iter().map(|member| MEMBERS[member.index]).collect();
    let servers: Vec<String> = hosts.iter().map(|m| format!("{m}:{}", args.brick_port)).collect();
    let server = servers[0].as_str();
    volume(dir, &hosts, server, stop)?;
    let mount = match mount_dir {
        Some(m) => {
            let client = Arc::new(client::open(&servers, VOLUME, ClientOptions::default(), None)?);
            let source = if args.brick_port == BRICK_PORT { hosts[0] } else { server };
            let options = MountOptions { source: format!("{source}:{VOLUME}"), ..MountOptions::default() };
            let mount = Mount::new(client.clone(), m, &options);
            Some((mount.with_context(|| format!("mount on {} (--no-mount skips this)", m.display()))?, client))
        }
        None => None,
    };
    let _stats = mount.as_ref().map(|(mount, client)| brickraft_cli::StatsSocket::listen(Arc::clone(client), mount.connection().clone()));
    let endpoints: Vec<String> = hosts.iter().map(|m| format!("http://{m}:{}", args.client_port)).collect();
    if json_output {
        println!("{}", json!({ "ready": true, "mount": mount_dir, "endpoints": endpoints, "server": server, "dir": dir }));
    } else {
        greet(args, server, mount_dir, &endpoints);
    }
    let ended = loop {
        if stop.wanted() {
            break Ok(());
        }
        let ended = running.iter().enumerate().find_map(|(at, member)| Some((at, member.node.wait(Duration::from_millis(30))?)));
        match ended {
            None => {}
            Some((_, Ended::Failed(why))) => break Err(anyhow::anyhow!(why)),
            Some((at, Ended::Stopped)) if running.len() > 1 => {
                let removed = running.remove(at);
                eprintln!("{} was removed from the cluster and has stopped", MEMBERS[removed.index]);
                removed.node.stop();
            }
            Some((at, Ended::Restart)) => {
                let Running { index, config, node } = running.remove(at);
                node.stop();
                match Node::start(&config) {
                    Ok(node) => running.insert(at, Running { index, config, node }),
                    Err(e) => break Err(e.context(format!("restart {}; run this command again", MEMBERS[index]))),
                }
            }
            Some((_, Ended::Stopped)) => break Ok(()),
        }
    };
    if let (Some((mount, client)), Some(m)) = (mount, mount_dir) {
        unmount(mount, m);
        // A busy mount was only detached, and may have deferred changes. After a failure, no server may be left to take them.
        if ended.is_ok() {
            client.close();
        }
    }
    ended
}

/// How long a mount that nobody seems to hold may take to write what it has.
const UNMOUNTED: Duration = Duration::from_secs(30);
/// After so long it is looked for who holds it.
const HELD: Duration = Duration::from_secs(2);

/// Unmounts. Who holds the mount is named, and keeps nobody from ending.
fn unmount(mount: Mount, dir: &Path) {
    eprintln!("unmounting {}", dir.display());
    let held = Held::new(dir);
    let (done, ended) = mpsc::channel();
    std::thread::spawn(move || done.send(mount.unmount()));
    let started = Instant::now();
    while started.elapsed() < UNMOUNTED {
        let result = match ended.recv_timeout(HELD) {
            Ok(Ok(())) | Err(RecvTimeoutError::Disconnected) => return,
            Ok(Err(e)) => Some(e),
            Err(RecvTimeoutError::Timeout) => None,
        };
        let holders = held.holders();
        if result.is_some() || !holders.is_empty() {
            let who = if holders.is_empty() { "another process".into() } else { holders.join(", ") };
            eprintln!("{} is in use by {who}; detaching it anyway", dir.display());
            break;
        }
    }
    // In this mount namespace; in others it ends with this process.
    let _ = detach(dir);
}

/// What a new user sees first. Each suggestion works as it stands, wherever it is typed.
fn greet(args: &Args, server: &str, mount_dir: Option<&Path>, endpoints: &[String]) {
    let me = program();
    let has_first = server.starts_with(MEMBERS[0]);
    let server_flag = if has_first && args.brick_port == BRICK_PORT { String::new() } else { format!(" --server {server}") };
    let endpoints_flag =
        if has_first && args.client_port == 2379 { String::new() } else { format!(" --endpoints {}", endpoints.join(",")) };
    // Who came by sudo types the next line as himself.
    let sudo = std::env::var_os("SUDO_UID").is_some();
    println!("etcd endpoints: {}", endpoints.join(","));
    if let Some(m) = mount_dir {
        println!("volume {VOLUME} is mounted on {}", m.display());
    }
    println!("three things to try:");
    match mount_dir {
        Some(m) if sudo => println!("  echo hello | sudo tee {}", quoted(&m.join("greeting"))),
        Some(m) => println!("  echo hello > {}", quoted(&m.join("greeting"))),
        None => println!("  {}{me} mount {server}:{VOLUME} /mnt", if sudo { "sudo " } else { "" }),
    }
    println!("  {me}{server_flag} volume status {VOLUME}");
    println!("  {me} member list{endpoints_flag}");
    println!("ready; Ctrl-C stops everything and keeps the data");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_words_for_a_shell() {
        for path in ["/a/b-c_1.d", "/my files/x", "/it's", "/$HOME;x", "/é"] {
            let shell = std::process::Command::new("sh").arg("-c").arg(format!("printf %s {}", quoted(Path::new(path)))).output();
            assert_eq!(String::from_utf8_lossy(&shell.expect("run sh").stdout), path);
        }
    }

    #[test]
    fn the_files_of_a_deleted_volume_stay() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for n in 1..=2 {
            std::fs::create_dir(dir.path().join("brick-1")).expect("make a brick");
            assert_eq!(put_aside(dir.path(), "brick-1").expect("an empty one"), dir.path().join("brick-1"));
            std::fs::write(dir.path().join("brick-1/file"), n.to_string()).expect("write");
            put_aside(dir.path(), "brick-1").expect("one with a file");
            let kept = std::fs::read_to_string(dir.path().join(format!("brick-1.deleted-{n}/file")));
            assert_eq!(kept.expect("kept"), n.to_string());
        }
    }
}
