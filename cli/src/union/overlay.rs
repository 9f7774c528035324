//! The options of overlayfs and fuse-overlayfs, as podman and buildah give them to their `mount_program`.

use super::options::{BranchSpec, local};
use super::words::{cut, plain};
use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::union::branch::in_user_namespace;
use brickraft_fs::union::{Layout, OverlayConfig, Perm, Udba, UnionConfig};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// overlayfs's marker of a volatile mount, in `workdir`. Container tools remove it when they want to mount regardless.
const VOLATILE: &str = "work/incompat/volatile";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Options that tune the other implementations. buildah adds `private`.
const WITHOUT_EFFECT: [&str; 9] = ["metacopy", "index", "nfs_export", "uuid", "fast_ino", "static_nlink", "threaded", "timeout", "private"];

/// What these options say.
#[derive(Clone, Debug, Default)]
pub(super) struct Overlay {
    lower: Vec<String>,
    upper: Option<String>,
    work: Option<PathBuf>,
    follows_redirects: Option<bool>,
    pub(super) config: OverlayConfig,
}

/// The defaults of a union that is given with `lowerdir=`: those of overlayfs, which can then mount the same directories.
pub(super) fn defaults() -> UnionConfig {
    UnionConfig { layout: Layout::Overlay, udba: Udba::None, dirren: false, userxattr: in_user_namespace(), ..UnionConfig::default() }
}

impl Overlay {
    /// Takes one option; false if it is none of these.
    pub(super) fn take(&mut self, name: &str, value: &str, union: &mut UnionConfig) -> Result<bool> {
        match (name, value) {
            ("lowerdir" | "upperdir" | "workdir", "") => bail!("option {name}: specify a directory"),
            ("lowerdir", _) => self.lower = cut(value, ':')?.into_iter().map(plain).collect::<Result<_>>()?,
            ("upperdir", _) => self.upper = Some(plain(value)?),
            ("workdir", _) => self.work = Some(plain(value)?.into()),
            ("uidmapping", _) => self.config.uids = value.parse()?,
            ("gidmapping", _) => self.config.gids = value.parse()?,
            ("volatile", "") | ("fsync", "0") => self.config.volatile = true,
            ("redirect_dir", "on" | "off" | "follow" | "nofollow") => {
                (union.dirren, self.follows_redirects) = (value == "on", (value != "off").then_some(value != "nofollow"))
            }
            ("fsync", "1") | ("xattr_permissions" | "writeback", "0") => {}
            ("xattr_permissions" | "squash_to_root" | "squash_to_uid" | "squash_to_gid", _) => bail!("option {name} is not supported yet"),
            ("redirect_dir" | "fsync", _) => bail!("option {name}={value} is not supported yet"),
            _ => return Ok(WITHOUT_EFFECT.contains(&name)),
        }
        self.config.ignores_redirects = !self.follows_redirects.unwrap_or_else(|| self.lower.is_empty() || !in_user_namespace());
        Ok(true)
    }

    /// The branches, topmost first. Container tools unpack layers with AUFS's whiteouts, so those count in all of them.
    pub(super) fn branches(&self) -> Result<Vec<BranchSpec>> {
        ensure!(!self.lower.is_empty(), "upperdir needs lowerdir=DIR[:DIR...]");
        ensure!(self.upper.is_none() || self.work.is_some(), "upperdir needs workdir=DIR, on the same file system");
        ensure!(!self.lower.iter().any(String::is_empty), "lowerdir has an empty entry; data-only layers (::) are not supported yet");
        let lower = self.lower.iter().map(|dir| (dir, Perm { whiteouts: true, ..Perm::RO }));
        let all = self.upper.iter().map(|dir| (dir, Perm::RW)).chain(lower);
        all.map(|(dir, permission)| Ok(BranchSpec { place: local(dir)?, permission: Some(permission) })).collect()
    }

    /// Checks and marks `workdir` before a mount, and falls back to AUFS's layout where overlayfs's cannot be written.
    pub(super) fn prepare(&self, union: &mut UnionConfig) -> Result<()> {
        let (Some(upper), Some(work)) = (&self.upper, &self.work) else { return Ok(()) };
        ensure!(work.is_dir(), "workdir {}: not a directory", work.display());
        self.update_marker(upper, &work.join(VOLATILE)).with_context(|| format!("workdir {}", work.display()))?;
        if !can_make_whiteouts(work) {
            union.layout = Layout::Aufs;
        }
        Ok(())
    }

    /// The marker names the boot in which `upper` was written without syncs. Until the next boot, nothing of that can be missing.
    fn update_marker(&self, upper: &str, marker: &Path) -> Result<()> {
        let (is_marked, volatile) = (marker.try_exists()?, self.config.volatile);
        if !is_marked && !volatile {
            return Ok(());
        }
        let this_boot = marker.join(fs::read_to_string(BOOT_ID).context(BOOT_ID)?.trim());
        ensure!(
            !is_marked || this_boot.exists(),
            "{upper} was mounted with volatile, and its files may be incomplete after a restart. To use it anyway: rm -r {}",
            marker.display()
        );
        if volatile {
            fs::create_dir_all(this_boot)?;
            File::open(marker)?.sync_all()?;
        } else {
            rustix::fs::syncfs(File::open(upper)?)?;
            fs::remove_dir_all(marker)?;
        }
        Ok(())
    }
}

/// NFS cannot, and neither can overlayfs, on which a build inside a container keeps its layers.
fn can_make_whiteouts(work: &Path) -> bool {
    let [from, to] = ["from", "to"].map(|name| work.join(format!("probe-{}-{name}", std::process::id())));
    let made = File::create_new(&from).and_then(|_| Ok(renameat_with(CWD, &from, CWD, &to, RenameFlags::WHITEOUT)?));
    let _ = [from, to].map(fs::remove_file);
    made.is_ok()
}
