//! Which parts of which objects an operation reads and changes.
//!
//! The primary recalls what conflicts with a request's footprint, and a mount defers only operations whose footprint it has leased. So a
//! deferred operation never waits for a recall, which could itself be waiting for deferred operations.

use super::{Parts, Rights, Scope};
use crate::fop::{Bucket, Errno, FileKind, Fop, FopResult, Gfid, LockHow, Reply};
use crate::intent::{Intent, Part};
use crate::internal::effects::{Change, Effects, NameChange, Named, Query};
use crate::pointer::parse_far_name;
use crate::stripe::StripeOp;
use brickraft_driver::mutation::LeaseMutation;
use bytes::Bytes;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Answers a lookup or a listing at once. `None`: the answer is unknown, so any object of the directory's bucket may be meant.
pub type Resolver<'a> = &'a dyn Fn(&Fop) -> Option<FopResult>;

/// See the module's text.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Footprint {
    /// What is read and changed.
    pub uses: BTreeMap<Scope, Rights>,
    /// New objects in the order of their creation, each after its directory.
    pub created: Vec<(Gfid, Gfid)>,
    /// The objects behind the names that are removed, moved or replaced.
    pub unlinked: Vec<Gfid>,
    /// The directories whose names change.
    pub(super) directories: BTreeSet<Gfid>,
    /// The uses that only ask for a lease in advance. They do not wait for a kernel's cache to expire.
    pub(super) guessed: BTreeSet<Scope>,
    /// Whether the operations were deferred.
    pub is_deferred: bool,
    /// See [`LeaseRequest::range`](super::LeaseRequest::range).
    range: Option<Range<u64>>,
}

/// The object that a lookup has led to. The name of a pointer is leased with the links of its target.
pub(super) const fn target(reply: &Reply) -> Option<Gfid> {
    if let Reply::Pointer { to, .. } = reply { Some(*to) } else { reply.object() }
}

/// The bucket in which the object behind a name usually lies.
fn bucket_of_name(dir: Gfid, name: &[u8]) -> Bucket {
    (dir == Gfid::FAR).then(|| parse_far_name(name)).flatten().map_or(dir, |(object, _)| object).bucket()
}

fn bytes(offset: u64, len: u64) -> Parts {
    Parts::bytes(offset..offset.saturating_add(len))
}

fn write(data: Parts) -> Rights {
    Rights::new(Parts::PERMISSIONS.with(&Parts::LAYOUT), data.with(&Parts::ATTRIBUTES))
}

impl Footprint {
    /// An empty one.
    #[must_use]
    pub fn new(is_deferred: bool, range: Option<Range<u64>>) -> Self {
        Self { is_deferred, range, ..Self::default() }
    }

    /// Adds a use. The directories that each group has for itself are never leased.
    pub fn insert(&mut self, scope: impl Into<Scope>, rights: &Rights) {
        let scope = scope.into();
        if !scope.object.is_some_and(Gfid::is_per_group) {
            self.uses.entry(scope).or_default().add(rights);
        }
    }

    /// Adds rights that the mount expects to need, after the request's own uses.
    pub fn guess(&mut self, gfid: Gfid, rights: &Rights) {
        if !self.uses.contains_key(&gfid.into()) {
            self.guessed.insert(gfid.into());
        }
        self.insert(gfid, rights);
    }

    /// The parts that are changed.
    pub fn changes(&self) -> impl Iterator<Item = (Scope, &Parts)> {
        self.uses.iter().filter(|(scope, used)| used.writes() && !self.guessed.contains(scope)).map(|(scope, used)| (*scope, &used.write))
    }

