//! Finds the paths of objects for messages to the operator, with bounded effort.

use super::Cx;
use crate::heal;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Most directory entries that are searched in all. Each costs some microseconds, and requests wait meanwhile.
const NAMES_MAX: usize = 8192;
/// Most entries that are searched for one object.
const NAMES_EACH_MAX: usize = 2048;
/// No path is that deep.
const DEPTH_MAX: usize = 4096;

/// A directory, and a name in it.
pub type Place = (Gfid, Bytes);

/// Caches directories and counts the effort over several lookups.
#[derive(Default)]
pub struct Names {
    /// Paths of directories; `None`: it has none.
    dirs: BTreeMap<Gfid, Option<String>>,
    looked: usize,
}

impl Names {
    /// The path of an object as users see it, if that is cheap to find out: a file lies in the bucket of the directory in which
    /// it was made. Else its gfid. `place`: where it is or was, if that is known.
    pub fn name_of(&mut self, cx: &mut Cx, gfid: Gfid, place: Option<Place>) -> String {
        if gfid == Gfid::ROOT {
            return "/".to_owned();
        }
        let found = place.or_else(|| match cx.store.heal_stat(gfid) {
            Ok((_, Some(heal::Place::At { parent, name }))) => Some((parent, name)),
            Ok((_, None)) => self.parent_of(cx, gfid),
            _ => None,
        });
        let path = found.and_then(|(parent, name)| Some(format!("{}/{}", self.dir_path(cx, parent)?, printable(&name))));
        path.unwrap_or_else(|| format!("<gfid:{gfid}>"))
    }

    /// Without a slash at its end, so empty for the root.
    fn dir_path(&mut self, cx: &mut Cx, dir: Gfid) -> Option<String> {
        let (mut above, mut at) = (Vec::new(), dir);
        let mut path = loop {
            if at == Gfid::ROOT {
                break Some(String::new());
            }
            if let Some(known) = self.dirs.get(&at) {
                break known.clone();
            }
            match cx.store.heal_stat(at) {
                Ok((_, Some(heal::Place::At { parent, name }))) if above.len() < DEPTH_MAX => {
                    above.push((at, name));
                    at = parent;
                }
                _ => break None,
            }
        };
        for (dir, name) in above.into_iter().rev() {
            path = path.map(|path| format!("{path}/{}", printable(&name)));
            self.dirs.insert(dir, path.clone());
        }
        path
    }

    /// Searches the directories of the file's bucket.
    pub fn parent_of(&mut self, cx: &mut Cx, gfid: Gfid) -> Option<Place> {
        let mut left = NAMES_EACH_MAX.min(NAMES_MAX.checked_sub(self.looked)?);
        let mut dirs = cx.store.sample_objects(gfid.bucket(), left).ok()?;
        dirs.push(Gfid::ROOT);
        for dir in dirs {
            self.looked += 1;
            left = left.checked_sub(1)?;
            let mut cookie = 0;
            while let Ok((entries, next)) = cx.store.heal_entries(dir, cookie, NAMES_EACH_MAX) {
                if let Some(found) = entries.iter().find(|e| e.gfid == gfid) {
                    return Some((dir, found.name.clone()));
                }
                self.looked += entries.len();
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

/// The paths of these objects as users see them, where they are cheap to find out; else `<gfid:...>`.
pub fn paths(cx: &mut Cx, objects: &[Gfid]) -> Vec<String> {
    let mut names = Names::default();
    objects.iter().map(|&gfid| names.name_of(cx, gfid, None)).collect()
}

/// Reports something about this brick's copy of a file, by its path.
pub fn note_about(cx: &mut Cx, gfid: Gfid, what: &str) {
    let path = paths(cx, &[gfid]).concat();
    cx.note_damage(format!("{path} on brick {:016x} {what}", cx.brick));
}

/// Escapes control characters.
fn printable(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    if name.chars().any(char::is_control) { name.escape_debug().to_string() } else { name.into_owned() }
}
