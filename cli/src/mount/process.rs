//! The process that serves a volume's mount: one that mounts, or one that resumes after a handover or a crash.

use super::descriptors::{Descriptors, Role};
use super::handover::{self, Handover, Message};
use super::lingering::{self, Record, Resource, Socket};
use super::single_writer::SingleWriter;
use super::{MountArgs, Parsed, connect, is_live, mounted_on, tidy_log};
use crate::signals::Stop;
use crate::stats::StatsSocket;
use anyhow::{Context, Result, ensure};
use brickraft_fs::fuse::{Inherited, JournalFile, Mount, MountOptions, detach};
use brickraft_fs::journal::{Store, VERSION};
use brickraft_fs::project::split_source;
use brickraft_fs::volume::VolumeClient;
use brickraft_management::client;
use brickraft_management::speaker::{Credential, Speaker};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Checks what [`resume`] needs, while the previous program can still go on.
pub(super) fn can_resume(version: u32, parsed: &Parsed) -> Result<()> {
    ensure!(version == VERSION, "the mount's state has version {version}, and this program reads {VERSION}: unmount it and mount it again");
    Credential::find(parsed.credential.as_deref()).map(drop)
}

/// Sets up a process that was started with `--inherit`, and returns what it was given.
pub(super) fn inherit(parsed: &Parsed) -> Result<Descriptors> {
    // A program that is started by its descriptor is named after that number.
    let _ = rustix::thread::set_name(c"brickraft");
    if parsed.supervise {
        // A new process is better than one with poisoned locks.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::process::abort();
        }));
    }
    Descriptors::receive(std::io::stdin()).context("--inherit is for internal use: read descriptors from standard input")
}

fn mount_options(args: &MountArgs, parsed: &Parsed, client: &VolumeClient) -> MountOptions {
    let mut options = parsed.mount.clone();
    options.flags.read_only |= client.is_snapshot();
    MountOptions { source: args.source.clone(), farewell: options.farewell || !Record::is_possible(), ..options }
}

/// Mounts, and serves until the unmount.
pub(super) fn start(
    args: &MountArgs,
    servers: &[String],
    volume: &str,
    dir: &Path,
    parsed: &Parsed,
    mut inherited: Descriptors,
) -> Result<()> {
    let (stop, mut tell_ready) = (Stop::install()?, args.tell_ready);
    let Some(client) = connect(servers, volume, parsed, &stop, &mut tell_ready)?.map(Arc::new) else { return Ok(()) };
    lingering::wait_for_directory(client.volume().volume.id, split_source(volume).1)?;
    let journal = parsed.supervise.then(|| start_journal(&client)).transpose()?;
    client.save();
    // Several processes may have been retrying for this directory; one of them mounts.
    let turn = parsed.retry.then(|| File::open(dir).and_then(|dir| dir.lock().map(|()| dir)).ok());
    ensure!(mounted_on(dir)?.is_none(), "{} is already mounted or mount point busy", dir.display());
    let writer = SingleWriter::new(&client, args, dir, parsed)?;
    writer.iter().try_for_each(SingleWriter::acquire)?;
    let squashes = client.volume().volume.options().squash().is_on();
    if parsed.idmap && squashes {
        tracing::warn!("option idmap is ignored, because the volume squashes users");
    }
    let attach = if parsed.idmap && !squashes { Mount::resumable_with_idmap } else { Mount::resumable };
    let mount = attach(client.clone(), dir, &mount_options(args, parsed, &client), client.journal());
    let mount = mount.with_context(|| format!("mount on {}", dir.display()))?;
    drop(turn);
    let (connection, words, supervisor) = (mount.connection().clone(), args.words(dir, args.tell_ready), inherited.take(Role::Supervisor));
    serve(mount, Handover { client, connection, words, journal, supervisor }, volume, writer, || is_live(stop, dir, true, tell_ready))
}

/// Switches the journal on, and returns its descriptor.
pub(super) fn start_journal(client: &VolumeClient) -> Result<OwnedFd> {
    let (store, file) = JournalFile::create().context("create the mount's journal")?;
    client.journal().set_store(Some(Box::new(store)));
    Ok(file)
}

