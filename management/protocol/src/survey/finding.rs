//! What is told of a cluster or a machine, how bad it is, and what to do.

use serde::{Deserialize, Serialize};
use std::process::ExitCode;

/// How bad something is. The worst one decides, and is the exit code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// No fault, but good to know.
    #[default]
    Note,
    /// Something is not as it should be; all data is there and can be used.
    Degraded,
    /// Data cannot be used, or one more failure may lose it.
    Danger,
}

impl Severity {
    /// The state of a cluster whose worst finding has it.
    pub(crate) const fn state(self) -> &'static str {
        match self {
            Self::Note => "well",
            Self::Degraded => "degraded",
            Self::Danger => "in danger",
        }
    }
}

impl From<Severity> for ExitCode {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Note => Self::SUCCESS,
            Severity::Degraded => Self::from(1),
            Severity::Danger => Self::from(2),
        }
    }
}

/// What was found, for programs: these names stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The server that was asked does not answer, so nothing is known.
    NoAnswer,
    /// Too few members answer: nothing can be decided.
    NoMajority,
    /// The members have no leader just now.
    NoLeader,
    /// The store has raised an alarm, and refuses writes.
    Alarm,
    /// A server does not answer.
    ServerAway,
    /// A server answers, but the other members of the store do not reach it.
    CutOff,
    /// One more member that fails stops everything.
    NoSpare,
    /// A server does not vote yet.
    CatchingUp,
    /// A group without any copy that can be used.
    NoCopy,
    /// One copy alone is good, and no other one comes back by itself.
    LastCopy,
    /// Fewer good copies than there should be.
    FewerCopies,
    /// Another copy is taking over.
    TakingOver,
    /// A volume that keeps each file once, or several copies on one server.
    SingleCopy,
    /// Files whose content is not what it was.
    Damage,
    /// Damage that was found lately.
    PastDamage,
    /// A disk is nearly full.
    DiskFull,
    /// The disk of a member's data directory hangs or refuses writes.
    DiskStalled,
    /// A certificate ends soon, or has ended.
    CertificateEnds,
    /// Whoever reaches the ports may change everything.
    Open,
    /// Clocks differ.
    Clocks,
    /// Servers run different releases.
    Versions,
    /// Somebody answers, but does not tell how he is.
    Unknown,
    /// Bricks contradict the store's records or each other, as after a restore; `volume recover` resolves it.
    Conflict,
    /// A rebalance or the removal of bricks is not progressing.
    MoveStalled,
    /// `volume check` has found objects without names, names without objects, wrong link counts or leftovers of moves.
    Inconsistent,
    /// Directories are above the soft limits of their quotas.
    Quota,
}

/// A line to type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remedy {
    /// The server to type it on; `None`: any.
    pub on: Option<String>,
    /// When it is the right one, where there are several: `it is lost for good`.
    pub when: Option<String>,
    /// The line.
    pub run: String,
}

impl Remedy {
    /// On any server.
    #[must_use]
    pub fn anywhere(run: impl Into<String>) -> Self {
        Self { run: run.into(), ..Self::default() }
    }

    /// On one server.
    #[must_use]
    pub fn on(host: &str, run: impl Into<String>) -> Self {
        Self { on: Some(host.to_owned()), ..Self::anywhere(run) }
    }

    /// If something holds.
    #[must_use]
    pub fn when(self, when: impl Into<String>) -> Self {
        Self { when: Some(when.into()), ..self }
    }
}

/// `on h2: brickraft server`.
impl std::fmt::Display for Remedy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.when, &self.on) {
            (Some(when), Some(on)) => write!(f, "if {when}, on {on}: {}", self.run),
            (Some(when), None) => write!(f, "if {when}: {}", self.run),
            (None, Some(on)) => write!(f, "on {on}: {}", self.run),
            (None, None) => f.write_str(&self.run),
        }
    }
}

/// One thing that is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// What it is, for programs.
    pub kind: Kind,
    /// The same for people.
    pub what: String,
    /// The volumes that it is about; none: the store, or a server.
    pub volumes: Vec<String>,
    /// What to do. None: wait, or nothing.
    pub remedies: Vec<Remedy>,
}

/// What all findings come to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    /// `well`, `degraded` or `in danger`.
    pub state: String,
    /// The worst first.
    pub findings: Vec<Finding>,
}

impl Verdict {
    /// Of these findings.
    #[must_use]
    pub fn of(mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|f| std::cmp::Reverse(f.severity));
        let state = findings.first().map_or(Severity::Note, |f| f.severity).state();
        Self { state: state.to_owned(), findings }
    }

    /// How bad the worst finding is.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.findings.first().map_or(Severity::Note, |f| f.severity)
    }
}
