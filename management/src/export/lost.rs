//! An export without some of the volume's groups: what no surviving directory names goes to `lost+found`.
//!
//! Every object that another group names has an entry in its brick's `far` directory. The name itself was in the other group.

use super::{Export, Step};
use anyhow::{Context, Result};
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::stripe::is_chunk;
use std::fs::{DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// In `lost+found`: the paths whose objects were in the missing groups, one a line.
const MISSING_LIST: &str = "missing.txt";

impl Export<'_> {
    /// Exports what the tree below `to` has not reached, and lists what is missing from it.
    pub(super) fn salvage(&mut self, to: &Path) -> Result<()> {
        let dir = lost_and_found(to)?;
        // First the directories whose parent is gone, with all below them. What is left then has lost its last name.
        for only_tops in [true, false] {
            for brick in &self.bricks.all {
                for entry in brick.far_objects().with_context(|| format!("list the objects of {}", brick.path().display()))? {
                    let (gfid, named_by) = entry.with_context(|| format!("list the objects of {}", brick.path().display()))?;
                    if is_hidden(gfid) || self.reached.contains(&gfid) || self.links.contains_key(&gfid) {
                        continue;
                    }
                    // It is exported with its file.
                    if is_chunk(gfid) && self.bricks.find(named_by).is_some() {
                        continue;
                    }
                    let Some(from) = brick.find(gfid) else { continue };
                    let is_dir = from.symlink_metadata().is_ok_and(|meta| meta.is_dir());
                    if !only_tops || (is_dir && self.bricks.find(named_by).is_none()) {
                        // A directory knows its parent, so siblings stay together.
                        let parent = if is_dir { dir.join(format!("parent-{named_by}")) } else { dir.clone() };
                        self.salvage_one(from, gfid, &parent)?;
                    }
                }
            }
        }
        let list = dir.join(MISSING_LIST);
        self.list_missing(to, &list).with_context(|| format!("write {}", list.display()))?;
        self.done.lost_and_found = Some(dir.display().to_string());
        Ok(())
    }

    fn salvage_one(&mut self, from: PathBuf, gfid: Gfid, parent: &Path) -> Result<()> {
        self.reached.insert(gfid);
        self.done.nameless += 1;
        let to = parent.join(gfid.to_string());
        let done = std::fs::create_dir_all(parent).and_then(|()| self.entry(from, &to));
        self.check(&to, done)?;
        self.run()
    }

    fn list_missing(&self, top: &Path, list: &Path) -> io::Result<()> {
        let mut out = BufWriter::new(File::options().write(true).create_new(true).open(list)?);
        for path in &self.missing {
            out.write_all(path.strip_prefix(top).unwrap_or(path).as_os_str().as_bytes())?;
            out.write_all(b"\n")?;
        }
        out.flush()
    }

    /// Making `lost+found` has changed the top directory: it gets the attributes of the volume's root again.
    pub(super) fn restore_root(&mut self, from: &Path, to: &Path) -> Result<()> {
        let meta = Box::new(from.symlink_metadata().with_context(|| from.display().to_string())?);
        self.steps.push(Step::Leave { from: from.to_owned(), meta, to: to.to_owned() });
        self.run()
    }
}

/// An empty `lost+found` in `to`, which only root can enter. If the volume has used that name, `lost+found.1` and so on.
fn lost_and_found(to: &Path) -> Result<PathBuf> {
    let mut dir = to.join("lost+found");
    for number in 1_u64.. {
        let is_empty =
            |dir: &Path| dir.symlink_metadata().is_ok_and(|m| m.is_dir()) && dir.read_dir().is_ok_and(|mut names| names.next().is_none());
        match DirBuilder::new().mode(0o700).create(&dir) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e).with_context(|| format!("create {}", dir.display())),
            Err(_) if !is_empty(&dir) => dir = to.join(format!("lost+found.{number}")),
            _ => break,
        }
    }
    Ok(dir)
}
