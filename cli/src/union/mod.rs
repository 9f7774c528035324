//! `brickraft union`, and `mount.aufs` as mount(8) calls it.

mod complete;
mod control;
mod metrics;
mod options;
mod overlay;
mod pins;
mod words;
mod writers;

use super::called::{self, Called};
use super::mount::lingering::{self, Record, Resource};
use super::mount::{dead, in_background, is_dead, is_live, mount_point, mounted_on, tidy_log};
use super::print::Printer;
use anyhow::{Context, Result, bail, ensure};
use brickraft_engine::io::uring::bare;
use brickraft_fs::fop::{Errno, Fop, Gfid, Reply};
use brickraft_fs::fuse::{Caching, Mount, MountFlags, UnionMount, UnionMountOptions, identity, set_flags, set_point_flags};
use brickraft_fs::union::{BranchChange, BranchConfig, BranchSource, Perm, Udba, Union, UnionConfig};
use brickraft_fs::volume::Volume;
use brickraft_fs::volume::{VolumeClient, split_snapshot_source};
use brickraft_management::client;
use brickraft_management::speaker::Credential;
use clap::{Args, Subcommand};
use control::{Asked, Control};
use options::{BranchSpec, Change, Options, Place, branch_text};
use pins::Pins;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

pub(crate) use words::cut;

/// Threads that serve a union on local branches, for each processor: they wait for disks.
const THREADS_PER_CPU: usize = 4;
/// Threads that serve a union with a branch on a volume: they wait for servers.
const VOLUME_THREADS: usize = 16;

/// Descriptors that the serving process may have: the kernel's own most for one process.
const FILES_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct UnionArgs {
    #[command(subcommand)]
    command: Option<UnionCommand>,
    /// The mount point
    #[arg(required = true)]
    dir: Option<PathBuf>,
    /// AUFS's options. br=BRANCH:BRANCH... (also br:, dirs=), topmost first, each with =rw, =ro or =rr (and +wh); a branch is a directory or HOST:VOLUME[/DIR].
    /// create=tdp|rr|mfs|pmfs..., cpup=tdp|bup|bu, udba=notify|reval|none (the default, notify, falls back to reval where the kernel cannot report
    /// changes made directly in a branch), layout=aufs|overlay, always-whiteout, noplink, sum, dirren=off, lazy-cpup=SIZE (files of at least SIZE, such as 4G, are copied up block by block as they are written), volatile (nothing is synced until unmount), passthrough, io_uring, sync-umount; ro, noatime, nodev...;
    /// remount with append:, prepend:, add:N:, mod:, del: on a live union. Or overlayfs's: lowerdir=DIR:DIR...,upperdir=DIR,workdir=DIR
    #[arg(short = 'o')]
    options: Vec<String>,
    /// Stay in the foreground until unmounted
    #[arg(long, short = 'f')]
    foreground: bool,
    /// The source shown in /proc/mounts
    #[arg(long, hide = true, default_value = "none")]
    source: String,
    /// Report readiness on standard output (used by the background process)
    #[arg(long, hide = true)]
    tell_ready: bool,
    /// Options given without -o
    #[arg(hide = true)]
    beyond: Option<PathBuf>,
    #[command(flatten)]
    called: Called,
}

#[derive(Debug, Subcommand)]
enum UnionCommand {
    /// List the branches of the union mounted on DIR, topmost first
    List {
        /// The mount point
        dir: PathBuf,
    },
    /// Print Prometheus metrics for all unions on this host
    Metrics,
    /// Complete the copy-ups that `lazy-cpup` deferred, for all files under DIR or for one path
    Complete {
        /// The mount point, or a directory of the union
        dir: PathBuf,
        /// A file or directory, relative to DIR
        path: Option<PathBuf>,
    },
}

pub(crate) fn run(args: &UnionArgs, print: Printer) -> Result<()> {
    if let Some(UnionCommand::List { dir }) = &args.command {
        crate::probe::ensure_responsive(dir)?;
        return list(dir, print);
    }
    if let Some(UnionCommand::Complete { dir, path }) = &args.command {
        crate::probe::ensure_responsive(dir)?;
        return complete::complete(dir, path.as_deref(), print);
    }
    if let Some(UnionCommand::Metrics) = &args.command {
        return metrics::run(print);
    }
    args.called.carry_out(print, || mount(args, print))
}

