//! `brickraft mount`, and `mount.brickraft` as mount(8) calls it.

mod descriptors;
mod handover;
pub(super) mod lingering;
mod process;
pub(super) mod remount;
mod single_writer;
pub(super) mod source;
mod supervisor;
mod umount;

use super::called::{self, Called};
use super::flags::{self, Generic};
use super::print::Printer;
use super::union::cut;
use crate::signals::Stop;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_fs::fuse::{Mount, MountFlags, MountOptions, Mounted, Transport, detach, is_disconnected, mounts, set_flags};
use brickraft_fs::volume::{ClientOptions, VolumeClient};
use brickraft_management::client;
use brickraft_management::speaker::Credential;
use clap::Args;
use rustix::io::Errno;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// HOST[,HOST...]:VOLUME; IPv6 addresses in brackets
    source: String,
    /// The directory to mount on
    dir: PathBuf,
    /// Mount options, separated by commas
    ///
    /// ro, nosuid, nodev, noexec, noatime, sync, remount and others: as in mount(8).
    ///
    /// bg: if the volume is not available, keep retrying in the background.
    ///
    /// credential=FILE: authenticate with a file from `brickraft credential create`.
    ///
    /// backup-volfile-servers=HOST:HOST: more servers to ask for the volume.
    ///
    /// op-timeout=SECONDS: how long an operation waits for a server before it fails (60).
    ///
    /// attribute-timeout=SECONDS, entry-timeout=SECONDS: how long the kernel may cache attributes and names (1).
    ///
    /// enable-ino32: inode numbers that fit in 32 bits, for old programs.
    ///
    /// reader-thread-count=N: threads that serve the kernel (8).
    ///
    /// io_uring, noio_uring: require or forbid FUSE over io_uring (used where available).
    ///
    /// supervise: start a new process if the one that serves the mount dies; open files and locks survive. Implies noio_uring.
    ///
    /// single-writer=HOSTNAME: of the mounts of this directory with this option, only one at a time may exist. multi-writer cancels it.
    ///
    /// idmap, noidmap: whether idmapped bind mounts can be made of this mount (Linux 6.12).
    ///
    /// sync-umount: umount(2) itself waits until everything is written. This prevents suspending the machine and freezing the container.
    ///
    /// log-level=LEVEL, log-file=FILE: logging (/var/log/brickraft/DIR.log).
    #[arg(short = 'o')]
    options: Vec<String>,
    /// Stay in the foreground until unmounted
    #[arg(long, short = 'f')]
    foreground: bool,
    /// Tell on this standard output when the mount is live (used by the background process)
    #[arg(long, hide = true)]
    tell_ready: bool,
    /// Take descriptors from standard input (used by the supervisor and by `brickraft remount`)
    #[arg(long, hide = true)]
    inherit: bool,
    /// Only check that a mount with this version of the journal can be resumed
    #[arg(long, hide = true)]
    can_resume: Option<u32>,
    /// Unmount instead (used by umount(8)'s helper)
    #[arg(long, hide = true)]
    umount: bool,
    /// A flag for umount(8)
    #[arg(long, hide = true, requires = "umount")]
    umount_flag: Vec<OsString>,
    #[command(flatten)]
    called: Called,
}

impl MountArgs {
    /// The servers, and `VOLUME[/DIRECTORY]`.
    fn read_source(&self, parsed: &Parsed) -> Result<(Vec<String>, String)> {
        source::read(&(self.source.clone() + &parsed.subdir))
    }

    /// The arguments of another process that serves this mount.
    fn words(&self, dir: &Path, tell_ready: bool) -> Vec<OsString> {
        let mode = if tell_ready { "--tell-ready" } else { "--foreground" };
        let mut words = vec!["mount".into(), mode.into(), self.source.as_str().into(), dir.into()];
        words.extend(self.called.sloppy.then(|| "--sloppy".into()));
        words.extend(self.options.iter().flat_map(|options| ["-o".into(), options.into()]));
        words
    }
}

