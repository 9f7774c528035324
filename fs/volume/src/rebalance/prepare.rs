//! Gives pointers to names that have none, though their objects may move without them.

use super::picture::{FarLinks, Picture, Stray};
use super::{Ledger, Mover, Trouble};
use crate::record::{BucketTable, VolumeRecord};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use std::time::Duration;

/// Objects of the buckets that are closed at once, if they are in more than one.
const OBJECTS: usize = 400;
/// Mounts that know the volume as one of a single group hear of the others within so long.
const HEARD: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 12 });

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Makes all names of a volume that began with one group such that each bucket can move by itself.
    pub(super) fn prepare(&self, volume: &VolumeRecord) -> Result<(), Trouble> {
        thread::sleep(HEARD);
        for group in volume.group_numbers() {
            let mut next = Some(0);
            while let Some(first) = next {
                let last = self.piece(group, Span { first, last: u16::MAX }, OBJECTS)?;
                self.settle(group, Span { first, last }, &volume.buckets)?;
                next = last.checked_add(1);
            }
        }
        Ok(())
    }

    /// The same for the directories of some buckets of a group.
    pub(super) fn settle(&self, group: usize, span: Span, table: &BucketTable) -> Result<(), Trouble> {
        let began = driver::now();
        let look = || Picture::read(self.group(group)?, span, &FarLinks::new()).map_err(Trouble::from);
        if !look()?.strays.is_empty() {
            self.set_gate(group, table, Some(span))?;
            let settled = look().and_then(|Picture { strays, objects, .. }| {
                let dirs: Vec<_> = strays.iter().filter_map(|stray| objects.get(&stray.dir)).map(|(attr, _)| attr).collect();
                self.keeping_times(group, &dirs, || strays.iter().try_for_each(|stray| self.point(group, stray)))
            });
            self.reopen(group, table, settled)?;
        }
        self.ledger.rest(driver::since(began))
    }

    /// Puts a pointer in the place of a name, and the object where it points to.
    fn point(&self, group: usize, Stray { dir, name, object, kind }: &Stray) -> Result<(), Trouble> {
        let group = self.group(group)?;
        let mut own = Gfid::in_bucket(dir.bucket(), driver::random());
        let stand = far_name(*object, if *kind == FileKind::Dir { *dir } else { own });
        let (parent, new_parent) = (Gfid::FAR, *dir);
        // One that was interrupted may have left it there.
        if let Ok((Reply::Pointer { pointer, .. }, _)) =
            group.call_as(&Caller::process(), &Fop::Lookup { parent, name: stand.clone() }, &[])
        {
            own = pointer;
        }
        group.call_as(&Caller::process(), &Fop::Point { parent, name: stand.clone(), gfid: own, to: *object, kind: *kind }, &[])?;
        group.call_as(
            &Caller::process(),
            &Fop::Rename { parent, name: stand, new_parent, new_name: name.clone(), flags: RENAME_EXCHANGE },
            &[],
        )?;
        Ok(())
    }
}