fn mount(args: &UnionArgs, print: Printer) -> Result<()> {
    let dir = args.dir.as_deref().context("no mount point given")?;
    let are_options = dir.to_str().is_some_and(|d| ["br=", "br:", "dirs=", "lowerdir="].iter().any(|word| d.starts_with(word)));
    ensure!(
        !are_options && args.beyond.is_none(),
        "pass options with -o: brickraft union -o {} {}",
        if are_options { dir } else { Path::new("br=DIR:DIR") }.display(),
        args.beyond.as_deref().unwrap_or(Path::new("DIR")).display()
    );
    let options = Options::read(&args.options, args.called.sloppy)?;
    if !args.tell_ready {
        options.notes.iter().for_each(|note| eprintln!("warning: {note}"));
    }
    let dir = mount_point(dir)?;
    if options.generic.remount {
        return if args.called.fake { Ok(()) } else { remount(&dir, &options) };
    }
    ensure!(!options.branches.is_empty(), "no branches given: -o br=DIR:DIR");
    if args.called.fake {
        return Ok(());
    }
    ensure!(!is_union(&dir)?, "a union is already mounted on {}: change it with remount, or unmount it first", dir.display());
    for branch in &options.branches {
        if let Place::Local(path) = &branch.place {
            ensure!(path.is_dir(), "branch {}: not a directory", path.display());
        }
    }
    lingering::wait_for(&Resource::Branches)?;
    if args.foreground || args.tell_ready {
        return serve(&args.source, &dir, &options, args.tell_ready);
    }
    let mut command = std::process::Command::new(args.called.program()?);
    command.args(["union", "--tell-ready", "--source", &args.source]).arg(&dir);
    command.args(args.called.sloppy.then_some("--sloppy"));
    for o in &args.options {
        command.arg("-o").arg(o);
    }
    in_background(command, &dir, options.log_level.as_deref(), options.log_file.as_deref())?;
    if print.json {
        print.show(&serde_json::json!({ "mounted": dir }), |_| String::new());
    }
    Ok(())
}

/// True when what is mounted on `dir` (the last, where there are several) is a union of ours.
fn is_union(dir: &Path) -> Result<bool> {
    // Only FUSE is asked, and only a union knows what it is asked.
    Ok(mounted_on(dir)?.is_some_and(|m| m.kind.starts_with("fuse.")) && told_branches(dir)?.is_some())
}

/// The type for a union's mount: mount(8) looks for a helper of that name when it is changed. Where there is none it turns to mount.fuse(8), whose
/// shell calls the program that the type is named after.
fn kind() -> String {
    let any = |name: &str, dirs: &[&str]| dirs.iter().any(|dir| Path::new(dir).join(name).exists());
    if any("mount.fuse.aufs", &["/sbin", "/usr/sbin"]) {
        return UnionMount::TYPE.to_owned();
    }
    // mount(8) leaves the shell no other PATH than its own.
    if any("brickraft", &["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"]) {
        return Mount::TYPE.to_owned();
    }
    // mount(8) cuts a type at its last dot.
    let program = std::env::current_exe().ok().filter(|path| path.ends_with("brickraft"));
    let program = program.and_then(|path| path.to_str().filter(|p| !p.contains(['.', ' ', ','])).map(|path| format!("fuse.{path}")));
    program.unwrap_or_else(|| UnionMount::TYPE.to_owned())
}

/// Opens volumes, each once.
struct Volumes {
    options: Options,
    open: Mutex<HashMap<(String, String), Arc<VolumeClient>>>,
}

impl Volumes {
    fn client(&self, server: &str, volume: &str) -> Result<Arc<VolumeClient>> {
        let mut open = self.open.lock().expect("no panic holds it");
        let key = (server.to_owned(), volume.to_owned());
        if let Some(client) = open.get(&key) {
            return Ok(client.clone());
        }
        let mut servers = vec![server.to_owned()];
        servers.extend(self.options.backup.iter().cloned());
        let client = Arc::new(
            client::open(&servers, volume, self.options.client, Credential::find(None)?)
                .with_context(|| format!("branch {server}:{volume}"))?
                // The snapshots of one branch are not those of the union, and would show files that it has deleted.
                .without_snapshot_directories(),
        );
        lingering::wait_for(&Resource::Volume(client.volume().volume.id))?;
        open.insert(key, client.clone());
        Ok(client)
    }

