//! The log of changes that a primary keeps while buckets are copied to another group ([`Fop::Changes`]).
//!
//! It is in memory only. After a failover, or when it has overflowed, its reader gets `ESTALE` and starts again.

use crate::fop::{Errno, FileKind, Fop, FopResult, Gfid, Reply};
use crate::gate::Span;
use crate::locks::LockTable;
use crate::pointer::bucket_of_name;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// Operations that the reader may be behind.
const OPERATIONS_MAX: usize = 1 << 18;
/// Operations in one answer.
const PAGE_MAX: usize = 1024;

/// What a name stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The object, or the pointer's own gfid.
    pub gfid: Gfid,
    /// The kind of the object.
    pub kind: FileKind,
    /// Of a pointer: the object.
    pub to: Option<Gfid>,
}

impl Entry {
    /// From the answer to a lookup.
    #[must_use]
    pub const fn of(reply: &Reply) -> Option<Self> {
        match *reply {
            Reply::Attr(ref attr) => Some(Self { gfid: attr.gfid, kind: attr.kind, to: None }),
            Reply::Pointer { pointer, to, kind } => Some(Self { gfid: pointer, kind, to: Some(to) }),
            _ => None,
        }
    }

    /// Whether it is a directory itself, and not a pointer to one.
    #[must_use]
    pub fn is_dir(self) -> bool {
        self.kind == FileKind::Dir && self.to.is_none()
    }
}

/// One effect of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A name in a directory, and what it stood for right after the operation.
    Name(Gfid, Bytes, Option<Entry>),
    /// An object's attributes have changed, and perhaps its content in this range (start, end).
    Object(Gfid, Option<(u64, u64)>),
}

/// What mounts use in some buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InUse {
    /// Open files.
    pub open: Vec<Gfid>,
    /// Files that have no name any more, and exist only because they are open.
    pub unlinked: Vec<Entry>,
    /// Files, each with every lock session that has locks on it.
    pub locked: Vec<(Gfid, u64)>,
}

impl InUse {
    /// What is in `span`. `look` answers from the primary's disk.
    ///
    /// # Errors
    /// Those of `look`.
    pub fn of(
        span: Span,
        (open, unlinked): (impl Iterator<Item = Gfid>, Vec<Gfid>),
        locks: &LockTable,
        mut look: impl FnMut(&Fop) -> FopResult,
    ) -> Result<Self, Errno> {
        let is_inside = |gfid: &Gfid| span.has(gfid.bucket());
        let entry = |gfid| Entry::of(&look(&Fop::GetAttr { gfid })?).ok_or(Errno::EIO);
        let locked: BTreeSet<(Gfid, u64)> = locks.among(|gfid| is_inside(&gfid)).map(|(gfid, held)| (gfid, held.hold)).collect();
        Ok(Self {
            open: open.filter(is_inside).collect(),
            unlinked: unlinked.into_iter().filter(is_inside).map(entry).collect::<Result<_, _>>()?,
            locked: locked.into_iter().collect(),
        })
    }
}

/// A page of the log. It ends between two operations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Where the next page begins. Never 0.
    pub next: u64,
    /// In the order in which they happened.
    pub changes: Vec<Change>,
    /// Whether the log has more by now.
    pub more: bool,
    /// Only on the last page.
    pub in_use: InUse,
    /// The primary is new, and mounts may have files open that it does not know of.
    pub more_open: bool,
    /// Mounts have used the group in the last seconds.
    pub has_users: bool,
}

/// See the module's text.
#[derive(Debug)]
pub struct ChangeLog {
    span: Span,
    /// The position of the first operation.
    first: u64,
    operations: VecDeque<Vec<Change>>,
}

impl ChangeLog {
    /// An empty log. `random` keeps its positions apart from those of earlier ones.
    #[must_use]
    pub const fn new(span: Span, random: u64) -> Self {
        Self { span, first: random >> 2 | 1, operations: VecDeque::new() }
    }