/// What the line that the background process prints begins with.
const READY: &str = "mounted";
/// What that line begins with when the process keeps retrying; the reason follows.
const RETRYING: &str = "retrying: ";
/// The pause between two attempts with `bg`.
const RETRY: Duration = Duration::from_secs(2);
/// How long `bg` retries: 10,000 minutes, as NFS does.
const RETRY_MAX: Duration = Duration::from_secs(600_000);
/// Where processes that serve mounts write what they have to say, each in a file named after its mount point.
const LOGS: &str = "/var/log/brickraft";
/// The options that only a volume has, or a union too.
const WORDS: &[&str] = &[
    "bg",
    "fg",
    "enable-ino32",
    "sync-umount",
    "supervise",
    "single-writer",
    "multi-writer",
    "idmap",
    "noidmap",
    "credential",
    "subdir-mount",
    "quick-umount",
    "log-level",
    "log-file",
    "backup-volfile-servers",
    "backupvolfile-server",
    "attribute-timeout",
    "entry-timeout",
    "op-timeout",
    "reader-thread-count",
    "io_uring",
    "noio_uring",
];

/// The options that mean something here.
#[derive(Debug, Default)]
struct Parsed {
    generic: Generic,
    mount: MountOptions,
    client: ClientOptions,
    backup: Vec<String>,
    /// With a leading slash, or empty.
    subdir: String,
    log_level: Option<String>,
    log_file: Option<String>,
    credential: Option<PathBuf>,
    /// Keep retrying while the volume is not available.
    retry: bool,
    supervise: bool,
    /// This host's name as a single writer.
    single_writer: Option<String>,
    idmap: bool,
}

pub(super) fn seconds(name: &str, value: &str) -> Result<Duration> {
    let s = crate::config::numbers::seconds(value)
        .ok_or_else(|| anyhow!("option {name}={value}: not a number of seconds, or a duration such as 2min"))?;
    ensure!((0.0..=86_400.0).contains(&s), "option {name}={value}: must be from 0 to 86400 seconds");
    Ok(Duration::from_secs_f64(s))
}

/// GlusterFS's levels as ours.
pub(super) fn log_level(value: &str) -> Result<&'static str> {
    Ok(match value.to_ascii_uppercase().as_str() {
        "TRACE" => "trace",
        "DEBUG" => "debug",
        "INFO" => "info",
        "WARNING" => "warn",
        "ERROR" | "CRITICAL" => "error",
        "NONE" => "off",
        _ => bail!("option log-level={value}: must be TRACE, DEBUG, INFO, WARNING, ERROR, CRITICAL or NONE"),
    })
}

fn parse(options: &[String], sloppy: bool) -> Result<Parsed> {
    let mut p = Parsed::default();
    let words = options.iter().map(|o| cut(o, ',')).collect::<Result<Vec<_>>>()?.concat();
    for option in words.into_iter().filter(|o| !o.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        if p.generic.take(option) {
            continue;
        }
        match name {
            "log-level" => p.log_level = Some(log_level(value)?.to_owned()),
            "bg" | "fg" => p.retry = name == "bg",
            "sync-umount" | "quick-umount" => p.mount.farewell = name == "sync-umount",
            "credential" => p.credential = Some(std::path::absolute(value).with_context(|| format!("option {option}"))?),
            "subdir-mount" if value.is_empty() => bail!("option subdir-mount: name a directory, as in subdir-mount=/data"),
            "subdir-mount" => p.subdir = format!("/{value}"),
            "log-file" => p.log_file = Some(value.to_owned()),
            "backup-volfile-servers" | "backupvolfile-server" => p.backup.extend(source::backup_servers(value)),
            "attribute-timeout" => p.mount.attribute_timeout = seconds(name, value)?,
            "entry-timeout" => p.mount.entry_timeout = seconds(name, value)?,
            "op-timeout" => p.client.op_timeout = seconds(name, value)?.max(Duration::from_secs(1)),
            "reader-thread-count" => {
                p.mount.threads = value
                    .parse()
                    .ok()
                    .filter(|n| (1..=64).contains(n))
                    .with_context(|| format!("option {option}: must be from 1 to 64"))?;
            }
            "enable-ino32" => {
                p.mount.ino32 = match value {
                    "" | "1" | "on" | "yes" | "true" => true,
                    "0" | "off" | "no" | "false" => false,
                    _ => bail!("option {option}: must be on or off"),
                };
            }
            "supervise" if option == name => p.supervise = true,
            "supervise" => bail!("option {option}: supervise takes no value"),
            "single-writer" if value.is_empty() => bail!("option single-writer: name this host, as in single-writer=host1"),
            "single-writer" => p.single_writer = Some(value.to_owned()),
            "multi-writer" | "idmap" | "noidmap" if option != name => bail!("option {option}: {name} takes no value"),
            "multi-writer" => p.single_writer = None,
            "idmap" | "noidmap" => p.idmap = name == "idmap",
            "io_uring" => p.mount.transport = Transport::Ring,
            "noio_uring" => p.mount.transport = Transport::Device,
            "negative-timeout" | "direct-io-mode" => bail!("option {name} is not supported yet"),
            _ if sloppy => {}
            _ => bail!("{}", flags::unknown(option, WORDS)),
        }
    }
    ensure!(!p.supervise || p.mount.transport != Transport::Ring, "options supervise and io_uring exclude each other: leave one out");
    p.mount.flags = p.generic.flags(MountFlags::default());
    p.client.write_behind = !(p.mount.flags.sync || p.mount.flags.dir_sync);
    p.mount.labels.clone_from(&p.generic.labels);
    Ok(p)
}

