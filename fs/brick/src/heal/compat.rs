//! Public items of earlier releases.

use super::healer::{ChangedNames, Direction, HealPlan, Healer, Peers};

/// What a heal does with what its source lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Loss {
    /// It is not looked for: what the source has was compared, or is the caller's decision.
    #[default]
    Ignore,
    /// The heal fails ([`Progress::refused`](super::Progress::refused)) instead of taking such a thing away: another brick is to
    /// make the source whole first.
    Refuse,
    /// It comes back from the target: names, and of directories the attributes. A file's content comes back only if the source lacks it.
    Restore,
}

impl Healer {
    /// As [`Healer::new`], when the source itself may have lost what it should have.
    #[must_use]
    pub fn guarded(direction: Direction, plan: HealPlan, loss: Loss) -> Self {
        let peers = Peers { is_target_stale: loss != Loss::Ignore, has_unexamined_copy: loss == Loss::Refuse };
        Self::with_names(direction, plan, ChangedNames::new(), peers)
    }
}
