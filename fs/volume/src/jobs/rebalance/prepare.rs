//! Gives pointers to names that have none, though their objects may move without them.

use super::each::{Batch, attributes};
use super::listing::{Key, dir_pages, has_intents, is_stray};
use super::scan::{Found, Scan};
use super::tail::Tail;
use super::{Ledger, Mover, POLL, Trouble};
use crate::config::record::BucketTable;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;
use std::time::Duration;

/// Objects of the buckets that are closed at once, if they are in more than one; and names that are replaced at once.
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
        let (began, client) = (driver::now(), self.group(group)?);
        // Clients may rename a stray name meanwhile, so this goes on until a pass finds none.
        let mut is_clean = false;
        while !std::mem::replace(&mut is_clean, true) {
            let mut strays = BTreeSet::new();
            for dirs in dir_pages(client, span) {
                let mut scan = Scan::of(dirs?);
                while let Some(page) = scan.page(client)? {
                    strays.extend(strays_among(page).map(|(key, _)| key));
                    is_clean &= strays.is_empty();
                    if strays.len() >= OBJECTS {
                        self.settle_names(group, span, table, &std::mem::take(&mut strays))?;
                    }
                }
            }
            self.settle_names(group, span, table, &strays)?;
        }
        self.rest_after_scan(client, began)
    }

    /// Closes the buckets, and replaces those of `names` that are still stray.
    fn settle_names(&self, group: usize, span: Span, table: &BucketTable, names: &BTreeSet<Key>) -> Result<(), Trouble> {
        let (client, mut is_done) = (self.group(group)?, names.is_empty());
        while !is_done {
            // Locks do not keep the gate open for a mover that reads the log.
            Tail::start(client, Span::EMPTY)?;
            self.set_gate(group, table, Some(span))?;
            let settle = || {
                // An intent says what a name is, and must stay right.
                if has_intents(client, span)? {
                    return Ok(false);
                }
                let (mut scan, mut strays) = (Scan::default(), Vec::new());
                scan.add_names(names.iter().cloned());
                while let Some(page) = scan.page(client)? {
                    strays.extend(strays_among(page));
                }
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
        Ok(())
    }
}

fn strays_among(page: Vec<Found>) -> impl Iterator<Item = (Key, Entry)> {
    page.into_iter().map(|found| (found.key, found.entry)).filter(|(key, entry)| is_stray(key, *entry))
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
