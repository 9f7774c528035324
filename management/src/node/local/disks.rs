//! Bricks in directories of this machine.

use super::homes::Homes;
use crate::export::Share;
use crate::node::context::{Disks, clock_s};
use crate::protocol::{DiskDetail, Taken};
use crate::records::{BrickRecord, ClusterView};
use crate::recovery::{Examined, Label};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_brick::store::{BrickMeta, BrickStore, DirStore, StoreError, file_system, has_data_disk, locate};
use brickraft_engine::types::Time;
use brickraft_server::Replica;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::stripe::is_chunk;
use rustix::fs::{Mode, OFlags};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

const POLICIES_FILE: &str = ".brickraft/policies";

/// How long a brick that was told to stop may take to close; less than the time that other servers wait for an answer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// See the module's text.
pub struct LocalDisks {
    homes: Homes,
}

impl LocalDisks {
    /// The server remembers in `data_dir` which file system each brick is on.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self { homes: Homes::new(data_dir) }
    }
}

impl Disks for LocalDisks {
    fn create(&self, dir: &Path, meta: BrickMeta, force: bool) -> Result<bool> {
        let path = dir.display();
        // This comes first: inside a mount of ours this server would wait for itself.
        locate(dir)?;
        let on_root = on_root_file_system(dir);
        if on_root && !force {
            bail!(
                "The brick {path} is being created in the root partition. It is recommended that you don't use the system's root \
                 partition for storage backend. Or use 'force' at the end of the command if you want to override this behavior."
            );
        }
        if let Some(parent) = dir.parent().filter(|p| !p.is_dir()) {
            ensure!(force || !parent.exists(), "{} is not a directory", parent.display());
            std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display())).map_err(mention_root)?;
        }
        DirStore::create(dir, meta).map_err(|e| match e {
            StoreError::AlreadyBrick { .. } => anyhow!(
                "{path} is already part of a volume; name another directory. If the cluster has lost that volume's records, \
                 `brickraft volume recover NAME HOST:{path}` brings it back"
            ),
            StoreError::NotEmpty { .. } => {
                anyhow!("{path} is not empty; empty it, or choose another directory (`volume create ... adopt` takes over its files)")
            }
            e @ (StoreError::Unsuitable { .. } | StoreError::Io { .. }) => mention_root(anyhow!("{e}")),
            e => anyhow!("{e}"),
        })?;
        Ok(on_root)
    }

    fn take(&self, dir: &Path, wanted: BrickMeta, only: Option<BrickId>, force: bool) -> Result<Taken> {
        let path = dir.display();
        if let Some(mount) = self.homes.elsewhere(wanted.brick, &locate(dir)?) {
            bail!("the brick's disk is missing: mount it or its replacement at {}", mount.display());
        }
        let create = || Ok(Taken { brick: wanted.brick, was_there: false, on_root: self.create(dir, wanted, force)?, groups: true });
        let mut store = match open_when_closed(dir) {
            Ok(store) => store,
            Err(StoreError::Locked { .. }) => bail!("{path} is in use by a running brick"),
            Err(e) if only.is_some() => bail!("the lost brick's disk is not at {path}: {e}"),
            Err(StoreError::NotABrick { .. }) => return create(),
            Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => return create(),
            Err(e) => bail!("{e}"),
        };
        let meta = store.meta();
        ensure!(meta.volume == wanted.volume, "{path} is already part of a volume other than this one; name another directory");
        ensure!(only.is_none_or(|id| id == meta.brick), "{path} holds a different brick from the one that was lost");
        let brick = only.unwrap_or(wanted.brick);
        if meta.brick != brick {
            store.set_meta(BrickMeta { brick, ..meta })?;
        }
        Ok(Taken { brick, was_there: true, on_root: on_root_file_system(dir), groups: true })
    }

    fn release(&self, dir: &Path, wanted: BrickMeta) -> Result<()> {
        let store = open_when_closed(dir)?;
        let meta = store.meta();
        ensure!((meta.volume, meta.brick) == (wanted.volume, wanted.brick), "{} belongs to another volume", dir.display());
        store.release().with_context(|| format!("remove {}/.brickraft", dir.display()))
    }

    fn examine(&self, dir: &Path) -> Result<Examined> {
        Examined::read(dir)
    }

    fn open(&self, dir: &Path, wanted: BrickMeta, now: Time) -> Result<Replica, String> {
        let BrickMeta { volume, brick, .. } = wanted;
        let place = locate(dir).map_err(|e| e.to_string())?;
        let store = match DirStore::open(dir) {
            Err(StoreError::NotABrick { .. }) => {
                self.homes.may_start_anew(brick, &place)?;
                create_again(dir, wanted)?;
                DirStore::open(dir)
            }
            Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::NotFound && !dir.exists() => {
                self.homes.may_start_anew(brick, &place)?;
                DirStore::open(dir)
            }
            other => other,
        }
        .map_err(|e| e.to_string())?;
        let found = store.meta();
        if (found.volume, found.brick) != (volume, brick) {
            return Err(format!(
                "{}: is brick {:016x} of volume {:032x}, not brick {brick:016x} of volume {volume:032x}",
                dir.display(),
                found.brick,
                found.volume
            ));
        }
        self.homes.remember(brick, &place);
        Replica::in_directory(store, now).map_err(|e| e.to_string())
    }

    fn write_label(&self, dir: &Path, label: &Label) -> Result<()> {
        label.write(dir, clock_s())
    }

    fn read_policies(&self, dir: &Path) -> Option<String> {
        std::fs::read_to_string(dir.join(POLICIES_FILE)).ok()
    }

    fn write_policies(&self, dir: &Path, copy: &str) -> Result<()> {
        crate::files::replace_file(&dir.join(POLICIES_FILE), copy.as_bytes(), 0o600)
    }

    fn write_share(&self, brick: &BrickRecord, view: &ClusterView) -> Result<()> {
        Share::of(brick, view).map_or(Ok(()), |share| share.write(Path::new(&brick.path)))
    }

    fn raise_format_level(&self, dir: &Path, meta: BrickMeta, level: FormatLevel) -> Result<FormatLevel> {
        locate(dir)?;
        // Levels up to 3 are only in the label.
        let stored = DirStore::raise_format_level(dir, meta, level)?.or_else(|| Label::read(dir)?.volume.recorded_level());
        Ok(stored.map_or(level, |stored| stored.max(level)).supported()?)
    }

    fn has_chunks(&self, dir: &Path) -> bool {
        let gfid = |name: &str| Some(Gfid(u128::from_str_radix(name.get(..32)?, 16).ok()?.to_be_bytes()));
        let entries = std::fs::read_dir(dir.join(".brickraft/far")).into_iter().flatten().map_while(Result::ok);
        entries.filter_map(|entry| gfid(entry.file_name().to_str()?)).any(is_chunk)
    }

    fn forget(&self, brick: BrickId) {
        self.homes.forget(brick);
    }

    /// Writes nothing, so that it neither wears the disk nor needs free space.
    fn probe(&self, dir: &Path) {
        #[repr(align(4096))]
        struct Block([u8; 4096]);

        // The kernel waits for a frozen file system before it finds that this name does not exist.
        let _ = std::fs::remove_dir(dir.join(".brickraft/no-such-name"));
        // A direct read goes to the device.
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::NOATIME | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if let Ok(identity) = rustix::fs::open(dir.join(".brickraft/brick"), flags, Mode::empty()) {
            let _ = rustix::io::read(identity, &mut Block([0; 4096]).0);
        }
    }

    fn detail(&self, dir: &Path) -> Result<DiskDetail, String> {
        let place = locate(dir).map_err(|e| e.to_string())?;
        let (file_system, device) = file_system(&place).map_err(|e| e.to_string())?;
        let space = rustix::fs::statvfs(&place.path).map_err(|e| format!("{}: {e}", place.path.display()))?;
        Ok(DiskDetail {
            file_system,
            device,
            mount: place.mount,
            free_bytes: space.f_bavail * space.f_frsize,
            total_bytes: space.f_blocks * space.f_frsize,
            free_inodes: space.f_favail,
            total_inodes: space.f_files,
        })
    }
}