    /// What the union writes to.
    fn resources(&self) -> Vec<Resource> {
        let open = self.open.lock().expect("no panic holds it");
        open.values().map(|client| Resource::Volume(client.volume().volume.id)).chain([Resource::Branches]).collect()
    }

    /// A branch as the union takes it; `first` decides what it may do where nothing is said.
    fn branch(&self, spec: &BranchSpec, first: bool) -> Result<BranchConfig> {
        let mut perm = spec.permission.unwrap_or(if first { Perm::RW } else { Perm::RO });
        let source = match &spec.place {
            Place::Local(path) => BranchSource::Dir(path.clone()),
            Place::Volume { server, volume, sub } => {
                let whole = format!("{volume}/{}", sub.to_string_lossy().trim_matches('/'));
                let (volume, sub) = if split_snapshot_source(&whole).is_some() { (&whole, &PathBuf::new()) } else { (volume, sub) };
                let client = self.client(server, volume)?;
                if client.is_snapshot() {
                    perm = spec.permission.unwrap_or(Perm::RO);
                }
                check_dir(&*client, sub).with_context(|| format!("branch {}", spec.place))?;
                BranchSource::Volume { label: spec.place.to_string(), volume: client, subdir: sub.clone() }
            }
        };
        Ok(BranchConfig { source, perm })
    }

    fn change(&self, change: &Change) -> Result<BranchChange> {
        Ok(match change {
            Change::Add(0, spec) => BranchChange::Prepend(self.branch(spec, true)?),
            Change::Add(at, spec) => BranchChange::Insert(*at, self.branch(spec, false)?),
            Change::Append(spec) => BranchChange::Append(self.branch(spec, false)?),
            Change::Modify(place, perm) => BranchChange::Modify { label: place.to_string(), perm: *perm },
            Change::Delete(place) => BranchChange::Delete { label: place.to_string() },
            Change::LazyCopyUp(bytes) => BranchChange::LazyCopyUp(*bytes),
        })
    }

    fn close(&self, record: Option<&Record>) {
        for client in self.open.lock().expect("no panic holds it").values() {
            client.close();
            record.iter().for_each(|record| record.report_errors(client));
        }
    }
}

/// Says how a directory of a volume is made, where it is missing.
fn check_dir(volume: &dyn Volume, sub: &Path) -> Result<()> {
    let mut parent = Gfid::ROOT;
    for name in sub {
        let name = name.as_bytes().to_vec().into();
        parent = match volume.call(&Fop::Lookup { parent, name }, &[]) {
            Ok((Reply::Attr(found), _)) => found.gfid,
            Err(Errno::ENOENT) => {
                bail!("the directory does not exist in the volume: mount the volume and create it (mkdir -p {})", sub.display())
            }
            Err(e) => return Err(e).context("look up the directory"),
            Ok(_) => bail!("unexpected response from the server"),
        };
    }
    Ok(())
}

