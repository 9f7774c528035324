//! Which object an operation is about, and which names.

use brickraft_vocabulary::fop::{Fop, Gfid};
use bytes::Bytes;

/// The one object that an operation looks at or changes; `None`: it has to do with names, or with how files are open and synced.
pub(crate) const fn about(fop: &Fop) -> Option<Gfid> {
    match fop {
        Fop::GetAttr { gfid }
        | Fop::ReadLink { gfid }
        | Fop::Read { gfid, .. }
        | Fop::GetXattr { gfid, .. }
        | Fop::ListXattr { gfid }
        | Fop::Lseek { gfid, .. }
        | Fop::Open { gfid, .. }
        | Fop::SetAttr { gfid, .. }
        | Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Stripe { gfid, .. }
        | Fop::Project { gfid, .. }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetXattr { gfid, .. }
        | Fop::RemoveXattr { gfid, .. } => Some(*gfid),
        _ => None,
    }
}

/// The object that a change is about, where it changes no names.
pub(crate) fn changed(fop: &Fop) -> Option<Gfid> {
    about(fop).filter(|_| match fop {
        Fop::Stripe { op, .. } => !op.is_query(),
        Fop::Write { .. } | Fop::Append { .. } | Fop::Fallocate { .. } => true,
        _ => matches!(fop, Fop::SetAttr { .. } | Fop::SetXattr { .. } | Fop::RemoveXattr { .. }),
    })
}

/// Whether it changes an object or names.
pub(crate) fn is_change(fop: &Fop) -> bool {
    changed(fop).is_some() || names_of(fop).is_some()
}

/// Where a change touches names.
pub(crate) enum Names<'a> {
    Makes(Gfid, &'a Bytes, Gfid),
    Takes(Gfid, &'a Bytes),
    Moves((Gfid, &'a Bytes), (Gfid, &'a Bytes), u32),
}

pub(crate) fn names_of(fop: &Fop) -> Option<Names<'_>> {
    Some(match fop {
        Fop::Create { parent, name, gfid, .. }
        | Fop::MkNod { parent, name, gfid, .. }
        | Fop::MkDir { parent, name, gfid, .. }
        | Fop::Symlink { parent, name, gfid, .. }
        | Fop::Link { gfid, parent, name }
        | Fop::Point { parent, name, gfid, .. } => Names::Makes(*parent, name, *gfid),
        Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } => Names::Takes(*parent, name),
        Fop::Rename { parent, name, new_parent, new_name, flags } => Names::Moves((*parent, name), (*new_parent, new_name), *flags),
        _ => return None,
    })
}