/// Whether an error of a mount point says that nobody serves it any more. The kernel may remember attributes of its root for a while, but never
/// how much room there is: that is what to ask for.
#[must_use]
pub fn is_dead(e: Option<i32>) -> bool {
    [Errno::NOTCONN, Errno::CONNABORTED].iter().any(|dead| e == Some(dead.raw_os_error()))
}

/// What to do then. A live mount of a stopped volume returns the same error.
pub(super) fn dead(dir: &Path) -> anyhow::Error {
    if !is_disconnected(dir) {
        return anyhow!("{} is on a mounted volume that is stopped, deleted or unreachable: see `brickraft status`", dir.display());
    }
    anyhow!("the process of the mount on {0} is gone: unmount it first (umount {0})", dir.display())
}

/// The directory to mount on, or that something is mounted on, by its real name.
pub(super) fn mount_point(dir: &Path) -> Result<PathBuf> {
    crate::probe::ensure_responsive(dir)?;
    let look = |dir: PathBuf| {
        rustix::fs::statfs(&dir)?;
        dir.metadata().map(|found| (dir, found))
    };
    match dir.canonicalize().and_then(look) {
        Err(e) if is_dead(e.raw_os_error()) => Err(dead(dir)),
        found => {
            let (dir, found) = found.with_context(|| format!("mount point {}", dir.display()))?;
            ensure!(found.is_dir(), "mount point {} is not a directory", dir.display());
            Ok(dir)
        }
    }
}

/// What is mounted exactly on `dir`; of several the topmost.
pub(super) fn mounted_on(dir: &Path) -> Result<Option<Mounted>> {
    Ok(mounts()?.into_iter().rfind(|m| m.point == dir))
}

pub(crate) fn run(args: &MountArgs, print: Printer) -> Result<()> {
    if args.umount {
        return umount::run(&args.dir, &args.umount_flag);
    }
    args.called.carry_out(print, || mount(args, print))
}

