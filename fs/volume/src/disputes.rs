//! Names that are not what this mount's applications believe, because a rename or creation that had succeeded was put aside.
//!
//! After `mv log log.1`, an application would truncate the old log. After creating a lock file, it would remove another host's. So the
//! first call that removes or replaces such a name, or overwrites its file, fails with `EIO`.

use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr};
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
}

/// See the module's text. It costs no lock until changes have been put aside.
#[derive(Debug, Default)]
pub(crate) struct Disputes(OnceLock<Mutex<Table>>);

impl Disputes {
    /// Changes were put aside. `names` has the disputed names, if any, each with the object that is really behind it.
    pub(crate) fn add(&self, names: Vec<(Name, Gfid)>) {
        let table = &mut *self.0.get_or_init(Mutex::default).lock().expect("no panic holds it");
        if table.by_name.len().max(table.by_object.len()) >= NAMES_MAX {
            *table = Table::default();
        }
        table.by_object.extend(names.iter().map(|(name, object)| (*object, name.clone())));
        table.by_name.extend(names);
    }

    /// Whether this mount has ever put changes aside.
    pub(crate) fn have_occurred(&self) -> bool {
        self.0.get().is_some()
    }

    /// Fails, and ends the dispute, if `fop` would destroy something that is disputed.
    pub(crate) fn check(&self, fop: &Fop) -> Result<(), Errno> {
        let Some(mut table) = self.0.get().map(|table| table.lock().expect("no panic holds it")) else { return Ok(()) };
        let names: Vec<Name> = match fop {
            Fop::Rename { .. } | Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. } => {
                fop.names().map(|(dir, name)| (dir, name.clone())).collect()
            }
            Fop::Write { gfid, .. } | Fop::Fallocate { gfid, .. } | Fop::SetAttr { gfid, set: SetAttr { size: Some(_), .. } } => {
                table.by_object.remove(gfid).into_iter().collect()
            }
            _ => return Ok(()),
        };
        let objects: Vec<Gfid> = names.iter().filter_map(|name| table.by_name.remove(name)).collect();
        objects.iter().for_each(|object| drop(table.by_object.remove(object)));
        if objects.is_empty() { Ok(()) } else { Err(Errno::EIO) }
    }
}
