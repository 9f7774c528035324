//! Renames that one group cannot do in one step: what is to be locked and checked. [`Plan`] says what is then committed.

use super::Namespace;
use crate::distribute::CHANGED;
use crate::distribute::pointers::{At, Named, Pointer};
use crate::distribute::routing::requests::{Fenced, erase};
use crate::distribute::transactions::commit::Plan;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, RENAME_EXCHANGE, RENAME_KEEP_PARENT, RENAME_NOREPLACE, Reply};
use brickraft_vocabulary::intent::{Holder, Intent, Part, Slot, Transaction, UNCACHED, token};
use brickraft_vocabulary::translator::Translator;

impl Named {
    /// The locked names of this object. `staged` takes its name; `next` is that of [`Holder`].
    fn slots(&self, at: At<'_>, staged: Option<Gfid>, next: Option<Gfid>) -> Vec<Slot> {
        let (gfid, is_dir) = (self.attr.gfid, self.is_dir());
        let object = Some(Holder { gfid, is_dir, next });
        let name = Slot { parent: at.parent, name: at.name.clone(), holder: object, staged };
        let Some(own) = self.pointer else { return vec![name] };
        let stand = Pointer { own, to: gfid, kind: self.attr.kind }.stand(at.parent);
        let pointer = Some(Holder { gfid: own, is_dir: false, next: None });
        vec![Slot { holder: pointer, ..name }, Slot { parent: Gfid::FAR, name: stand, holder: object, staged: None }]
    }

    fn pointer_in(&self, dir: Gfid, id: Transaction, index: u8) -> Pointer {
        Pointer::in_dir(dir, id.gfid(dir.bucket(), index), self.attr.gfid, self.attr.kind)
    }
}

impl<V: Translator> Namespace<V> {
    pub(crate) fn rename(&self, caller: &Caller, from: At<'_>, to: At<'_>, flags: u32) -> Result<(), Errno> {
        let within = from.parent.bucket() == to.parent.bucket();
        // It may replace something that is durable.
        self.transactions
            .settle(caller, |new| matches!(&new.part, Part::Create(link) if (link.parent, &link.name) == (from.parent, from.name)))?;
        self.transactions.retry(caller, || {
            if within {
                match self.router.ask(caller, from.parent, &from.rename(to, flags | RENAME_KEEP_PARENT)) {
                    Err(Errno::EREMOTE) => {}
                    other => return other.map(drop),
                }
            }
            caller.waits()?;
            let (source, target) = (self.look(caller, from)?, self.look_for(caller, to)?);
            self.router.check_same_project(caller, from.parent, to.parent)?;
            match (&target, flags) {
                (_, 3..) => Err(Errno::EINVAL),
                (None, RENAME_EXCHANGE) => Err(Errno::ENOENT),
                // Two names of one file both stay (rename(2)). But another mount may have made this rename between the lookups.
                (Some(target), _) if target.attr.gfid == source.attr.gfid => {
                    if self.look(caller, from)?.attr.gfid != source.attr.gfid {
                        return Err(CHANGED);
                    }
                    if flags == RENAME_NOREPLACE { Err(Errno::EEXIST) } else { Ok(()) }
                }
                (Some(_), RENAME_NOREPLACE) => Err(Errno::EEXIST),
                (Some(target), 0) if target.is_dir() && !source.is_dir() => Err(Errno::EISDIR),
                (Some(target), 0) if source.is_dir() && !target.is_dir() => {
                    self.pointers.check_outside(caller, source.attr.gfid, to.parent, UNCACHED).and(Err(Errno::ENOTDIR))
                }
                _ if within
                    && flags != RENAME_EXCHANGE
                    && source.is_dir()
                    && target.iter().chain([&source]).all(|n| n.pointer.is_none()) =>
                {
                    self.move_dir_in_bucket(caller, source.attr.gfid, from, to, flags)
                }
                _ => self.move_between_buckets(caller, (from, &source), (to, target.as_ref()), flags == RENAME_EXCHANGE),
            }
        })
    }

    fn move_between_buckets(
        &self,
        caller: &Caller,
        (from, source): (At<'_>, &Named),
        (to, target): (At<'_>, Option<&Named>),
        exchange: bool,
    ) -> Result<(), Errno> {
        let id = Transaction(driver::random());
        let new = source.pointer_in(to.parent, id, 0x80);
        let back = target.filter(|_| exchange).map(|target| target.pointer_in(from.parent, id, 0x81));
        let mut slots = match target {
            Some(target) => target.slots(to, Some(new.own), back.and_then(|back| back.link_by(from.parent))),
            None => vec![Slot { parent: to.parent, name: to.name.clone(), holder: None, staged: Some(new.own) }],
        };
        slots.extend(source.slots(from, back.map(|back| back.own), new.link_by(to.parent)));
        let moved = [(Some(source), to.parent), (target.filter(|_| exchange), from.parent)];
        let dirs = || moved.iter().filter_map(|(named, parent)| Some((named.filter(|named| named.is_dir())?.attr.gfid, *parent)));
        let check = |token| dirs().try_for_each(|(dir, parent)| self.check_move(caller, dir, parent, token));
        let check = (from.parent != to.parent && dirs().next().is_some()).then_some(check);
        self.transactions.transact(caller, Plan { id, slots, staged: [Some(new), back].into_iter().flatten().collect() }, check)
    }

    /// One step of the group does it. The intent only keeps other renames from making a cycle meanwhile.
    fn move_dir_in_bucket(&self, caller: &Caller, dir: Gfid, from: At<'_>, to: At<'_>, flags: u32) -> Result<(), Errno> {
        let holder = Some(Holder { gfid: dir, is_dir: true, next: Some(to.parent) });
        let slot = Slot { parent: from.parent, name: from.name.clone(), holder, staged: None };
        let gfid = Transaction(driver::random()).gfid(from.parent.bucket(), 0);
        let (intent, token) = (Intent { gfid, pointer: gfid, part: Part::Lock(slot) }, token(gfid));
        let look: Fenced = (Fop::Lookup { parent: from.parent, name: from.name.clone() }, token);
        self.router.pending.begin(&intent);
        let moved = self.transactions.record(caller, &intent, [look]).and_then(|found| {
            if !matches!(&found[..], [Reply::Attr(attr)] if attr.gfid == dir) {
                return Err(CHANGED);
            }
            self.check_move(caller, dir, to.parent, token)?;
            self.router.send(caller, gfid, (from.rename(to, flags), token))
        });
        match moved.as_ref().map_err(|e| *e).and_then(|_| self.router.send(caller, gfid, erase(gfid, false))) {
            Ok(_) => self.router.pending.end(gfid),
            Err(e) => self.transactions.abandon(caller, &intent, e),
        }
        moved.map(drop).map_err(|e| if e == Errno::ESTALE { CHANGED } else { e })
    }

    /// Checks that `dir`, which is locked, may move into `parent`.
    ///
    /// Each rename locks its directory before it walks up from the new parent, and the walk fails at a directory that another one has
    /// locked. So of renames that would make a cycle together, the last one to lock sees the others.
    fn check_move(&self, caller: &Caller, dir: Gfid, parent: Gfid, token: u64) -> Result<(), Errno> {
        // Mounts of 0.2.0 lock the whole tree instead.
        if self.pointers.is_tree_locked(caller)? { Err(Errno::EBUSY) } else { self.pointers.check_outside(caller, dir, parent, token) }
    }
}
