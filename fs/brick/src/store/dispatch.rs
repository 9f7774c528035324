//! Patterns that divide all operations among the methods of a store. Stores match without a wildcard, so a new operation does not compile
//! until it is listed here, and each store handles it.

/// For [`BrickStore::query`](super::BrickStore::query).
macro_rules! queries {
    () => {
        Fop::Lookup { .. }
            | Fop::GetAttr { .. }
            | Fop::Open { .. }
            | Fop::Release { .. }
            | Fop::ReadLink { .. }
            | Fop::ReadDir { .. }
            | Fop::StatFs
            | Fop::GetXattr { .. }
            | Fop::ListXattr { .. }
            | Fop::Lseek { .. }
            | Fop::Objects { .. }
            | Fop::Inspect { .. }
    };
}

/// For [`BrickStore::apply`](super::BrickStore::apply).
macro_rules! changes {
    () => {
        Fop::Create { .. }
            | Fop::MkNod { .. }
            | Fop::MkDir { .. }
            | Fop::Symlink { .. }
            | Fop::Point { .. }
            | Fop::Link { .. }
            | Fop::Unlink { .. }
            | Fop::RmDir { .. }
            | Fop::Leave { .. }
            | Fop::Rename { .. }
            | Fop::SetAttr { .. }
            | Fop::Fallocate { .. }
            | Fop::SetXattr { .. }
            | Fop::RemoveXattr { .. }
    };
}

/// Asynchronous I/O, and what the primary answers or translates.
macro_rules! others {
    () => {
        Fop::Read { .. }
            | Fop::Write { .. }
            | Fop::Append { .. }
            | Fop::Fsync { .. }
            | Fop::Lock { .. }
            | Fop::KeepLocks { .. }
            | Fop::Changes { .. }
            | Fop::Stripe { .. }
            | Fop::Project { .. }
    };
}

pub(super) use {changes, others, queries};