fn mount(args: &MountArgs, print: Printer) -> Result<()> {
    let parsed = parse(&args.options, args.called.sloppy)?;
    if let Some(version) = args.can_resume {
        return process::can_resume(version, &parsed);
    }
    let inherited = if args.inherit { process::inherit(&parsed)? } else { descriptors::Descriptors::default() };
    // Before anything touches the mount point, which nobody serves at this moment.
    if inherited.get(descriptors::Role::Device).is_some() {
        return process::resume(args, &parsed, inherited);
    }
    let dir = mount_point(&args.dir)?;
    if parsed.generic.remount {
        return remount(&dir, &parsed.generic, args.called.fake);
    }
    let (mut servers, volume) = args.read_source(&parsed)?;
    if args.called.fake {
        return Ok(());
    }
    servers.extend(parsed.backup.iter().cloned());
    ensure!(mounted_on(&dir)?.is_none(), "{} is already mounted or mount point busy", dir.display());
    if args.foreground || args.tell_ready {
        if parsed.supervise && !args.inherit {
            return supervisor::run(args, &dir);
        }
        return process::start(args, &servers, &volume, &dir, &parsed, inherited);
    }
    let mut command = Command::new(args.called.program()?);
    command.args(args.words(&dir, true));
    match in_background(command, &dir, parsed.log_level.as_deref(), parsed.log_file.as_deref())? {
        Started::Mounted if print.json => print.show(&serde_json::json!({ "mounted": dir }), |_| String::new()),
        Started::Mounted => {}
        Started::Retrying(why) if print.json => print.show(&serde_json::json!({ "retrying": dir, "reason": why }), |_| String::new()),
        Started::Retrying(why) => eprintln!("{} is not mounted yet, retrying in the background: {why}", dir.display()),
    }
    Ok(())
}

/// Gives a mounted volume other flags. The rest of what mount(8) hands over, from fstab, stays as it was at the mount.
fn remount(dir: &Path, generic: &Generic, fake: bool) -> Result<()> {
    // The type of an earlier release's mounts was `fuse`.
    let volume = mounted_on(dir)?.filter(|m| m.kind == Mount::TYPE || m.kind == "fuse");
    let mut flags = volume.with_context(|| format!("no volume is mounted on {}", dir.display()))?.flags;
    flags = generic.flags(flags);
    if fake { Ok(()) } else { set_flags(dir, flags).with_context(|| format!("remount {}", dir.display())) }
}

/// Opens the volume. With `bg` it retries, and clears `tell_ready` once it has told the waiting command so. `None`: a signal ended that.
fn connect(servers: &[String], volume: &str, parsed: &Parsed, stop: &Stop, tell_ready: &mut bool) -> Result<Option<VolumeClient>> {
    let (until, mut logged) = (Instant::now() + RETRY_MAX, String::new());
    while !stop.wanted() {
        let why = match client::open(servers, volume, parsed.client, Credential::find(parsed.credential.as_deref())?) {
            Ok(client) => return Ok(Some(client)),
            // Refusals are retried too: a server that has just started may not know the volume yet.
            Err(e) if parsed.retry && Instant::now() < until => e.to_string().replace('\n', " "),
            Err(e) => return Err(e.into()),
        };
        if why != logged {
            tracing::warn!("{RETRYING}{why}");
        }
        if std::mem::take(tell_ready) {
            writeln!(std::io::stdout(), "{RETRYING}{why}")?;
        }
        logged = why;
        std::thread::sleep(RETRY);
    }
    Ok(None)
}

/// The mount on `dir` works: says so to who waits in [`in_background`], and ends its session once a signal asks for it. `network`: it
/// depends on servers.
pub(super) fn is_live(stop: Stop, dir: &Path, network: bool, tell_ready: bool) -> Result<()> {
    umount::register(dir, network);
    let (mounted, dir) = (mounted_on(dir)?, dir.to_owned());
    if tell_ready {
        let mut out = std::io::stdout();
        // Who started this process gave up, and nobody knows of the mount.
        writeln!(out, "{READY}").and_then(|()| out.flush()).inspect_err(|_| drop(detach(&dir)))?;
    }
    if let Some(mounted) = mounted {
        process::detach_on_signal(stop, dir, mounted.device);
    }
    Ok(())
}

/// Where the process that serves what is mounted on `dir` writes to: GlusterFS's way to name it.
fn log_of(dir: &Path) -> PathBuf {
    let name = dir.to_string_lossy().trim_matches('/').replace('/', "-");
    Path::new(LOGS).join(format!("{name}.log"))
}

/// Removes this process's log if it has said nothing, and nobody asked for the file.
pub(super) fn tidy_log() {
    if let Ok(path) = std::fs::read_link("/proc/self/fd/2")
        && path.starts_with(LOGS)
        && path.metadata().is_ok_and(|m| m.len() == 0)
    {
        let _ = std::fs::remove_file(path);
    }
}