/// Serves the mount of an earlier program until the unmount.
pub(super) fn resume(args: &MountArgs, parsed: &Parsed, mut inherited: Descriptors) -> Result<()> {
    let (stop, dir) = (Stop::install()?, args.dir.clone());
    let (device, journal) = inherited.take(Role::Device).zip(inherited.take(Role::Journal)).context("no journal was passed on")?;
    let (store, saved) = JournalFile::open(&journal).context("read the mount's journal")?;
    let from = Inherited { saved, device, ring_memory: inherited.take(Role::RingMemory) };
    let (store, journal) = parsed.supervise.then_some((Box::new(store) as Box<dyn Store>, journal)).unzip();
    let network = client::network(Credential::find(parsed.credential.as_deref())?.map_or(Speaker::Anybody, Speaker::With));
    let client =
        Arc::new(VolumeClient::resume(network, parsed.client, &from.saved, store, &from.open_files()?).context("resume the volume")?);
    let mount =
        Mount::resume(client.clone(), &dir, &mount_options(args, parsed, &client), client.journal(), from).context("resume the mount")?;
    let (connection, words, supervisor) = (mount.connection().clone(), args.words(&dir, args.tell_ready), inherited.take(Role::Supervisor));
    let (number, writer) = (connection.number(), SingleWriter::new(&client, args, &dir, parsed)?);
    serve(mount, Handover { client, connection, words, journal, supervisor }, &args.read_source(parsed)?.1, writer, move || {
        if let Some(requester) = inherited.take(Role::Requester) {
            // It may have been interrupted.
            let _ = handover::send(&requester.into(), &Message::Done { pid: std::process::id() });
        }
        detach_on_signal(stop, dir, number);
        Ok(())
    })
}

/// Unmounts at the first signal. A process may outlive its mount, and the next mount on `dir` may get the same `number`.
pub(super) fn detach_on_signal(stop: Stop, dir: PathBuf, number: u64) {
    let own = lingering::unique_name(number);
    std::thread::spawn(move || {
        stop.wait();
        detach_own(&dir, number, own.as_deref());
    });
}

/// Unmounts `dir` as soon as it is not busy, unless another file system than `number` is there by now.
pub(super) fn detach_own(dir: &Path, number: u64, unique_name: Option<&str>) {
    if lingering::unique_name(number).as_deref() == unique_name
        && mounted_on(dir).is_ok_and(|mounted| mounted.is_some_and(|mounted| mounted.device == number))
    {
        let _ = detach(dir);
    }
}

/// Gives the supervisor what it needs to start this program again.
fn register(Handover { connection, journal, supervisor, .. }: &Handover) -> Result<()> {
    let Some(supervisor) = supervisor else { return Ok(()) };
    let mut descriptors =
        Descriptors::of(&[(Role::Device, Some(connection.device())), (Role::Journal, journal.as_ref().map(AsFd::as_fd))])?;
    descriptors.add(Role::Program, File::open("/proc/self/exe").context("open /proc/self/exe")?.into());
    descriptors.send(supervisor)
}

/// `source` is `VOLUME[/DIRECTORY]`.
fn serve(
    mount: Mount,
    handover: Handover,
    source: &str,
    writer: Option<SingleWriter>,
    announce: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if let Err(e) = register(&handover) {
        tracing::warn!("the mount has no supervisor any more: {e:#}");
    }
    writer.iter().for_each(|writer| writer.keep(handover.connection.number()));
    let resources = [Resource::Volume(handover.client.volume().volume.id), Resource::Directory(split_source(source).1.into())];
    let record = Record::new(handover.connection.number(), &resources);
    let _stats = StatsSocket::listen(Arc::clone(&handover.client), handover.connection.clone());
    let socket = lingering::bind(Socket::Remount, handover.connection.number())
        .inspect_err(|e| tracing::info!("brickraft remount will not work: {e:#}"));
    announce()?;
    let client = Arc::clone(&handover.client);
    let path = socket.map(|(listener, path)| {
        std::thread::spawn(move || handover.listen(&listener));
        path
    });
    let ended = mount.wait().context("serve the mount");
    drop(writer);
    let _ = path.map(std::fs::remove_file);
    record.iter().for_each(|record| record.report_errors(&client));
    tidy_log();
    record.iter().for_each(Record::finish);
    ended
}