fn serve(source: &str, dir: &Path, options: &Options, tell_ready: bool) -> Result<()> {
    let local = options.branches.iter().all(|b| matches!(b.place, Place::Local(_)));
    let stop = crate::signals::Stop::install()?;
    open_many();
    // When memory runs short while a request is served, the kernel must not wait for pages of this very mount.
    if let Err(e) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::info!(%e, "cannot mark this process as an I/O flusher");
    }
    let volumes = Arc::new(Volumes { options: options.clone(), open: Mutex::default() });
    let branches = options.branches.iter().enumerate().map(|(i, b)| volumes.branch(b, i == 0)).collect::<Result<Vec<_>>>()?;
    let mut config = UnionConfig { branches, ..options.union.clone() };
    let overlay = options.overlay.clone().unwrap_or_default();
    overlay.prepare(&mut config)?;
    let mount_options = mount_options(source, options, local);
    let union = Arc::new(Union::open_overlay(config, overlay.config)?);
    let sync_umount = options.sync_umount || !Record::is_possible();
    // Where umount(2) waits, the branches are closed when it returns.
    let pins = (!sync_umount).then(Arc::<Pins>::default);
    pins.iter().for_each(|pins| pins.update(&union, None));
    let mount = UnionMount::new(Arc::clone(&union), dir, &mount_options).with_context(|| format!("mount on {}", dir.display()))?;
    let (change, ask_for) = (mount.changer(), mount.asker());
    let (device, _) = identity(dir).with_context(|| format!("stat {}", dir.display()))?;
    let record = Record::new(device, &volumes.resources()).map(Arc::new);
    let (made, pinned, recorded) = (volumes.clone(), pins.clone(), record.clone());
    let control = Control::listen(dir, Arc::clone(&union), move |asked| {
        if let Some(ino) = asked.complete {
            return complete::step(&union, ino);
        }
        if let Some(read_only) = asked.read_only {
            ask_for(read_only);
            return Ok(false);
        }
        let changes = Options::parse(std::slice::from_ref(&asked.change))?.changes;
        for (done, c) in changes.iter().enumerate() {
            // Each against what those before it led to.
            let changed = check_change(&union, device, c).and_then(|()| Ok(change(made.change(c)?)?));
            changed.with_context(|| {
                if done == 0 { change_text(c) } else { format!("{} (the changes before it were applied)", change_text(c)) }
            })?;
            pinned.iter().for_each(|pins| pins.update(&union, Some(device)));
            recorded.iter().try_for_each(|record| record.list(&made.resources()))?;
        }
        Ok(false)
    });
    let control = match control {
        Ok(control) => Some(Arc::new(control)),
        Err(e) => {
            tracing::warn!("the branches cannot be changed while mounted: {e:#}");
            None
        }
    };
    // Nothing of the caller's file systems stays busy.
    let _ = std::env::set_current_dir("/");
    let reported = record.clone();
    let close = move || {
        control.iter().for_each(|c| c.close());
        volumes.close(reported.as_deref());
        tidy_log();
    };
    if sync_umount {
        mount.at_the_end(close.clone());
    }
    is_live(stop, dir, !local, tell_ready)?;
    let ended = mount.wait().context("serve the mount");
    close();
    ended?;
    exit(pins.as_deref(), record.as_deref())
}

/// Closes the branches, and only then releases those who wait for that. Other threads still own the descriptors, so nothing may be dropped.
fn exit(pins: Option<&Pins>, record: Option<&Record>) -> ! {
    let mut kept = pins.map(Pins::descriptors).unwrap_or_default();
    kept.extend(record.map(AsRawFd::as_raw_fd));
    if let Err(e) = bare::close_files_except(&kept) {
        tracing::warn!(%e, "the branches stay open until the process ends");
    }
    pins.into_iter().for_each(Pins::release);
    record.into_iter().for_each(Record::finish);
    std::process::exit(0)
}

/// Refuses what would take the ground from under somebody's feet: a branch that lies on the union itself, and the end of one that files are
/// written to in.
fn check_change(union: &Union, device: u64, change: &Change) -> Result<()> {
    let ended = match change {
        Change::Add(_, spec) | Change::Append(spec) => {
            if let Place::Local(path) = &spec.place {
                let (its_device, _) = identity(path).with_context(|| format!("branch {}", path.display()))?;
                ensure!(its_device != device, "branch {} is inside this union", path.display());
            }
            return Ok(());
        }
        Change::Modify(_, perm) if perm.writable() => return Ok(()),
        Change::Modify(place, _) | Change::Delete(place) => place.to_string(),
        Change::LazyCopyUp(_) => return Ok(()),
    };
    let is_ended = |label: &str| label.trim_end_matches('/') == ended.trim_end_matches('/');
    // What is open for writing in a lower branch is copied up when it is written to, if there is somewhere to copy it to.
    let is_last = !union.branches().iter().any(|b| b.perm.writable() && !is_ended(&b.label));
    let needs_it = |w: &writers::Writer| is_last || union.branch_of(w.ino).is_some_and(|label| is_ended(&label));
    if let Some(writer) = writers::on(device).iter().find(|w| needs_it(w)) {
        bail!("branch {ended} is busy: process {} has {} open for writing", writer.pid, writer.path.display());
    }
    Ok(())
}

