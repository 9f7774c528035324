//! Why a store can no longer be trusted.

use super::backend::REJOIN;
use super::error::StoreError;
use super::store::Store;
use std::io::{self, ErrorKind};

/// What a running store has found. Its member then stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// A read has failed its verification. The place may be unused, or the next read may succeed.
    #[error("the store is damaged: {0}")]
    Unreadable(String),
    /// Its files are intact, but the majority of the members holds something else.
    #[error("the store differs from that of the majority: {0}")]
    Diverged(String),
}

/// Whether a read has failed because the data is gone, rather than for lack of rights or resources.
pub(crate) fn is_lost(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound)
        || error.raw_os_error().is_some_and(|code| [libc::EIO, libc::EBADMSG, libc::EUCLEAN].contains(&code))
}

impl Store {
    /// The first damage that was found. The store is then of no further use.
    #[must_use]
    pub fn damage(&self) -> Option<&Damage> {
        self.inner.history.figures.damage.get()
    }

    /// The same, with what to do about it.
    pub(crate) fn damage_report(&self) -> Option<String> {
        self.damage().map(|damage| format!("{damage}; {REJOIN}"))
    }

    pub(crate) fn mark_diverged(&self, what: String) {
        self.inner.history.figures.damage.get_or_init(|| Damage::Diverged(what));
    }
}

impl StoreError {
    /// Whether the store's files are damaged, so that a copy from another member would help. An unknown format is not damage.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Open { advice, .. } => *advice == REJOIN,
            Self::Damaged { what, .. } => !what.starts_with("format version"),
            Self::Engine { cause: redb4::Error::Corrupted(_), .. } => true,
            Self::Engine { cause: redb4::Error::Io(cause), .. } | Self::History { doing: "read", cause, .. } => is_lost(cause),
            _ => false,
        }
    }
}