/// Whether `path` is on the root file system although another disk could hold a brick. Then the path is a mistake, or the disk that
/// belongs there is not mounted.
#[must_use]
pub fn on_root_file_system(path: &Path) -> bool {
    let device = |p: &Path| p.metadata().map(|m| m.dev()).ok();
    locate(path).is_ok_and(|place| device(&place.mount) == device(Path::new("/"))) && has_data_disk()
}

/// Adds a hint to an error that may come from missing privileges.
fn mention_root(e: anyhow::Error) -> anyhow::Error {
    let why =
        "`brickraft server` does not run as root there, which bricks need to set file owners and trusted.* attributes; start it with sudo";
    if rustix::process::geteuid().is_root() { e } else { e.context(why) }
}

/// Opens a brick that may still be closing.
fn open_when_closed(dir: &Path) -> Result<DirStore, StoreError> {
    let began = Instant::now();
    loop {
        match DirStore::open(dir) {
            Err(StoreError::Locked { .. }) if began.elapsed() < CLOSE_TIMEOUT => std::thread::sleep(Duration::from_millis(50)),
            opened => return opened,
        }
    }
}

/// Creates an empty brick where somebody emptied the directory or replaced the disk. Files that are left have no index and cannot be
/// trusted, so they are moved to a directory next to the brick.
fn create_again(dir: &Path, meta: BrickMeta) -> Result<(), String> {
    // Restored records may be older than an undone migration.
    if [".brickraft-migration", ".glusterfs/.brickraft-migration"].iter().any(|work| dir.join(work).exists()) {
        return Err(format!("{} was given back to GlusterFS, and is left as it is", dir.display()));
    }
    tracing::warn!(path = %dir.display(), "the brick's identity is missing; it starts empty and will be healed");
    let entries = std::fs::read_dir(dir).map_err(|e| format!("read {}: {e}", dir.display()))?;
    let left: Vec<_> = entries.filter_map(Result::ok).filter(|entry| entry.file_name() != "lost+found").collect();
    if !left.is_empty() {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let aside = dir.with_file_name(format!(".{name}.left-{}", clock_s()));
        std::fs::create_dir(&aside).map_err(|e| format!("create {}: {e}", aside.display()))?;
        tracing::warn!(aside = %aside.display(), entries = left.len(), "moving the remaining files out of the brick's directory");
        for entry in left {
            std::fs::rename(entry.path(), aside.join(entry.file_name()))
                .map_err(|e| format!("move {} out of the brick: {e}; empty {} by hand", entry.path().display(), dir.display()))?;
        }
    }
    DirStore::create(dir, meta).map_err(|e| e.to_string())
}