/// Every directory that the kernel remembers is held by a descriptor in each branch that has it.
fn open_many() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let most = getrlimit(Resource::Nofile).maximum.map_or(FILES_MAX, |m| m.max(FILES_MAX));
    let limit = |n| Rlimit { current: Some(n), maximum: Some(n) };
    // More than the hard limit needs a privilege.
    if setrlimit(Resource::Nofile, limit(most)).is_err() {
        let most = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    }
}

fn mount_options(source: &str, options: &Options, local: bool) -> UnionMountOptions {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    UnionMountOptions {
        source: source.to_owned(),
        kind: kind(),
        flags: options.generic.flags(MountFlags::default()),
        labels: options.generic.labels.clone(),
        caching: Caching::from(options.union.udba),
        threads: options.threads.unwrap_or(if local { cpus * THREADS_PER_CPU } else { VOLUME_THREADS }),
        // Whoever else makes files in a branch must not turn an O_CREAT into EEXIST.
        create_by_mknod: local || options.union.udba == Udba::None,
        writeback: options.writeback,
        passthrough: options.passthrough,
        transport: options.transport,
    }
}

/// Changes a live mount: its flags by mount(2), its branches by asking the process that serves it.
fn remount(dir: &Path, options: &Options) -> Result<()> {
    ensure!(is_union(dir)?, "no union is mounted on {}", dir.display());
    // mount(8) hands over what fstab says of the mount point as well.
    if !options.branches.is_empty() && !are_all_there(dir, &options.branches).unwrap_or(true) {
        eprintln!("warning: br= is ignored on remount; use append, prepend, add, mod or del to change branches");
    }
    if !options.changes.is_empty() {
        let text: Vec<String> = options.changes.iter().map(change_text).collect();
        control::ask(dir, &Asked { change: format!("remount,{}", text.join(",")), ..Asked::default() })?;
    }
    if !options.generic.any() {
        return Ok(());
    }
    let now = mounted_on(dir)?.with_context(|| format!("no union is mounted on {}", dir.display()))?;
    let changed = if live_branches(dir)?.iter().any(|(_, perm)| perm.starts_with("rw")) {
        set_flags(dir, options.generic.flags(MountFlags { read_only: now.flags.read_only || now.read_only, ..now.flags }))
    } else {
        // The union itself is read-only until a branch can be written to; its process knows what it is to be then.
        if let Some(read_only) = options.generic.read_only() {
            control::ask(dir, &Asked { read_only: Some(read_only), ..Asked::default() })?;
        }
        set_point_flags(dir, options.generic.flags(now.flags))
    };
    changed.with_context(|| format!("remount {}", dir.display()))
}

/// Whether the union has these branches, and perhaps others.
fn are_all_there(dir: &Path, branches: &[BranchSpec]) -> Result<bool> {
    let live = live_branches(dir)?;
    Ok(branches.iter().all(|b| live.iter().any(|(label, _)| *label == b.place.to_string())))
}

/// A change as an option again, with absolute names.
fn change_text(change: &Change) -> String {
    let branch = |spec: &BranchSpec| branch_text(&spec.place, spec.permission);
    match change {
        Change::Add(at, spec) => format!("add:{at}:{}", branch(spec)),
        Change::Append(spec) => format!("append:{}", branch(spec)),
        Change::Modify(place, perm) => format!("mod:{}", branch_text(place, Some(*perm))),
        Change::Delete(place) => format!("del:{}", branch_text(place, None)),
        Change::LazyCopyUp(Some(bytes)) => format!("lazy-cpup={bytes}"),
        Change::LazyCopyUp(None) => "nolazy-cpup".to_owned(),
    }
}

/// All branches, each with its permission.
fn live_branches(dir: &Path) -> Result<Vec<(String, String)>> {
    told_branches(dir)?.with_context(|| format!("no union is mounted on {}", dir.display()))
}

/// The same; `None` where no union is mounted.
pub(crate) fn told_branches(dir: &Path) -> Result<Option<Vec<(String, String)>>> {
    let mut value = vec![0; 64 << 10];
    let len = match rustix::fs::getxattr(dir, "user.brickraft.branches", value.as_mut_slice()) {
        Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => return Ok(None),
        Err(e) if is_dead(Some(e.raw_os_error())) => return Err(dead(dir)),
        asked => asked.with_context(|| format!("query the union on {}", dir.display()))?,
    };
    value.truncate(len);
    let text = String::from_utf8_lossy(&value);
    Ok(Some(text.lines().filter_map(|l| l.rsplit_once('=')).map(|(branch, perm)| (branch.to_owned(), perm.to_owned())).collect()))
}

