//! Takes one brick from phase to phase. A marker on its work directory says how far it is, and every function can be repeated after a crash.

use super::tree::Tree;
use crate::format::{COPIES, Format, LOST_AND_FOUND, NEW, OLD, VOLUME_ID, WORK, join, show};
use crate::protocol::{Attributes, Inspection, Job, Op, Xattrs};
use anyhow::{Context, Result, bail, ensure};
use brickraft_brick::store::{BrickMeta, DirStore, PRIVATE_DIR, PlainBrick, has_data_disk, locate};
use brickraft_vocabulary::acl;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use rustix::fs::{Access, FileType, OFlags, Stat};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Its value is the postcard of the [`Job`] and the [`Stage`].
const MARKER: &[u8] = b"trusted.brickraft.migration";
const INTENTS: &[u8] = b".brickraft/far/intents";
/// How long a brick of a stopped volume may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Stage {
    Staging,
    /// The new tree is complete and durable.
    Prepared,
    /// The old tree is moving into the work directory.
    MovingOut,
    /// The new tree is moving out of it.
    MovingIn,
}

fn tag(tree: &Tree<'_>, path: &[u8], name: &'static [u8], value: &[u8]) -> Result<()> {
    tree.apply(path, &Op::Tag(vec![(name.into(), Bytes::copy_from_slice(value))]))
}

/// All earlier changes are durable before the marker is.
fn set_stage(tree: &Tree<'_>, job: Job, stage: Stage) -> Result<()> {
    tree.sync()?;
    tag(tree, WORK, MARKER, &postcard::to_vec(&(job, stage))?)?;
    tree.apply(WORK, &Op::Sync)
}

/// The stage of the work directory `work`; `None` if the job has not begun.
fn stage(tree: &Tree<'_>, work: &[u8], job: Job) -> Result<Option<Stage>> {
    if !tree.exists(work)? {
        return Ok(None);
    }
    match postcard::from_bytes::<(Job, Stage)>(&tree.object(work, FileType::Unknown)?.get(MARKER)?) {
        Ok((marked, stage)) if (marked.volume, marked.from) == (job.volume, job.from) => {
            ensure!(marked.attempt <= job.attempt, "another command has taken over this migration");
            Ok(Some(stage))
        }
        Err(_) if tree.names(work)?.is_empty() => Ok(None),
        _ => bail!("{} belongs to another migration, and may hold its files; finish that one first (docs/migration.md)", show(work)),
    }
}

/// For a directory that does not exist yet.
pub(super) fn inspect_disk(path: &Path) -> Result<Inspection> {
    let place = locate(path)?;
    let existing = path.ancestors().find(|dir| dir.exists()).unwrap_or(path);
    rustix::fs::access(existing, Access::WRITE_OK).with_context(|| format!("{} is read-only or immutable", existing.display()))?;
    ensure!(existing.is_dir(), "{} is not a directory", existing.display());
    if let Some(outer) = path.ancestors().skip(1).find(|dir| PlainBrick::look(dir).is_ok()) {
        bail!("it is inside the brick {}; choose another directory", outer.display());
    }
    let disk = rustix::fs::statvfs(&place.mount).context("statvfs")?;
    let is_on_root = rustix::fs::stat(&place.mount)?.st_dev == rustix::fs::stat("/")?.st_dev && has_data_disk();
    Ok(Inspection { is_empty: true, is_on_root, has_intents: false, free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize) })
}

pub(super) fn free_inodes(path: &Path) -> Result<Option<u64>> {
    let disk = rustix::fs::statvfs(locate(path)?.mount).context("statvfs")?;
    Ok((disk.f_files > 0).then_some(disk.f_ffree))
}

