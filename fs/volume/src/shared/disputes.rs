//! Names that are not what this mount's applications believe, because a rename or creation that had succeeded was put aside.
//!
//! After `mv log log.1`, an application would truncate the old log. After creating a lock file, it would remove another host's. So the
//! first call that removes or replaces such a name, or overwrites its file, fails with `EIO`.

use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, RENAME_NOREPLACE};
use brickraft_vocabulary::internal::effects::{Change, Effects};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Many times the changes that a mount defers for one group.
const NAMES_MAX: usize = 1 << 16;

type Name = (Gfid, Bytes);

#[derive(Debug, Default)]
struct Table {
    by_name: BTreeMap<Name, Gfid>,
    by_object: BTreeMap<Gfid, Name>,
    /// For each object whose creation was refused, the one that has its name. Paths below it lead there.
    winners: BTreeMap<Gfid, Gfid>,
}

impl Table {
    fn clear_if_full(&mut self) {
        if self.by_name.len().max(self.by_object.len()).max(self.winners.len()) >= NAMES_MAX {
            *self = Self::default();
        }
    }
}

/// See the module's text. It costs no lock until changes have been put aside.
#[derive(Debug, Default)]
pub(crate) struct Disputes(OnceLock<Mutex<Table>>);

impl Disputes {
    /// These changes were put aside. `look_up` finds the object that really has a name.
    pub(crate) fn add<'a>(&self, refused: impl Iterator<Item = &'a Fop>, look_up: impl Fn(Gfid, &Bytes) -> Option<Gfid>) {
        let table = || self.0.get_or_init(Mutex::default).lock().expect("no panic holds it");
        table().clear_if_full();
        for fop in refused {
            let count = match fop {
                Fop::Rename { flags, .. } => 1 + usize::from(flags & RENAME_NOREPLACE != 0),
                _ => fop.creates().iter().len(),
            };
            for (dir, name) in fop.names().take(count).filter(|(dir, _)| !dir.is_per_group()) {
                let dir = table().winners.get(&dir).copied().unwrap_or(dir);
                let Some(object) = look_up(dir, name) else { continue };
                let mut table = table();
                table.by_name.insert((dir, name.clone()), object);
                table.by_object.insert(object, (dir, name.clone()));
                table.winners.extend(fop.creates().map(|(_, own)| (own, object)));
            }
        }
    }

    /// Whether this mount has ever put changes aside.
    pub(crate) fn have_occurred(&self) -> bool {
        self.0.get().is_some()
    }

    /// Fails, and ends the dispute, if `fop` would destroy something that is disputed.
    pub(crate) fn check(&self, fop: &Fop) -> Result<(), Errno> {
        let Some(mut table) = self.0.get().map(|table| table.lock().expect("no panic holds it")) else { return Ok(()) };
        let names: Vec<Name> = match fop.effects() {
            effects if effects.removes_names() => fop.names().map(|(dir, name)| (dir, name.clone())).collect(),
            Effects::Change(_, Change::Append) => return Ok(()),
            Effects::Change(gfid, change) if change.range(0).is_some() => table.by_object.remove(&gfid).into_iter().collect(),
            _ => return Ok(()),
        };
        let objects: Vec<Gfid> = names.iter().filter_map(|name| table.by_name.remove(name)).collect();
        objects.iter().for_each(|object| drop(table.by_object.remove(object)));
        if objects.is_empty() { Ok(()) } else { Err(Errno::EIO) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_below_a_refused_directory_is_guarded_once() {
        let (disputes, [own, theirs, file]) = (Disputes::default(), [3, 4, 5].map(|byte| Gfid([byte; 16])));
        let refused = [
            Fop::MkDir { parent: Gfid::ROOT, name: "dir".into(), gfid: own, mode: 0, uid: 0, gid: 0 },
            Fop::Rename { parent: own, name: "new".into(), new_parent: own, new_name: "file".into(), flags: RENAME_NOREPLACE },
        ];
        disputes.add(refused.iter(), |dir, name| (name == "dir").then_some(theirs).or((dir == theirs && name == "file").then_some(file)));
        let remove = |name: &'static str| disputes.check(&Fop::Unlink { parent: theirs, name: name.into() });
        assert_eq!(["other", "file", "file"].map(remove), [Ok(()), Err(Errno::EIO), Ok(())]);
    }
}