    /// Logs a change with `bytes` of data. Names must have been changed already: `look` answers from the primary's disk.
    ///
    /// # Errors
    /// The log is incomplete from now on, and must be dropped.
    pub fn note(&mut self, fop: &Fop, bytes: usize, mut look: impl FnMut(&Fop) -> FopResult) -> Result<(), Errno> {
        if self.names_from_outside(fop) {
            return Err(Errno::EXDEV);
        }
        let mut changes = Vec::new();
        for (parent, name) in fop.names().filter(|(parent, name)| bucket_of_name(*parent, name).is_some_and(|b| self.span.has(b))) {
            let entry = match look(&Fop::Lookup { parent, name: name.clone() }) {
                Err(Errno::ENOENT) => None,
                found => Entry::of(&found?),
            };
            changes.push(Change::Name(parent, name.clone(), entry));
        }
        let object = fop.effects().change().map(|(gfid, change)| (gfid, change.range(bytes as u64)));
        changes.extend(object.filter(|(gfid, _)| self.span.has(gfid.bucket())).map(|(gfid, range)| Change::Object(gfid, range)));
        self.operations.extend((!changes.is_empty()).then_some(changes));
        if self.operations.len() > OPERATIONS_MAX { Err(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Whether an object of these buckets may get a plain name in another bucket, where the reader would not find it. A mount does that
    /// until it learns that the volume has several groups.
    fn names_from_outside(&self, fop: &Fop) -> bool {
        let (inside, dir) = match *fop {
            Fop::MkDir { gfid, parent, .. } | Fop::Create { gfid, parent, .. } | Fop::Link { gfid, parent, .. } => (gfid, parent),
            Fop::Rename { parent, new_parent, .. } if !parent.is_per_group() => (parent, new_parent),
            _ => return false,
        };
        self.span.has(inside.bucket()) && !dir.is_per_group() && !self.span.has(dir.bucket())
    }

    /// The page that begins at `since`; 0: the start. What lies before it is dropped.
    ///
    /// # Errors
    /// `ESTALE`: it is no position of this log.
    pub fn read(&mut self, since: u64) -> Result<Changes, Errno> {
        let seen = if since == 0 { 0 } else { since.wrapping_sub(self.first) };
        let count = usize::try_from(seen).ok().filter(|count| *count <= self.operations.len()).ok_or(Errno::ESTALE)?;
        self.operations.drain(..count);
        self.first += seen;
        let page = self.operations.len().min(PAGE_MAX);
        let changes = self.operations.iter().take(page).flatten().cloned().collect();
        Ok(Changes { next: self.first + page as u64, changes, more: page < self.operations.len(), ..Changes::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_can_be_read_again_until_the_next_one_was_asked_for() {
        let (inside, outside) = (Gfid([1; 16]), Gfid([9; 16]));
        let mut log = ChangeLog::new(Span { first: 0, last: 0x0101 }, 400);
        let start = log.read(0).expect("the start").next;
        for gfid in [inside, outside] {
            log.note(&Fop::Write { gfid, offset: 5 }, 3, |_| Err(Errno::EIO)).expect("room");
        }
        let page = log.read(start).expect("a page");
        assert_eq!(page.changes, [Change::Object(inside, Some((5, 8)))]);
        assert_eq!(log.read(start), Ok(page.clone()));
        assert_eq!(log.read(page.next).map(|page| page.changes), Ok(Vec::new()));
        assert_eq!((log.read(start), log.read(page.next + 1)), (Err(Errno::ESTALE), Err(Errno::ESTALE)));
    }

    #[test]
    fn a_plain_name_outside_of_the_buckets_ends_the_log() {
        let (inside, outside, name) = (Gfid([1; 16]), Gfid([9; 16]), Bytes::from_static(b"a"));
        let note = |fop| ChangeLog::new(Span { first: 0x0101, last: 0x0101 }, 400).note(&fop, 0, |_| Err(Errno::ENOENT));
        let link = |parent| Fop::Link { gfid: inside, parent, name: name.clone() };
        assert_eq!([outside, inside, Gfid::FAR].map(link).map(note), [Err(Errno::EXDEV), Ok(()), Ok(())]);
        let rename = Fop::Rename { parent: inside, name: name.clone(), new_parent: outside, new_name: name.clone(), flags: 0 };
        assert_eq!(note(rename), Err(Errno::EXDEV));
    }
}