    /// Adds an operation with `len` bytes of data.
    pub fn add(&mut self, fop: &Fop, len: usize, resolve: Resolver<'_>) {
        let (gfid, rights) = match fop.effects() {
            Effects::None | Effects::Close(_) => return,
            // A mount tells a new primary of its open files and locks before it can answer recalls. Two mounts would wait for each other.
            Effects::Query(_, Query::Open(flags)) if flags == OFlags::PATH.bits() => return,
            Effects::Lock(_, LockHow::Again) => return,
            Effects::Lookup((parent, name)) if name == ".." => (parent, Rights::read(Parts::LINKS)),
            Effects::Lookup((parent, name)) => return self.add_query(parent, name, resolve(fop)),
            Effects::Query(gfid, Query::Listing { cookie, bytes, plus }) => {
                if plus {
                    self.add_query(gfid, &[], resolve(&Fop::ReadDir { gfid, cookie, bytes, plus: false }));
                }
                (gfid, Rights::read(Parts::CONTENT))
            }
            // Every deferred change writes the attributes, so these also deliver the other mounts' changes and end their lock delegations.
            Effects::Query(gfid, Query::Stat | Query::Open(_)) | Effects::Sync(gfid) | Effects::Lock(gfid, _) => {
                (gfid, Rights::read(Parts::STAT))
            }
            Effects::Query(gfid, Query::Metadata) => (gfid, Rights::read(Parts::PERMISSIONS)),
            Effects::Query(gfid, Query::Data { offset, len }) => (gfid, read(gfid, offset..offset.saturating_add(len.into()), resolve)),
            Effects::Query(gfid, Query::Holes | Query::Inspection) => (gfid, Rights::read(Parts::ALL)),
            Effects::Query(gfid, Query::Layout(op)) | Effects::Change(gfid, Change::Layout(op)) => {
                (gfid, self.stripe_rights(gfid, op, resolve))
            }
            // A write without data of its own copies a range.
            Effects::Change(gfid, Change::Write(offset)) => (gfid, write(bytes(offset, if len == 0 { u64::MAX } else { len as u64 }))),
            Effects::Change(gfid, Change::Append) => {
                (gfid, Rights::new(Parts::STAT, Parts::CONTENT.with(&Parts::ATTRIBUTES).with(&Parts::LAYOUT)))
            }
            Effects::Change(gfid, Change::Attributes(_) | Change::Xattr(..) | Change::Project) => (gfid, Rights::exclusive(Parts::STAT)),
            Effects::Change(gfid, Change::Resize(..) | Change::Allocate { .. }) => {
                (gfid, Rights::exclusive(Parts::ALL.without(&Parts::LINKS)))
            }
            Effects::Names(change) => return self.add_names(fop, change, resolve),
        };
        self.insert(gfid, &rights);
    }

    fn add_names(&mut self, fop: &Fop, change: NameChange<'_>, resolve: Resolver<'_>) {
        match change {
            NameChange::Add((Gfid::INTENTS, _), _, Named::New) => {
                Intent::recorded_by(fop).iter().for_each(|intent| self.add_intent(intent, resolve));
            }
            NameChange::Add((parent, _), gfid, named) => {
                self.change_names(parent);
                match named {
                    Named::New => {
                        self.created.push((parent, gfid));
                        self.insert(gfid, &Rights::ALL);
                    }
                    Named::Existing => self.insert(gfid, &Rights::new(Parts::STAT, Parts::ATTRIBUTES)),
                    Named::Pointer(_) => {}
                }
            }
            // It removes only this object, and the removal of a pointer is never deferred.
            NameChange::Remove((parent, _), Some(gfid)) if self.is_deferred => {
                self.change_names(parent);
                self.insert(gfid, &Rights::ALL);
            }
            NameChange::Remove(..) | NameChange::Move(..) => fop.names().for_each(|(parent, name)| self.remove_name(parent, name, resolve)),
        }
    }

