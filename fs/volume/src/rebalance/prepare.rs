//! Gives pointers to names that have none, though their objects may move without them.

use super::each::{Batch, attributes};
use super::listing::{FarNames, Key, Listing, has_intents};
use super::tail::Tail;
use super::{Ledger, Mover, POLL, Trouble};
use crate::record::BucketTable;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use std::time::Duration;

/// Objects of the buckets that are closed at once, if they are in more than one.
const OBJECTS: usize = 2000;

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Makes all names in a group such that each bucket can move by itself.
    pub(super) fn prepare(&self, group: usize, table: &BucketTable) -> Result<(), Trouble> {
        let mut next = Some(0);
        while let Some(first) = next {
            let last = self.piece(group, Span { first, last: u16::MAX }, OBJECTS)?;
            self.settle(group, Span { first, last }, table)?;
            next = last.checked_add(1);
        }
        Ok(())
    }

    /// The same for the directories of some buckets of a group.
    pub(super) fn settle(&self, group: usize, span: Span, table: &BucketTable) -> Result<(), Trouble> {
        let began = driver::now();
        let client = self.group(group)?;
        let look = || Listing::read(client, span, &FarNames::new()).map(|listing| listing.strays());
        let mut is_done = look()?.is_empty();
        while !is_done {
            // Locks do not keep the gate open for a mover that reads the log.
            Tail::start(client, Span::EMPTY)?;
            self.set_gate(group, table, Some(span))?;
            let settle = || {
                // An intent says what a name is, and must stay right.
                if has_intents(client, span)? {
                    return Ok(false);
                }
                let strays = look()?;
                let mut parents: Vec<Fop> = strays.iter().map(|((gfid, _), _)| Fop::GetAttr { gfid: *gfid }).collect();
                parents.dedup();
                let parents = attributes(client, &parents)?;
                self.keeping_times(group, &parents.iter().flatten().collect::<Vec<_>>(), || point_all(client, &strays)).map(|()| true)
            };
            is_done = self.reopen(group, table, settle())?;
            if !is_done {
                thread::sleep(POLL);
                self.ledger.rest(Duration::ZERO)?;
            }
        }
        self.rest_after_scan(client, began)
    }
}

/// Puts a pointer in the place of each name, and the object where it points to.
fn point_all<V: Translator>(group: &V, strays: &[(Key, Entry)]) -> Result<(), Trouble> {
    let mut batch = Batch::new(group);
    for ((dir, name), Entry { gfid: object, kind, .. }) in strays {
        let mut own = Gfid::in_bucket(dir.bucket(), driver::random());
        let (parent, stand) = (Gfid::FAR, far_name(*object, if *kind == FileKind::Dir { *dir } else { own }));
        // One that was interrupted may have left it there.
        if let Ok((Reply::Pointer { pointer, .. }, _)) =
            group.call_as(&Caller::process(), &Fop::Lookup { parent, name: stand.clone() }, &[])
        {
            own = pointer;
        }
        batch.push(Fop::Point { parent, name: stand.clone(), gfid: own, to: *object, kind: *kind })?;
        batch.push(Fop::Rename { parent, name: stand, new_parent: *dir, new_name: name.clone(), flags: RENAME_EXCHANGE })?;
    }
    Ok(batch.send()?)
}