pub(super) fn inspect(tree: &Tree<'_>, path: &Path, job: Job) -> Result<Inspection> {
    let found = inspect_disk(path)?;
    let (has_begun, gluster_volume) = (stage(tree, WORK, job)?.is_some(), tree.object(b"", FileType::Directory)?.get(VOLUME_ID)?);
    match job.from {
        Format::Plain => ensure!(gluster_volume.is_empty(), "it is a brick of GlusterFS; use `brickraft migrate gluster`"),
        Format::Gluster => ensure!(
            has_begun || gluster_volume[..] == job.gluster_volume,
            "it is not a brick of this GlusterFS volume; is its disk mounted?"
        ),
        Format::Brickraft => {
            let brick = PlainBrick::look(path)?;
            ensure!(brick.meta().volume.to_be_bytes() == job.volume, "it is a brick of another volume");
            brick.replay_redo_log()?;
        }
    }
    let is_empty = tree.names(b"")?.iter().all(|name| [WORK, LOST_AND_FOUND].contains(&&name[..]));
    Ok(Inspection { is_empty, has_intents: tree.exists(INTENTS)? && !tree.names(INTENTS)?.is_empty(), ..found })
}

/// Keeps our brick closed.
fn lock(tree: &Tree<'_>) -> Result<File> {
    let (private, began) = (tree.file(PRIVATE_DIR, OFlags::DIRECTORY)?, Instant::now());
    loop {
        match private.try_lock() {
            Err(TryLockError::WouldBlock) if began.elapsed() < CLOSE_TIMEOUT => std::thread::sleep(Duration::from_millis(50)),
            locked => return locked.map(|()| private).context("the brick is still running"),
        }
    }
}

fn make_dir(tree: &Tree<'_>, path: &[u8]) -> Result<()> {
    let directory = Attributes { mode: FileType::Directory.as_raw_mode(), ..Attributes::default() };
    if tree.exists(path)? { Ok(()) } else { tree.apply(path, &Op::Create(directory, 0)) }
}

fn remove_all(tree: &Tree<'_>, path: &[u8]) -> Result<()> {
    tree.prune(path, &|_, _, _| Ok(true))
}

/// If the file has an ID in the job's new format, removes its attributes of `format`, and returns true.
fn strip_if_linked(tree: &Tree<'_>, (path, stat): (&[u8], &Stat), job: Job, format: Format) -> Result<bool> {
    let object = tree.object(path, FileType::from_raw_mode(stat.st_mode))?;
    let (mut names, id) = (object.names()?, job.from.target().id_xattr());
    // The ID goes last, so that this can be repeated.
    names.sort_by_key(|name| name == id);
    let is_linked = names.last().is_some_and(|name| name == id);
    names.iter().filter(|name| is_linked && format.owns_xattr(name)).try_for_each(|name| object.remove(name))?;
    Ok(is_linked)
}

/// Removes the staged tree, and its tags on the files that it shares with the old one.
fn unstage(tree: &Tree<'_>, job: Job) -> Result<()> {
    ensure!(
        stage(tree, WORK, job)? <= Some(Stage::Prepared),
        "it has begun to switch, so the cluster's record of the migration is outdated"
    );
    set_stage(tree, job, Stage::Staging)?;
    tree.prune(NEW, &|tree, path, stat| strip_if_linked(tree, (path, stat), job, job.from.target()).map(|_| true))
}

/// Returns the lock of our old brick.
pub(super) fn begin(tree: &Tree<'_>, path: &Path, job: Job, brick: u64, incarnation: u64) -> Result<Option<File>> {
    let lock = (job.from == Format::Brickraft).then(|| lock(tree)).transpose()?;
    make_dir(tree, WORK)?;
    // Nobody else may enter it, and staged objects must inherit nothing.
    tree.apply(WORK, &Op::SetAttributes(Attributes { mode: FileType::Directory.as_raw_mode() | 0o700, ..Attributes::default() }))?;
    tag(tree, WORK, acl::XATTR_DEFAULT, b"")?;
    unstage(tree, job)?;
    tag(tree, b"", VOLUME_ID, b"")?;
    [NEW, OLD, COPIES].into_iter().try_for_each(|dir| make_dir(tree, dir))?;
    if job.from.target() == Format::Brickraft {
        // With checkpoint mark 0, an empty brick would be healed by the dirty bitmap alone, which does not cover these files.
        let (volume, synced_epoch) = (u128::from_be_bytes(job.volume), u64::from(incarnation != 0));
        DirStore::create(
            &path.join(OsStr::from_bytes(NEW)),
            BrickMeta { volume, brick, incarnation, held: incarnation, epoch: 0, synced_epoch },
        )?;
    }
    tree.sync().map(|()| lock)
}

