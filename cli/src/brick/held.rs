//! `brick held`.

use crate::Context_;
use anyhow::{Context, Result, ensure};
use brickraft_fs::store::{HeldObject, PlainBrick};
use brickraft_fs::volume::ClientOptions;
use brickraft_management::client;
use brickraft_management::export::restore_held;
use brickraft_management::speaker::Speaker;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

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
            return restore(c, &self.brick, object, to).with_context(|| format!("copy {} to {}", object.location.display(), to.display()));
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

fn restore(c: &Context_, brick: &Path, object: &HeldObject, to: &Path) -> Result<()> {
    let is_in_brick = std::path::absolute(to)?.ancestors().any(|dir| PlainBrick::look(dir).is_ok());
    ensure!(!is_in_brick, "that is a brick's directory; name a path in a mount of the volume");
    let credential = if let Speaker::With(credential) = &c.speaker { Some(credential.clone()) } else { None };
    let connect = |volume: &str| Ok(client::open(std::slice::from_ref(&c.server), volume, ClientOptions::default(), credential)?);
    restore_held(brick, &object.location, to, connect)?;
    if object.location.symlink_metadata()?.is_file() {
        File::open(to)?.sync_all()?;
        let is_damaged = PlainBrick::contradicts_attributes(&File::open(&object.location)?)?;
        ensure!(!is_damaged, "the copy is complete, but the held file does not match its checksums, so some of its bytes are wrong");
    }
    Ok(())
}
