//! What each operation reads and changes.
//!
//! [`Fop::effects`] is the only table of that. The order on a brick, the journal, checksums, snapshots, quotas, limits, fences, leases,
//! striping, the change log of a rebalance and the mount's caches all derive their answers from it. They match on [`Change`],
//! [`NameChange`] and [`Query`] without a wildcard. So a new operation with a known effect needs one line here, and a new kind of effect does
//! not compile until each of them handles it.

use crate::fop::{Fop, Gfid, LockHow, SetAttr};
use crate::stripe::StripeOp;
use bytes::Bytes;

/// A directory, and a name in it.
pub type Name<'a> = (Gfid, &'a Bytes);

/// What an operation does. The objects behind the names that it removes or moves are only known when it runs.
#[derive(Clone, Copy, Debug)]
pub enum Effects<'a> {
    /// It concerns the group or the session, and no object.
    None,
    /// It reads a name, and the attributes of the object behind it.
    Lookup(Name<'a>),
    /// It reads an object.
    Query(Gfid, Query<'a>),
    /// It closes a file. Only the primary knows open files.
    Close(Gfid),
    /// It takes, releases or tests a lock. Only the primary knows locks.
    Lock(Gfid, LockHow),
    /// It makes earlier changes of an object durable.
    Sync(Gfid),
    /// It changes names, and the times of their directories.
    Names(NameChange<'a>),
    /// It changes one object.
    Change(Gfid, Change<'a>),
}

/// What is read of an object.
#[derive(Clone, Copy, Debug)]
pub enum Query<'a> {
    /// Its attributes.
    Stat,
    /// Its attributes. It is opened with these flags of open(2).
    Open(u32),
    /// What writes leave alone: extended attributes, the target of a symbolic link, or the project.
    Metadata,
    /// A range of its data.
    Data { offset: u64, len: u32 },
    /// Where its data and its holes are.
    Holes,
    /// A page of its names, and with `plus` the attributes of their objects.
    Listing { cookie: u64, bytes: u32, plus: bool },
    /// Its stripe layout, or its fence.
    Layout(&'a StripeOp),
    /// Anything, on behalf of a server.
    Inspection,
}

/// How names change.
#[derive(Clone, Copy, Debug)]
pub enum NameChange<'a> {
    /// A new name for this gfid.
    Add(Name<'a>, Gfid, Named),
    /// A name goes. With a gfid, only if it stands for that.
    Remove(Name<'a>, Option<Gfid>),
    /// From, to, and the flags of renameat2(2).
    Move(Name<'a>, Name<'a>, u32),
}

/// What gets a new name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Named {
    /// An object that is created with it.
    New,
    /// A [pointer](crate::pointer) to this object, which is created with it.
    Pointer(Gfid),
    /// An object that exists. Its link count rises.
    Existing,
}

/// How an object changes.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// Its mode, owner or times.
    Attributes(&'a SetAttr),
    /// Its size, and perhaps those too.
    Resize(u64, &'a SetAttr),
    /// An extended attribute gets a value, or is removed.
    Xattr(&'a Bytes, Option<&'a Bytes>),
    /// The payload is written at this offset.
    Write(u64),
    /// The payload is written at the end. The primary turns it into a write.
    Append,
    /// As fallocate(2).
    Allocate { offset: u64, len: u64, mode: u32 },
    /// Its stripe layout, and perhaps its size. The primary turns it into other operations.
    Layout(&'a StripeOp),
    /// Its project. The primary turns it into a change of an extended attribute.
    Project,
}

impl Fop {
    /// What it reads and changes.
    #[doc(hidden)]
    #[inline]
    pub const fn effects(&self) -> Effects<'_> {
        match *self {
            Self::StatFs | Self::KeepLocks { .. } | Self::Objects { .. } | Self::Changes { .. } => Effects::None,
            Self::Lookup { parent, ref name } => Effects::Lookup((parent, name)),
            Self::GetAttr { gfid } => Effects::Query(gfid, Query::Stat),
            Self::Open { gfid, flags } => Effects::Query(gfid, Query::Open(flags)),
            Self::ReadLink { gfid } | Self::GetXattr { gfid, .. } | Self::ListXattr { gfid } => Effects::Query(gfid, Query::Metadata),
            Self::Read { gfid, offset, len } => Effects::Query(gfid, Query::Data { offset, len }),
            Self::Lseek { gfid, .. } => Effects::Query(gfid, Query::Holes),
            Self::ReadDir { gfid, cookie, bytes, plus } => Effects::Query(gfid, Query::Listing { cookie, bytes, plus }),
            Self::Inspect { gfid, .. } => Effects::Query(gfid, Query::Inspection),
            Self::Release { gfid } => Effects::Close(gfid),
            Self::Lock { gfid, how, .. } => Effects::Lock(gfid, how),
            Self::Fsync { gfid, .. } => Effects::Sync(gfid),
            Self::Create { parent, ref name, gfid, .. }
            | Self::MkNod { parent, ref name, gfid, .. }
            | Self::MkDir { parent, ref name, gfid, .. }
            | Self::Symlink { parent, ref name, gfid, .. } => Effects::Names(NameChange::Add((parent, name), gfid, Named::New)),
            Self::Point { parent, ref name, gfid, to, .. } => Effects::Names(NameChange::Add((parent, name), gfid, Named::Pointer(to))),
            Self::Link { parent, ref name, gfid } => Effects::Names(NameChange::Add((parent, name), gfid, Named::Existing)),
            Self::Unlink { parent, ref name } | Self::RmDir { parent, ref name } => {
                Effects::Names(NameChange::Remove((parent, name), None))
            }
            Self::Leave { parent, ref name, gfid } => Effects::Names(NameChange::Remove((parent, name), Some(gfid))),
            Self::Rename { parent, ref name, new_parent, ref new_name, flags } => {
                Effects::Names(NameChange::Move((parent, name), (new_parent, new_name), flags))
            }
            Self::SetAttr { gfid, set: ref set @ SetAttr { size: Some(size), .. } } => Effects::Change(gfid, Change::Resize(size, set)),
            Self::SetAttr { gfid, ref set } => Effects::Change(gfid, Change::Attributes(set)),
            Self::SetXattr { gfid, ref name, ref value, .. } => Effects::Change(gfid, Change::Xattr(name, Some(value))),
            Self::RemoveXattr { gfid, ref name } => Effects::Change(gfid, Change::Xattr(name, None)),
            Self::Write { gfid, offset } => Effects::Change(gfid, Change::Write(offset)),
            Self::Append { gfid } => Effects::Change(gfid, Change::Append),
            Self::Fallocate { gfid, offset, len, mode } => Effects::Change(gfid, Change::Allocate { offset, len, mode }),
            Self::Stripe { gfid, ref op } if op.is_query() => Effects::Query(gfid, Query::Layout(op)),
            Self::Stripe { gfid, ref op } => Effects::Change(gfid, Change::Layout(op)),
            Self::Project { gfid, op } if op.is_query() => Effects::Query(gfid, Query::Metadata),
            Self::Project { gfid, .. } => Effects::Change(gfid, Change::Project),
        }
    }
}

impl<'a> Effects<'a> {
    /// Whether an object or a name changes. A sync is no change.
    pub const fn is_change(self) -> bool {
        matches!(self, Self::Names(_) | Self::Change(..))
    }

    /// The object that changes while all names stay, and how.
    pub const fn change(self) -> Option<(Gfid, Change<'a>)> {
        if let Self::Change(gfid, change) = self { Some((gfid, change)) } else { None }
    }

    /// How names change.
    pub const fn name_change(self) -> Option<NameChange<'a>> {
        if let Self::Names(change) = self { Some(change) } else { None }
    }

    /// Whether an object may lose a name.
    pub const fn removes_names(self) -> bool {
        matches!(self, Self::Names(NameChange::Remove(..) | NameChange::Move(..)))
    }

    /// The names that are read or changed.
    pub fn names(self) -> impl Iterator<Item = Name<'a>> {
        let names = match self {
            Self::Lookup(name) | Self::Names(NameChange::Add(name, ..) | NameChange::Remove(name, _)) => [Some(name), None],
            Self::Names(NameChange::Move(from, to, _)) => [Some(from), Some(to)],
            Self::None | Self::Query(..) | Self::Close(_) | Self::Lock(..) | Self::Sync(_) | Self::Change(..) => [None, None],
        };
        names.into_iter().flatten()
    }

    /// The object whose attributes or data an application reads or changes.
    pub const fn object(self) -> Option<Gfid> {
        match self {
            Self::Query(_, Query::Listing { .. } | Query::Inspection) => None,
            Self::Query(gfid, _) | Self::Change(gfid, _) => Some(gfid),
            Self::None | Self::Lookup(_) | Self::Close(_) | Self::Lock(..) | Self::Sync(_) | Self::Names(_) => None,
        }
    }
}

impl Change<'_> {
    /// The bytes (start, end) whose content may change, now or once the file is longer. `len` is the length of the payload.
    pub const fn range(self, len: u64) -> Option<(u64, u64)> {
        match self {
            Self::Write(offset) => Some((offset, offset.saturating_add(len))),
            Self::Append => Some((0, u64::MAX)),
            Self::Allocate { offset, len, .. } => Some((offset, offset.saturating_add(len))),
            Self::Resize(size, _) => Some((size, u64::MAX)),
            Self::Attributes(_) | Self::Xattr(..) | Self::Layout(_) | Self::Project => None,
        }
    }
}