    /// Adds the objects that a lookup or a listing in `dir` shows. Only a missing name depends on the directory's content.
    fn add_query(&mut self, dir: Gfid, name: &[u8], answer: Option<FopResult>) {
        let shown = Rights::read(Parts::STAT.with(&Parts::LINKS));
        match answer {
            Some(Ok(Reply::Entries { entries, .. })) => entries.iter().for_each(|entry| self.insert(entry.gfid, &shown)),
            Some(Ok(reply)) => target(&reply).into_iter().for_each(|gfid| self.insert(gfid, &shown)),
            Some(Err(_)) => self.insert(dir, &Rights::read(Parts::CONTENT)),
            None => self.insert(bucket_of_name(dir, name), &Rights::read(Parts::ALL)),
        }
    }

    fn change_names(&mut self, dir: Gfid) {
        self.directories.insert(dir);
        self.insert(dir, &Rights::new(Parts::PERMISSIONS, Parts::CONTENT.with(&Parts::ATTRIBUTES)));
    }

    /// A batch is resolved before any of it runs, so an object that is moved counts like one that is replaced.
    fn remove_name(&mut self, parent: Gfid, name: &Bytes, resolve: Resolver<'_>) {
        self.change_names(parent);
        let lookup = Fop::Lookup { parent, name: name.clone() };
        match if parent == Gfid::INTENTS { Some(Err(Errno::ENOENT)) } else { resolve(&lookup) } {
            Some(answer) => {
                let Some(gfid) = answer.ok().as_ref().and_then(target) else { return };
                let kept = if LeaseMutation::KeepRemovedName.is_on() { Parts::LINKS } else { Parts::NONE };
                self.insert(gfid, &Rights::exclusive(Parts::ALL.without(&kept)));
                self.unlinked.push(gfid);
            }
            None => self.insert(bucket_of_name(parent, name), &Rights::ALL),
        }
    }

    /// An intent delays operations. No other mount may answer those from its cache, or have deferred them.
    fn add_intent(&mut self, intent: &Intent, resolve: Resolver<'_>) {
        if let Some(slot) = intent.slot() {
            self.remove_name(slot.parent, &slot.name, resolve);
            // Without this right a mount learns no names in the directory.
            self.insert(slot.parent, &Rights::exclusive(Parts::PERMISSIONS));
        } else if let Part::Create(link) = &intent.part {
            // It delays fsyncs, which only writers defer.
            let scope: Scope = if link.kind == FileKind::Dir { link.object.bucket().into() } else { link.object.into() };
            self.insert(scope, &Rights::read(Parts::ALL));
        }
    }

    /// The content of a head stands for that of its chunks.
    fn stripe_rights(&self, gfid: Gfid, op: &StripeOp, resolve: Resolver<'_>) -> Rights {
        match (op, self.range.clone()) {
            (StripeOp::Get, Some(range)) => read(gfid, range, resolve),
            (StripeOp::Get | StripeOp::CanAdd { .. }, _) => Rights::read(Parts::STAT.with(&Parts::LAYOUT)),
            _ if op.is_query() => Rights::read(Parts::PERMISSIONS),
            (StripeOp::Commit { .. }, Some(range)) => write(Parts::bytes(range)),
            // The request does not say where the change began. A mount that deferred it has leased all of it.
            (&StripeOp::Commit { end, .. }, None) => write(Parts::bytes(if self.is_deferred { end.saturating_sub(1) } else { 0 }..end)),
            // A rollback is among these, and truncates the file.
            _ => Rights::exclusive(Parts::ALL.without(&Parts::LINKS)),
        }
    }
}

/// A read that reaches past the end of the file depends on all writes there, because they would turn the end into a hole.
fn read(gfid: Gfid, range: Range<u64>, resolve: Resolver<'_>) -> Rights {
    let is_inside = || matches!(resolve(&Fop::GetAttr { gfid }), Some(Ok(Reply::Attr(attr))) if range.end <= attr.size);
    let end = if range.is_empty() || is_inside() { range.end } else { u64::MAX };
    Rights::read(Parts::bytes(range.start..end).with(&Parts::PERMISSIONS).with(&Parts::LAYOUT))
}
