//! Objects that a brick's disk does not take (or that this one's does not give): each is named to the operator, all others
//! are healed, and after a pause the brick is tried again. And how objects are named.

use super::types::BrickId;
use super::{Disk, ReplicaCore};
use crate::heal;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Between two tries at least: what is missing is often room, which comes when somebody removes files.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// And at most. In between, a heal takes no more than a third of the time.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Objects that are named; the others are counted.
const NAMED_MAX: usize = 8;
/// Names that are looked through for those of objects: each costs some microseconds, and requests wait meanwhile.
const NAMES_MAX: usize = 8192;
/// Of one object's.
const NAMES_EACH_MAX: usize = 2048;
/// No path is that deep.
const DEPTH_MAX: usize = 4096;

/// A directory, and a name in it.
pub(super) type Place = (Gfid, Bytes);

/// What was found out while objects were named.
#[derive(Default)]
pub(super) struct Names {
    /// Paths of directories; `None`: it has none.
    dirs: BTreeMap<Gfid, Option<String>>,
    looked: usize,
}

/// What the last heal of a brick left undone.
pub(super) struct Unhealed {
    pub what: String,
    pub count: u64,
    /// When the next one may begin.
    pub again: Time,
}

/// Why an object was not copied. A limit of the file system is named as such, since waiting does not help there.
fn reason(e: Errno) -> String {
    let limit = match e {
        Errno::ENAMETOOLONG => Some("name or symbolic link too long"),
        Errno::EFBIG => Some("file too large"),
        Errno::EMLINK => Some("too many hard links"),
        Errno::E2BIG => Some("extended attributes too large"),
        Errno::ERANGE => Some("timestamp or extended attribute out of range"),
        _ => None,
    };
    if let Some(limit) = limit {
        return format!("{limit} for the brick's file system");
    }
    let text = e.to_string();
    text.split_once(" (os error").map_or(text.as_str(), |(words, _)| words).to_owned()
}

impl<S: Disk> ReplicaCore<S> {
    /// A heal that began at `began` ended without these.
    pub(super) fn note_unhealed(&mut self, brick: BrickId, began: Time, refused: &[(Gfid, Errno)]) {
        let mut names = Names::default();
        let named = refused.iter().take(NAMED_MAX).map(|&(g, e)| format!("{} ({})", self.name_of(&mut names, g, None), reason(e)));
        let named: Vec<_> = named.collect();
        let more = refused.len() - named.len();
        let mut what = format!("cannot copy {}", named.join(", "));
        if more > 0 {
            what.push_str(&format!(" and {more} more"));
        }
        if self.p.unhealed.get(&brick).is_none_or(|u| u.what != what) {
            tracing::warn!(brick, "{what}; all else is healed, and this is tried again");
        }
        let pause = (self.now.since(began) * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.p.unhealed.insert(brick, Unhealed { what, count: refused.len() as u64, again: self.now.after(pause) });
    }

    /// The paths of these objects as users see them, where they are cheap to find out; else `<gfid:...>`.
    pub fn paths(&mut self, objects: &[Gfid]) -> Vec<String> {
        let mut names = Names::default();
        objects.iter().map(|&gfid| self.name_of(&mut names, gfid, None)).collect()
    }

    /// The path of an object as users see it, if that is cheap to find out: a file lies in the bucket of the directory in which
    /// it was made. Else its gfid. `place`: where it is or was, if that is known.
    pub(super) fn name_of(&mut self, names: &mut Names, gfid: Gfid, place: Option<Place>) -> String {
        if gfid == Gfid::ROOT {
            return "/".to_owned();
        }
        let found = place.or_else(|| match self.store.heal_stat(gfid) {
            Ok((_, Some(heal::Place::At { parent, name }))) => Some((parent, name)),
            Ok((_, None)) => self.parent_of(names, gfid),
            _ => None,
        });
        let path = found.and_then(|(parent, name)| Some(format!("{}/{}", self.dir_path(names, parent)?, printable(&name))));
        path.unwrap_or_else(|| format!("<gfid:{gfid}>"))
    }

    /// Without a slash at its end, so empty for the root.
    fn dir_path(&mut self, names: &mut Names, dir: Gfid) -> Option<String> {
        let (mut above, mut at) = (Vec::new(), dir);
        let mut path = loop {
            if at == Gfid::ROOT {
                break Some(String::new());
            }
            if let Some(known) = names.dirs.get(&at) {
                break known.clone();
            }
            match self.store.heal_stat(at) {
                Ok((_, Some(heal::Place::At { parent, name }))) if above.len() < DEPTH_MAX => {
                    above.push((at, name));
                    at = parent;
                }
                _ => break None,
            }
        };
        for (dir, name) in above.into_iter().rev() {
            path = path.map(|path| format!("{path}/{}", printable(&name)));
            names.dirs.insert(dir, path.clone());
        }
        path
    }

    fn parent_of(&mut self, names: &mut Names, gfid: Gfid) -> Option<Place> {
        let mut left = NAMES_EACH_MAX.min(NAMES_MAX.checked_sub(names.looked)?);
        let mut dirs = self.store.heal_objects(gfid.bucket(), None, left).ok()?;
        dirs.push(Gfid::ROOT);
        for dir in dirs {
            names.looked += 1;
            left = left.checked_sub(1)?;
            let mut cookie = 0;
            while let Ok((entries, next)) = self.store.heal_entries(dir, cookie, NAMES_EACH_MAX) {
                if let Some(found) = entries.iter().find(|e| e.gfid == gfid) {
                    return Some((dir, found.name.clone()));
                }
                names.looked += entries.len();
                left = left.checked_sub(entries.len())?;
                cookie = next;
                if next == 0 {
                    break;
                }
            }
        }
        None
    }
}

/// On one line, whatever it holds.
fn printable(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    if name.chars().any(char::is_control) { name.escape_debug().to_string() } else { name.into_owned() }
}