pub(super) fn prepare(tree: &Tree<'_>, job: Job) -> Result<()> {
    set_stage(tree, job, Stage::Prepared)
}

pub(super) fn discard(tree: &Tree<'_>, job: Job) -> Result<()> {
    if stage(tree, WORK, job)?.is_some() {
        unstage(tree, job)?;
        remove_all(tree, COPIES)?;
        if job.from == Format::Gluster {
            tag(tree, b"", VOLUME_ID, &job.gluster_volume)?;
        }
        tree.sync()?;
    } else if job.from == Format::Gluster {
        // An empty mount point is no proof that the brick was never touched.
        ensure!(
            tree.object(b"", FileType::Directory)?.get(VOLUME_ID)?[..] == job.gluster_volume,
            "the brick is missing; is its disk mounted?"
        );
    }
    tree.prune(WORK, &|_, _, _| Ok(false))?;
    tree.sync()
}

pub(super) fn switch(tree: &Tree<'_>, job: Job, root: Attributes, tags: Xattrs) -> Result<()> {
    let kept = join(job.from.target().private_dir(), WORK);
    match stage(tree, WORK, job)? {
        Some(stage) if stage >= Stage::Prepared => {
            if stage < Stage::MovingIn {
                move_out(tree, job)?;
            }
            move_in(tree, job)?;
            tree.rename(WORK, &kept)?;
        }
        _ => ensure!(stage(tree, &kept, job)?.is_some(), "the staged brick is missing; is its disk mounted?"),
    }
    // The root has one ID or the other at all times, so that `Reach::Bricks` can continue.
    tag(tree, b"", job.from.target().id_xattr(), &Gfid::ROOT.0)?;
    let object = tree.object(b"", FileType::Directory)?;
    let is_unwanted = |name: &&Bytes| !name.starts_with(b"security.") && root.xattrs.iter().chain(&tags).all(|(wanted, _)| wanted != *name);
    object.names()?.iter().filter(is_unwanted).try_for_each(|name| object.remove(name)).context("remove an attribute of the root")?;
    tree.apply(b"", &Op::SetAttributes(root))?;
    tree.sync()?;
    // With these, GlusterFS may start.
    tree.apply(b"", &Op::Tag(tags))?;
    tree.sync()
}

fn move_out(tree: &Tree<'_>, job: Job) -> Result<()> {
    set_stage(tree, job, Stage::MovingOut)?;
    remove_all(tree, COPIES)?;
    if job.from == Format::Brickraft {
        remove_all(tree, &join(PRIVATE_DIR, WORK))?;
    }
    for name in tree.names(b"")?.iter().filter(|name| name[..] != *WORK && job.from != Format::Plain) {
        let is_of_fsck = name[..] == *LOST_AND_FOUND && tree.object(name, FileType::Unknown)?.get(job.from.id_xattr())?.is_empty();
        if !is_of_fsck || tree.exists(&join(NEW, name))? {
            tree.rename(name, &join(OLD, name))?;
        }
    }
    set_stage(tree, job, Stage::MovingIn)
}

/// Both formats rely on link counts, so the old names must go. Data that was not linked stays, and so does every last link to data.
fn move_in(tree: &Tree<'_>, job: Job) -> Result<()> {
    tree.names(NEW)?.iter().try_for_each(|name| tree.rename(&join(NEW, name), name))?;
    let may_remove = |tree: &Tree<'_>, path: &[u8], stat: &Stat| {
        let has_data = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_size > 0;
        Ok((stat.st_nlink > 1 && strip_if_linked(tree, (path, stat), job, job.from)?) || !has_data)
    };
    // The index is half of the work, so it gets all threads.
    tree.prune(&join(OLD, job.from.private_dir()), &may_remove)?;
    tree.prune(OLD, &may_remove)?;
    tree.sync()
}

pub(super) fn commit(tree: &Tree<'_>, job: Job, is_arbiter: bool) -> Result<()> {
    let kept = join(PRIVATE_DIR, WORK);
    if stage(tree, &kept, job)?.is_some() {
        remove_all(tree, if is_arbiter { PRIVATE_DIR } else { &kept })?;
    }
    Ok(())
}
