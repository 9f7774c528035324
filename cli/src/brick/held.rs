//! `brick held`.

use crate::Context_;
use anyhow::{Context, Result, ensure};
use brickraft_fs::store::{HeldObject, PlainBrick};
use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

/// Linux's limit for a list of extended attributes, and for a value.
const XATTR_BYTES_MAX: usize = 1 << 16;

#[derive(Debug, clap::Args)]
pub(crate) struct Held {
    /// The directory of a brick on this machine
    #[arg(value_name = "BRICK_DIRECTORY")]
    brick: PathBuf,
    /// Copy the object with this id
    #[arg(long, value_name = "ID", requires = "to")]
    restore: Option<String>,
    /// The copy's path, which must not exist; usually in a mount of the volume
    #[arg(long, value_name = "PATH", requires = "restore")]
    to: Option<PathBuf>,
    /// Delete the object with this id
    #[arg(long, value_name = "ID", conflicts_with = "restore")]
    delete: Option<String>,
}

impl Held {
    pub(super) fn run(&self, c: &Context_) -> Result<()> {
        ensure!(rustix::process::geteuid().is_root(), "must be run as root (sudo)");
        let mut objects = PlainBrick::look(&self.brick)?.held()?;
        if let Some(id) = self.restore.as_ref().or(self.delete.as_ref()) {
            let object = objects.iter().find(|object| object.id == *id);
            let object = object.with_context(|| format!("no object has the id {id:?}; run the command without flags for the list"))?;
            let Some(to) = &self.to else { return Ok(fs::remove_file(&object.location)?) };
            return restore(object, to).with_context(|| format!("copy {} to {}", object.location.display(), to.display()));
        }
        objects.sort_by(|a, b| a.path.cmp(&b.path));
        c.print.show(&objects, |objects| {
            let line = |object: &HeldObject| {
                format!("{}  {}  {:>12}  {}", object.id, if object.is_permanent { "stays  " } else { "expires" }, object.bytes, object.path)
            };
            if objects.is_empty() { "nothing is held".to_owned() } else { objects.iter().map(line).collect::<Vec<_>>().join("\n") }
        });
        Ok(())
    }
}

fn restore(object: &HeldObject, to: &Path) -> Result<()> {
    let meta = object.location.symlink_metadata()?;
    ensure!(!object.is_striped, "it is only the start of a striped file; restoring those is not supported yet");
    let is_in_brick = std::path::absolute(to)?.ancestors().any(|dir| PlainBrick::look(dir).is_ok());
    ensure!(!is_in_brick, "that is a brick's directory; name a path in a mount of the volume");
    if meta.is_symlink() {
        symlink(fs::read_link(&object.location)?, to)?;
        return Ok(lchown(to, Some(meta.uid()), Some(meta.gid()))?);
    }
    ensure!(meta.is_file(), "it has no content; create it again with mknod");
    let (from, copy) = (File::open(&object.location)?, File::options().write(true).create_new(true).mode(0o600).open(to)?);
    std::io::copy(&mut &from, &mut &copy)?;
    fchown(&copy, Some(meta.uid()), Some(meta.gid()))?;
    copy.set_permissions(meta.permissions())?;
    let (mut names, mut value) = (vec![0; XATTR_BYTES_MAX], vec![0; XATTR_BYTES_MAX]);
    let listed = flistxattr(&from, &mut names[..])?;
    let is_internal = |name: &[u8]| name.starts_with(b"trusted.brickraft") || name.starts_with(b"trusted.SGI_ACL_");
    for name in names[..listed].split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_internal(name)) {
        let len = fgetxattr(&from, name, &mut value[..])?;
        fsetxattr(&copy, name, &value[..len], XattrFlags::empty())?;
    }
    copy.set_modified(meta.modified()?)?;
    Ok(copy.sync_all()?)
}