/// What became of a process that [`in_background`] started.
pub(super) enum Started {
    Mounted,
    /// It keeps trying, after this failure.
    Retrying(String),
}

/// Starts a process that serves a mount on `dir`, and waits until it is [`READY`] or [`RETRYING`]; else its last line is the error.
pub(super) fn in_background(mut command: Command, dir: &Path, log_level: Option<&str>, log_file: Option<&str>) -> Result<Started> {
    if let Some(level) = log_level {
        command.env("BRICKRAFT_LOG", level);
    }
    let open = |path: &Path| std::fs::OpenOptions::new().create(true).append(true).read(true).open(path);
    let mut log = match log_file {
        Some(path) => Some(open(Path::new(path)).with_context(|| format!("open log file {path}"))?),
        // An ordinary user may have no place for it.
        None => std::fs::DirBuilder::new().recursive(true).mode(0o755).create(LOGS).and_then(|()| open(&log_of(dir))).ok(),
    };
    let before = log.as_mut().map_or(Ok(0), |log| log.seek(SeekFrom::End(0)))?;
    let stderr = log.as_ref().map_or_else(|| Ok(Stdio::piped()), |log| log.try_clone().map(Stdio::from))?;
    // Of its own process group: Ctrl-C in the shell that mounted must not unmount.
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr).process_group(0).spawn().context("start the mount's process")?;
    let mut line = String::new();
    BufReader::new(child.stdout.take().context("its standard output")?).read_line(&mut line).context("wait for the mount")?;
    if line.trim_end() == READY {
        return Ok(Started::Mounted);
    }
    if let Some(why) = line.trim_end().strip_prefix(RETRYING) {
        return Ok(Started::Retrying(why.to_owned()));
    }
    let _ = child.wait();
    let mut said = Vec::new();
    if let Some(mut log) = log {
        log.seek(SeekFrom::Start(before)).and_then(|_| log.read_to_end(&mut said)).context("read the log")?;
        if before == 0 && log_file.is_none() {
            let _ = std::fs::remove_file(log_of(dir));
        }
    } else if let Some(mut stderr) = child.stderr.take() {
        stderr.read_to_end(&mut said).context("read the mount's error output")?;
    }
    let said = String::from_utf8_lossy(&said);
    bail!("{}", said.lines().rfind(|l| !l.is_empty()).unwrap_or("the mount's process exited without a message"))
}

/// `mount.brickraft SOURCE DIR [-o OPTIONS]` as mount(8) calls it, or `umount.TYPE DIR` as umount(8) does.
pub fn helper(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().peekable();
    if args.peek().and_then(|program| Path::new(program).file_stem()).is_some_and(|name| name == "umount.fuse") {
        return umount::words(args);
    }
    let (names, rest) = called::words(args);
    ["brickraft", "mount"].map(OsString::from).into_iter().chain(names).chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_helper_takes_mounts_own_flags() {
        let words = |t: &str| t.split(' ').map(OsString::from).collect::<Vec<_>>();
        assert_eq!(helper(words("mount.brickraft h:v /m -n -o ro,_netdev")), words("brickraft mount h:v /m --helper -o ro,_netdev"));
    }

    #[test]
    fn odd_options_are_refused() {
        let good =
            parse(&["ro,_netdev".into(), "attribute-timeout=0.5,nosymfollow,context=\"u:r:t:s0:c1,c2\"".into()], false).expect("good");
        assert!(good.mount.flags.read_only && good.mount.flags.no_sym_follow && good.mount.labels.len() == 1);
        for bad in
            ["nonsense", "attribute-timeout=x", "attribute-timeout=-1", "reader-thread-count=0", "supervise=no", "supervise,io_uring"]
        {
            assert!(parse(&[bad.into()], false).is_err(), "{bad}");
        }
        parse(&["nonsense".into()], true).expect("passed over");
        assert_eq!(
            parse(&["entry-timout=3".into()], false).expect_err("wrong").to_string(),
            "unknown option entry-timout=3: did you mean entry-timeout?"
        );
    }
}
