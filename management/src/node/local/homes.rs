//! Which file system each brick of this server lies on, remembered in the data directory (FORMAT.md, "data directory").
//!
//! The directory that a disk is mounted on is there without the disk too, and empty. A brick that finds itself empty is healed;
//! in that directory it would be healed onto the wrong disk, and be hidden once the right one is back. So it starts anew only
//! where it lay before.

use crate::node::context::member_dir;
use brickraft_brick::replica::BrickId;
use brickraft_brick::store::Place;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A brick's file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Home {
    /// Where it is mounted.
    mount: PathBuf,
    /// Its id, as statvfs(3) gives it.
    file_system: u64,
}

/// What there is where a brick's identity should be.
#[derive(Clone, Copy, Debug)]
struct Found {
    /// `.brickraft` is there.
    marked: bool,
    /// Nothing is there.
    empty: bool,
}

/// The memory of all bricks.
pub struct Homes {
    dir: PathBuf,
}

impl Homes {
    /// In a server's data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: member_dir(data_dir).join("bricks") }
    }

    fn file(&self, brick: BrickId) -> PathBuf {
        self.dir.join(format!("{brick:016x}.json"))
    }

    fn known(&self, brick: BrickId) -> Option<Home> {
        serde_json::from_slice(&std::fs::read(self.file(brick)).ok()?).ok()
    }

    /// The brick is at `place`, with its identity.
    pub fn remember(&self, brick: BrickId, place: &Place) {
        let write = || -> io::Result<()> {
            let home = here(place)?;
            if self.known(brick).as_ref() == Some(&home) {
                return Ok(());
            }
            std::fs::create_dir_all(&self.dir)?;
            let new = self.file(brick).with_extension("new");
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec_pretty(&home)?)?;
            file.sync_all()?;
            std::fs::rename(new, self.file(brick))
        };
        if let Err(error) = write() {
            tracing::warn!(path = %place.path.display(), %error, "cannot record the brick's file system");
        }
    }

    /// The brick's volume is gone.
    pub fn forget(&self, brick: BrickId) {
        let _ = std::fs::remove_file(self.file(brick));
    }

    /// Where the brick's disk is mounted, when that is known and not where `place` lies.
    pub fn elsewhere(&self, brick: BrickId, place: &Place) -> Option<PathBuf> {
        self.known(brick).map(|home| home.mount).filter(|mount| *mount != place.mount)
    }

    /// Whether the brick may start anew, as an empty one, at `place`, where it is not.
    pub fn may_start_anew(&self, brick: BrickId, place: &Place) -> Result<(), String> {
        let home = here(place).map_err(|e| format!("{}: cannot identify its file system: {e}", place.path.display()))?;
        let mut entries = std::fs::read_dir(&place.path).map(|all| all.filter_map(Result::ok).map(|e| e.file_name())).ok();
        let found = Found {
            marked: place.path.join(".brickraft").is_dir(),
            empty: entries.as_mut().is_none_or(|all| all.all(|name| name == "lost+found")),
        };
        let known = self.known(brick);
        decide(known.as_ref(), &home, found).map_err(|why| format!("{}: {why}", place.path.display()))?;
        if entries.is_none() {
            let path = place.path.display();
            return Err(format!("{path} is missing; create it (mkdir {path}) to start an empty brick there and heal it"));
        }
        Ok(())
    }
}

fn here(place: &Place) -> io::Result<Home> {
    let file_system = rustix::fs::statvfs(&place.mount)?.f_fsid;
    Ok(Home { mount: place.mount.clone(), file_system })
}

fn decide(known: Option<&Home>, home: &Home, found: Found) -> Result<(), String> {
    const ANEW: &str = "to start an empty brick in this directory and heal it, create .brickraft in it (mkdir)";
    match known {
        _ if found.marked => Ok(()),
        None => Err(format!("no brick found: is its disk mounted? ({ANEW})")),
        Some(k) if k.mount != home.mount => {
            Err(format!("its disk is missing: mount it at {}, and the brick starts automatically ({ANEW})", k.mount.display()))
        }
        Some(k) if k.file_system != home.file_system && !found.empty => {
            Err(format!("a different, non-empty disk is mounted at {} ({ANEW})", k.mount.display()))
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brick_starts_anew_only_where_it_lay() {
        let home = |mount: &str, file_system| Home { mount: mount.into(), file_system };
        let (empty, files) = (Found { marked: false, empty: true }, Found { marked: false, empty: false });
        let known = home("/disk", 1);
        let decide = |known: Option<&Home>, now: Home, found| decide(known, &now, found);
        assert!(decide(Some(&known), home("/disk", 1), files).is_ok(), "somebody removed what was ours");
        assert!(decide(Some(&known), home("/disk", 2), empty).is_ok(), "a new disk in the old one's place");
        assert!(decide(Some(&known), home("/disk", 2), files).expect_err("somebody else's").contains("a different"));
        assert!(decide(Some(&known), home("/", 3), empty).expect_err("not mounted").contains("mount it at /disk"));
        assert!(decide(None, home("/", 3), empty).expect_err("not known").contains("mounted?"));
        assert!(decide(Some(&known), home("/", 3), Found { marked: true, empty: true }).is_ok(), "the operator said so");
    }

    #[test]
    fn what_was_remembered_is_known_after_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = Place { path: dir.path().join("brick"), mount: "/".into() };
        let homes = Homes::new(dir.path());
        assert!(homes.known(7).is_none());
        homes.remember(7, &place);
        assert_eq!(Homes::new(dir.path()).known(7), Some(here(&place).expect("/")));
        homes.forget(7);
        assert!(homes.known(7).is_none());
    }
}
