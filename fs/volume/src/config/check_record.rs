//! What the volume's record says of `volume check`.

use brickraft_vocabulary::walk::{Estimate, Walker};
use serde::{Deserialize, Serialize};

/// Findings that are described one by one.
const EXAMPLES_MAX: usize = 20;

/// The last check of a volume, or the one that runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Counts the checks of the volume.
    pub number: u64,
    /// It repairs what it finds.
    pub repair: bool,
    /// `None` while it runs.
    pub findings: Option<Findings>,
    /// Why the last attempt failed. It is tried again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// What the check of a group does next. All groups finish a stage before any begins the next, because the repair of a name can save
/// its object from `lost+found`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Stage {
    /// Looks for names and striped files that lack their objects.
    #[default]
    Objects,
    /// Looks for links and chunks that nothing uses.
    Links,
    /// Nothing.
    Done,
}

/// The state of the check of one group, from which it can be resumed. The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCheck {
    /// What it does next.
    pub stage: Stage,
    /// What it has found so far.
    pub findings: Findings,
    pub(crate) walker: Walker,
}

impl GroupCheck {
    /// The progress of [`Stage::Objects`].
    #[must_use]
    pub fn estimate(&self) -> Estimate {
        self.walker.estimate()
    }
}

/// What a check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// Objects without a name.
    pub orphans: u64,
    /// Names whose object is gone, or does not know them.
    pub dangling: u64,
    /// Links that no name uses, so that a file's link count is too high.
    pub links: u64,
    /// Copies that a move has left in a group that does not own them. They are never repaired.
    pub leftovers: u64,
    /// Chunks that a striped file names and no group has. They cannot be repaired: the file has to be restored.
    pub missing_chunks: u64,
    /// How many of all these were repaired.
    pub repaired: u64,
    /// Some of them. They name gfids, never paths.
    pub examples: Vec<String>,
}

impl Findings {
    pub(crate) fn example(&mut self, text: String) {
        self.examples.extend((self.examples.len() < EXAMPLES_MAX).then_some(text));
    }

    /// The faults that are still there, other than leftovers.
    #[must_use]
    pub const fn unrepaired(&self) -> u64 {
        (self.orphans + self.dangling + self.links + self.missing_chunks).saturating_sub(self.repaired)
    }
}

impl std::iter::Sum for Findings {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |a, b| Self {
            orphans: a.orphans + b.orphans,
            dangling: a.dangling + b.dangling,
            links: a.links + b.links,
            leftovers: a.leftovers + b.leftovers,
            missing_chunks: a.missing_chunks + b.missing_chunks,
            repaired: a.repaired + b.repaired,
            examples: a.examples.into_iter().chain(b.examples).take(EXAMPLES_MAX).collect(),
        })
    }
}

/// `2 objects without a name, 1 wrong link count; 3 repaired`, or `no faults`.
impl std::fmt::Display for Findings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kinds = [
            (self.orphans, "object", " without a name"),
            (self.dangling, "name", " without an object"),
            (self.links, "wrong link count", ""),
            (self.missing_chunks, "missing chunk", ""),
            (self.leftovers, "leftover", " of a move"),
        ];
        let found =
            kinds.iter().filter(|(n, ..)| *n > 0).map(|(n, noun, rest)| format!("{n} {noun}{}{rest}", if *n == 1 { "" } else { "s" }));
        match (found.collect::<Vec<_>>().join(", "), self.repaired) {
            (text, _) if text.is_empty() => f.write_str("no faults"),
            (text, 0) => f.write_str(&text),
            (text, repaired) => write!(f, "{text}; {repaired} repaired"),
        }
    }
}
