//! Verifies that each object of a move has all its names at the target. A walk of the directories misses an object whose name is in
//! another bucket, or in `FAR` and not known to the mover.

use super::each::{attributes, find_all};
use super::listing::objects_after;
use super::mirror::BATCH_NAMES;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::pointer::POINTER_ID;
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;

/// With more suspects than this, the audit fails without visiting the other objects.
const SUSPECTS_MAX: usize = 4096;

/// One pass over the source's objects.
#[derive(Default)]
pub(super) struct Audit {
    after: Option<Gfid>,
    /// All objects were visited.
    pub(super) is_complete: bool,
    /// Objects that lacked a name. Clients may have been changing them, so each step compares them again.
    pub(super) suspects: Vec<Gfid>,
}

impl Audit {
    pub(super) const fn has_more(&self) -> bool {
        !self.is_complete && self.suspects.len() <= SUSPECTS_MAX
    }

    /// The source's attributes of the suspects and of the next objects.
    pub(super) fn read<V: Translator>(&mut self, source: &V, span: Span) -> Result<Vec<Attr>, Errno> {
        let mut page = if self.is_complete { Vec::new() } else { objects_after(source, span, self.after)? };
        page.truncate(BATCH_NAMES);
        (self.after, self.is_complete) = (page.last().map(|(gfid, ..)| *gfid), page.is_empty());
        let all = self.suspects.iter().chain(page.iter().map(|(gfid, ..)| gfid));
        let queries: Vec<Fop> = all.map(|&gfid| Fop::GetAttr { gfid }).collect();
        // The group's gate is an object without a bucket.
        let may_be_gate =
            |attr: &Attr| attr.kind == FileKind::Symlink && attr.uid == POINTER_ID && attr.gfid.bucket() == Gfid::FAR.bucket();
        Ok(attributes(source, &queries)?.into_iter().flatten().filter(|attr| !may_be_gate(attr)).collect())
    }

    /// Compares them with the target. `named`: the objects that got a name in between, which could hide a missing one.
    pub(super) fn compare<V: Translator>(&mut self, target: &V, objects: &[Attr], named: &BTreeSet<Gfid>) -> Result<(), Errno> {
        let names = |attr: &Attr| if attr.kind == FileKind::Dir { 1 } else { attr.nlink };
        let copies = find_all(target, objects.iter().map(|attr| Fop::GetAttr { gfid: attr.gfid }))?;
        let copied = copies.iter().map(|copy| if let Some(Reply::Attr(copy)) = copy { names(copy) } else { 0 });
        let lacking = objects.iter().zip(copied).filter(|(attr, copied)| *copied < names(attr) || named.contains(&attr.gfid));
        self.suspects = lacking.map(|(attr, _)| attr.gfid).collect();
        Ok(())
    }
}