fn list(dir: &Path, print: Printer) -> Result<()> {
    let branches = live_branches(dir)?;
    let json: Vec<_> = branches.iter().map(|(branch, perm)| serde_json::json!({ "branch": branch, "permission": perm })).collect();
    print.show(&json, |_| branches.iter().map(|(branch, perm)| format!("{branch}={perm}\n")).collect());
    Ok(())
}

/// Whether mount(8) or a container tool calls this program for a union, or mount.fuse(8) for anything of ours.
pub fn is_helper(called: &str) -> bool {
    let args: Vec<OsString> = std::env::args_os().collect();
    matches!(called, "mount.aufs" | "mount.fuse.aufs" | "mount.brickraft.union") || called::by_mount_fuse(&args) || is_mount_program(&args)
}

/// podman and buildah run their `mount_program` as `PROGRAM -o OPTIONS DIR`.
fn is_mount_program(args: &[OsString]) -> bool {
    matches!(args, [_, flag, options, ..] if flag == "-o" && options.to_string_lossy().contains("lowerdir="))
}

/// `mount.aufs SOURCE DIR [-sfnv] [-N namespace] [-o options] [-t type]` as `brickraft union`; by mount.fuse(8) as `brickraft mount` where it is no union.
///
/// # Errors
/// What is wrong with the line.
pub fn helper(args: impl IntoIterator<Item = OsString>) -> Result<Vec<OsString>> {
    let args: Vec<OsString> = args.into_iter().collect();
    if is_mount_program(&args) {
        return Ok(["brickraft".into(), "union".into()].into_iter().chain(args.into_iter().skip(1)).collect());
    }
    let (names, rest) = called::words(args.clone());
    let [source, dir] = names.as_slice() else { bail!("usage: mount.aufs SOURCE DIR [-o OPTIONS]") };
    let has_branches = rest
        .iter()
        .filter_map(|o| o.to_str())
        .any(|o| o.split(',').any(|o| ["br", "dirs=", "lowerdir="].iter().any(|word| o.starts_with(word))));
    if called::by_mount_fuse(&args) && !has_branches && !is_union(Path::new(dir)).unwrap_or(false) {
        return Ok(super::mount::helper(args));
    }
    let mut out: Vec<OsString> = vec!["brickraft".into(), "union".into()];
    out.extend([OsStr::new("--source"), source, dir].map(OsStr::to_owned));
    out.extend(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn the_helper_takes_mounts_own_lines() {
        for (line, ours) in [
            ("mount.aufs none /u -o rw,dirs=/a:/b", "brickraft union --source none /u --helper -o rw,dirs=/a:/b"),
            ("/sbin/mount.aufs none /u -sn -o rw,br:/a", "brickraft union --source none /u --helper --sloppy -o rw,br:/a"),
            (
                "mount.fuse.aufs none /u -o rw,remount,append:/b -t fuse.aufs",
                "brickraft union --source none /u --helper -o rw,remount,append:/b",
            ),
            ("brickraft none /u -o rw,br=/a", "brickraft union --source none /u --helper -o rw,br=/a"),
            ("brickraft h:vol /no -o ro", "brickraft mount h:vol /no --helper -o ro"),
        ] {
            assert_eq!(helper(words(line)).expect(line), words(ours));
        }
        assert!(helper(words("mount.aufs /u")).is_err());
        assert!(is_helper("mount.aufs") && !is_helper("mount.brickraft"));
    }

    #[test]
    fn changes_survive_the_way_to_the_serving_process() {
        let line = r"remount,append:/no\:1=ro,add:2:h:vol/sub=rw,mod:/no2=ro+wh,del:h:24008:vol,lazy-cpup=3G";
        let changes = Options::parse(&[line.into()]).expect("reads").changes;
        let text: Vec<String> = changes.iter().map(change_text).collect();
        let again = Options::parse(&[format!("remount,{}", text.join(","))]).expect("reads again").changes;
        assert_eq!(changes, again);
    }
}
