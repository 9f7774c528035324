//! Which directories a caller may have an agent read and change.
//!
//! Anyone can join a pool that is not secured, and then secure it. So no right within the pool opens a server's other files.

use super::tree::Tree;
use crate::format::{Format, LOST_AND_FOUND, WORK};
use anyhow::{Result, ensure};
use brickraft_brick::store::PRIVATE_DIR;
use brickraft_vocabulary::fop::Gfid;
use rustix::fs::FileType;

/// The directories that are open to a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Bricks, ours or GlusterFS's, and empty directories, which `volume create` would take too.
    Bricks,
    /// Any directory. For root on the agent's own machine.
    Everything,
}

impl Reach {
    /// A brick is known by the ID of its root. Nothing inside it is proof, because a caller can create subdirectories anywhere.
    pub(super) fn check(self, tree: &Tree<'_>) -> Result<()> {
        let root = tree.object(b"", FileType::Directory)?;
        let is_brick_of = |format: Format| root.get(format.id_xattr()).is_ok_and(|id| id.starts_with(&Gfid::ROOT.0));
        ensure!(
            self == Self::Everything
                || is_brick_of(Format::Gluster)
                || is_brick_of(Format::Brickraft)
                || tree.names(b"")?.iter().all(|name| [WORK, LOST_AND_FOUND, PRIVATE_DIR].contains(&&name[..])),
            "it is neither empty nor a brick. To adopt its files, run this command as root on that server"
        );
        Ok(())
    }
}
