//! Reads a primary's log of changes ([`brickraft_vocabulary::changes`]).

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::{Change, Changes};
use brickraft_vocabulary::fop::{Errno, Fop, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::translator::Translator;

/// A position in the log. A group keeps one log at a time.
pub(super) struct Tail<'a, V> {
    group: &'a V,
    span: Span,
    next: u64,
}

/// Whether mounts have used the group lately; true if the query fails. It replaces the group's change log with an empty one.
pub(super) fn has_users<V: Translator>(group: &V) -> bool {
    Tail { group, span: Span::EMPTY, next: 0 }.read(drop).map_or(true, |page| page.has_users)
}

impl<'a, V: Translator> Tail<'a, V> {
    /// Has the group log the changes in `span` from now on.
    pub(super) fn start(group: &'a V, span: Span) -> Result<Self, Errno> {
        let mut this = Self { group, span, next: 0 };
        this.read(drop).map(|_| this)
    }

    /// Passes on all changes since the last call. The last page, which tells the open files.
    ///
    /// # Errors
    /// `ESTALE`: some changes were not logged.
    pub(super) fn read(&mut self, mut each: impl FnMut(Change)) -> Result<Changes, Errno> {
        loop {
            let fop = Fop::Changes { first: self.span.first, last: self.span.last, since: self.next };
            let (Reply::Changes(mut page), _) = self.group.call_as(&Caller::process(), &fop, &[])? else { return Err(Errno::EIO) };
            self.next = page.next;
            page.changes.drain(..).for_each(&mut each);
            if !page.more {
                return Ok(*page);
            }
        }
    }
}
