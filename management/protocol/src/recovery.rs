//! The answer of `volume recover`.

use serde::{Deserialize, Serialize};

/// What `volume recover` found and will do: the answer to [`Ask::VolumeRecover`](crate::protocol::Ask::VolumeRecover).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Each brick, in the order of the groups.
    pub bricks: Vec<BrickReport>,
    /// Changes of the volume's own record, and advice, as sentences.
    pub notes: Vec<String>,
    /// What is or may be lost, as sentences. If there are any, the command needs `force`.
    pub losses: Vec<String>,
    /// Groups whose copies have diverged, each as its bricks. The command needs `source-brick` for them.
    pub diverged: Vec<Vec<String>>,
    /// The records differ from what the bricks say.
    pub changes: bool,
    /// The plan was carried out.
    pub applied: bool,
}

impl Report {
    /// What an administrator agrees to. The plan is carried out only while this stays the same.
    #[must_use]
    pub fn decisions(&self) -> Vec<(String, Action)> {
        self.bricks.iter().map(|brick| (brick.name.clone(), brick.action)).collect()
    }
}

/// One brick of a [`Report`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickReport {
    /// `HOST:/DIR`.
    pub name: String,
    /// Its replica group, from 0.
    pub group: usize,
    /// The time of its last change, or why it could not be examined.
    pub found: String,
    /// What becomes of it.
    pub action: Action,
}

/// What becomes of a brick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Its group's records are right.
    Keep,
    /// The group continues from its data.
    Source,
    /// It is healed from the source, which has all that it has.
    Heal,
    /// It is healed from the source, and loses the changes that only it has.
    Overwrite,
    /// It holds no data or could not be examined.
    Missing,
}
