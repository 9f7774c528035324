//! The record of one side of a session, and its transitions. They do no I/O.
//!
//! ```text
//! Source -- demote --> Demoted -- the target's promote ------+
//!   | |                   |                                  v
//!   | +-- a higher term --+--> Superseded -- resync --> Resyncing --> Target
//!   +<------------------------ Promoting <-- promote -----------------+
//! ```

use super::Command;
use crate::protocol::Secret;
use anyhow::{Result, bail, ensure};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_volume::apply::Gap;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A week.
const INTERVAL_S_MAX: u64 = 7 * 24 * 3600;
/// Addresses of the other side that are kept, and the bytes of each.
const SERVERS_MAX: usize = 8;
const ADDRESS_BYTES_MAX: usize = 261;
/// Damaged files that the other side can report, and the characters of each path.
const DAMAGED_MAX: usize = 100;
const PATH_CHARS_MAX: usize = 1024;
/// Bytes per second. With less, one read would take longer than the connections wait.
const BANDWIDTH_MIN: u64 = 128 << 10;
/// See [`Session::is_incomplete`].
const INCOMPLETE: &str = "the target has lost files, or is not known to be a copy; the next round of a source that runs 0.5.0 or later \
                          compares the volumes, and sends what is missing";

/// Mounts can write only to a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    #[default]
    Source,
    /// It sends, or has sent, its last round.
    Demoted,
    /// A source that has met a higher term.
    Superseded,
    /// It returns to the base, to become the target.
    Resyncing,
    Target,
    /// It undoes the unfinished round, to become the source.
    Promoting,
    /// It undoes the unfinished round, and deletes the session's snapshots.
    Deleting,
}

/// Whether a source starts rounds by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Schedule {
    #[default]
    Created,
    Started,
    Paused,
    Stopped,
}

/// The state of the last `sync` or `demote`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyncState {
    #[default]
    Done,
    /// It needs a round that has not begun yet.
    Waiting,
    Sending,
    Interrupted,
}

impl SyncState {
    #[must_use]
    pub const fn is_pending(self) -> bool {
        matches!(self, Self::Waiting | Self::Sending)
    }
}

/// The other side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// `HOST:PORT`, which is tried first.
    pub address: String,
    /// The addresses that it has reported.
    pub servers: Vec<String>,
    pub volume: String,
    pub volume_id: String,
    /// Sealed like the authority's key. `None` within one cluster.
    pub credential: Option<Secret>,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}::{}", self.address, self.volume)
    }
}

/// A snapshot of the session. Its name is recorded before it is taken, and never used again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub name: String,
    pub cut: Cut,
    /// The same on both sides. `None` until the source has taken it, and for the empty snapshot with which a target starts.
    pub id: Option<String>,
    /// When the source took it, in seconds since 1970.
    pub time: u64,
}

/// The target's estimate of how far a round is, once it has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    pub percent: Option<u64>,
    pub left_s: Option<u64>,
}

/// An unfinished round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    pub snapshot: Point,
    pub bytes: u64,
    pub objects: u64,
    #[serde(default)]
    pub forecast: Forecast,
    /// At the source: the newest revision of a project's record before the snapshot.
    pub revision: u64,
    /// It is being given up, and must not be resumed.
    pub is_abandoned: bool,
    /// At the target: where the applier resumes.
    pub cursor: Option<serde_json::Value>,
    /// At the target: only its snapshot is missing.
    pub is_applied: bool,
    /// It compares the volumes, instead of sending the changes since the base.
    #[serde(default)]
    pub compares: bool,
    /// At the target: what it replaces was put into a snapshot.
    #[serde(default)]
    pub has_kept_target: bool,
    /// See [`Session::is_spread`]. `None`: not decided yet.
    #[serde(default)]
    pub is_spread: Option<bool>,
    /// At the target, once it is applied.
    #[serde(default)]
    pub damage: Damage,
}

/// What the target lacks because the source could not read it. Each round tries again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    pub paths: Vec<String>,
    /// Only at the target.
    pub gaps: Vec<Gap>,
}

impl Damage {
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let advice = "restore or remove them at the source";
        (!self.paths.is_empty())
            .then(|| format!("parts of these files could not be read, and were skipped: {}; {advice}", self.paths.join(", ")))
    }
}

impl Round {
    /// A round with a new name for its snapshot.
    #[must_use]
    pub fn new(id: Option<String>, time: u64) -> Self {
        let name = format!("geo-{:016x}", brickraft_driver::random::<u64>());
        Self { snapshot: Point { name, cut: Cut::default(), id, time }, ..Self::default() }
    }
}

/// The result of `verify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Of the snapshot that was compared.
    pub data_time: u64,
    pub objects: u64,
    /// The first ones, each with its path.
    pub differences: Vec<String>,
}

/// What each side tells the other of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub volume_id: String,
    pub role: Role,
    pub term: u64,
    /// The id of its base.
    pub base: Option<String>,
    pub attempt: u64,
    pub servers: Vec<String>,
    /// 0.4.0 would take a comparing round for an ordinary one.
    #[serde(default)]
    pub can_compare: bool,
    #[serde(default)]
    pub is_incomplete: bool,
    /// The paths of its [`Damage`].
    #[serde(default)]
    pub damaged: Vec<String>,
    #[serde(default)]
    pub is_spread: bool,
}

/// One side of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub peer: Peer,
    /// The credential that `create` issued for the reverse direction.
    pub issued: Option<String>,
    pub role: Role,
    /// Each promotion raises it.
    pub term: u64,
    /// Of the attempts to receive, only the one with this number may change the volume and this record.
    pub attempt: u64,
    pub schedule: Schedule,
    pub interval_s: u64,
    pub sync: SyncState,
    /// The snapshot of the last complete round.
    pub base: Option<Point>,
    /// At the target: the base before it, which mounts may still be reading.
    pub previous: Option<String>,
    pub round: Option<Round>,
    /// The name of the snapshot in which `resync` keeps the changes after the base.
    pub unsent: Option<String>,
    /// `verify` was requested.
    pub verifies: bool,
    pub verified: Option<Verdict>,
    pub rounds: u64,
    pub last_round_bytes: u64,
    pub total_bytes: u64,
    pub error: Option<String>,
    /// That error stays until an operator or a repair removes its cause.
    #[serde(default)]
    pub is_error_permanent: bool,
    /// That error is a full disk on this side.
    #[serde(default)]
    pub is_out_of_space: bool,
    /// The volume may lack files of its base, so only a comparing round can make the two sides equal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// At the source: the next round compares, although neither side has noticed a loss.
    #[serde(default)]
    pub wants_comparison: bool,
    /// Between two comparing rounds; `None`: they are not scheduled.
    #[serde(default)]
    pub repair_interval_s: Option<u64>,
    /// The time of the last one's snapshot.
    #[serde(default)]
    pub repaired: u64,
    /// Bytes per second.
    #[serde(default)]
    pub bandwidth_limit: Option<u64>,
    /// At the target: the name of the last snapshot that a round may have taken.
    #[serde(default)]
    pub last_applied: Option<String>,
    /// In the base, the two sides have their files in [different buckets](brickraft_volume::apply::as_placed).
    #[serde(default)]
    pub is_spread: bool,
    #[serde(default)]
    pub damage: Damage,
}

impl Session {
    /// The base, unless no round is complete.
    #[must_use]
    pub fn common(&self) -> Option<&Point> {
        self.base.as_ref().filter(|base| base.id.is_some())
    }

    #[must_use]
    pub fn base_id(&self) -> Option<String> {
        self.base.as_ref()?.id.clone()
    }

    /// Whether it needs this snapshot.
    #[must_use]
    pub fn holds(&self, name: &str) -> bool {
        let points = self.base.iter().chain(self.round.iter().map(|round| &round.snapshot));
        // An undo may need the space of the previous one.
        let previous = self.previous.iter().filter(|_| self.role == Role::Target);
        points.map(|point| &point.name).chain(previous).any(|held| held == name)
    }

    /// Whether a source may work on rounds.
    #[must_use]
    pub fn sends(&self) -> bool {
        self.sync.is_pending() || (self.role, self.schedule) == (Role::Source, Schedule::Started)
    }

    /// Makes the round's snapshot the base.
    pub fn finish_round(&mut self) {
        let Some(round) = self.round.take() else { return };
        if round.compares {
            (self.is_incomplete, self.wants_comparison, self.repaired) = (false, false, round.snapshot.time);
        }
        (self.damage, self.is_spread) = (round.damage, round.is_spread.unwrap_or(self.is_spread));
        self.previous = self.base.replace(round.snapshot).filter(|_| self.role == Role::Target).map(|old| old.name);
        (self.rounds, self.last_round_bytes, self.error) = (self.rounds + 1, round.bytes, None);
        if self.sync == SyncState::Sending {
            self.sync = if self.role == Role::Demoted { SyncState::Waiting } else { SyncState::Done };
        }
    }

    /// As [`Self::meet`], if the volume is known to be unchanged since the round's snapshot. Only that ends a demotion, because a server may
    /// have accepted a write before it heard of it.
    pub fn meet_unchanged(&mut self, theirs: &Position) {
        let was_sending = self.sync == SyncState::Sending;
        self.meet(theirs);
        if was_sending && self.sync == SyncState::Waiting {
            self.sync = SyncState::Done;
        }
    }

    /// The volume has lost files or changes.
    pub fn note_loss(&mut self) {
        self.abandon_round();
        (self.is_incomplete, self.attempt) = (true, self.attempt + 1);
        if self.role == Role::Target {
            (self.error, self.is_error_permanent) = (Some(INCOMPLETE.into()), true);
        }
    }

    /// The other side may still finish it, but it no longer counts as a comparison.
    pub fn abandon_round(&mut self) {
        self.round.iter_mut().for_each(|round| (round.is_abandoned, round.compares) = (true, false));
    }

    /// The target cannot compare. A command that waits for that must not take the next round for it.
    pub fn give_up_comparison(&mut self, time: u64) {
        if std::mem::take(&mut self.wants_comparison) {
            self.interrupt();
        }
        self.repaired = time;
    }

    /// Whether the source's next round is to compare the volumes, even if their bases agree.
    #[must_use]
    pub fn is_comparison_due(&self, snapshot_time: u64) -> bool {
        self.wants_comparison || self.repair_interval_s.is_some_and(|interval| snapshot_time.abs_diff(self.repaired) >= interval)
    }

    /// Refuses what would take the target for a whole copy.
    pub fn check_complete(&self) -> Result<()> {
        ensure!(!self.is_incomplete, INCOMPLETE);
        Ok(())
    }

    /// Whether it is demoted, and has sent what it takes for its last round.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        (self.role, self.sync) == (Role::Demoted, SyncState::Done)
    }

    /// The volume has changed after that round.
    pub fn send_again(&mut self) {
        if self.is_handing_over() {
            self.sync = SyncState::Waiting;
        }
    }

    /// Counts bytes that have crossed the link.
    pub fn count(&mut self, bytes: u64) {
        self.total_bytes += bytes;
        self.round.iter_mut().for_each(|round| round.bytes += bytes);
    }

    /// Learns from the other side's position, which may be out of date.
    pub fn meet(&mut self, theirs: &Position) {
        self.peer.servers = theirs.servers.iter().filter(|address| address.len() <= ADDRESS_BYTES_MAX).take(SERVERS_MAX).cloned().collect();
        if matches!(self.role, Role::Source | Role::Demoted) {
            if theirs.base.is_some() && self.round.as_ref().is_some_and(|round| round.snapshot.id == theirs.base) {
                self.finish_round();
                self.is_spread = theirs.is_spread;
            }
            if theirs.role == Role::Target {
                let printable = |path: &String| path.chars().take(PATH_CHARS_MAX).map(|c| if c.is_control() { '?' } else { c }).collect();
                self.damage = Damage { paths: theirs.damaged.iter().take(DAMAGED_MAX).map(printable).collect(), gaps: Vec::new() };
            }
            if theirs.term > self.term {
                self.interrupt();
                (self.role, self.round, self.error) = (Role::Superseded, None, None);
            }
        }
        // A promotion must finish its undo. The volume meets the higher term again as a source.
        if self.role != Role::Promoting {
            self.term = self.term.max(theirs.term);
        }
    }

    /// Agrees that the target is promoted, if that has everything. It can be repeated.
    pub fn yield_to(&mut self, theirs: &Position) -> Result<()> {
        let next = theirs.term.saturating_add(1);
        match self.role {
            _ if self.is_handing_over() && (self.term, &self.base_id()) == (theirs.term, &theirs.base) => {
                self.term = next;
                self.begin_resync();
            }
            Role::Resyncing | Role::Target if self.term == next => {}
            Role::Demoted => bail!("it has not sent its last round; `demote` there waits for that"),
            _ => bail!("it is not demoted; run `demote` there first"),
        }
        Ok(())
    }

    /// Carries out a command other than `create`. Without `force`, a target may be promoted only after the source has yielded.
    pub fn obey(&mut self, command: &Command) -> Result<()> {
        use Role::{Deleting, Demoted, Promoting, Resyncing, Source, Superseded, Target};
        match (command, self.role) {
            (Command::Start | Command::Resume, Source) => self.schedule = Schedule::Started,
            (Command::Stop | Command::Pause, Source | Demoted) => {
                self.schedule = if *command == Command::Stop { Schedule::Stopped } else { Schedule::Paused };
                self.interrupt();
            }
            (Command::SetInterval(seconds), Source | Demoted) => {
                ensure!((1..=INTERVAL_S_MAX).contains(seconds), "the interval must be between 1s and {}h", INTERVAL_S_MAX / 3600);
                self.interval_s = *seconds;
            }
            (Command::Sync, Source | Demoted) => self.sync = SyncState::Waiting,
            (Command::SyncAfresh | Command::Repair, Source | Demoted) => {
                self.abandon_round();
                (self.sync, self.wants_comparison) = (SyncState::Waiting, self.wants_comparison || *command == Command::Repair);
            }
            (Command::SetRepairInterval(seconds), Source | Demoted) => {
                // The first interval begins now.
                (self.repair_interval_s, self.repaired) = (*seconds, self.base.as_ref().map_or(0, |base| base.time));
            }
            (Command::SetBandwidthLimit(limit), Source | Demoted) => {
                ensure!(limit.is_none_or(|limit| limit >= BANDWIDTH_MIN), "the limit must be at least {} KB a second", BANDWIDTH_MIN >> 10);
                self.bandwidth_limit = *limit;
            }
            (Command::Verify, Source | Demoted) | (Command::Promote { .. }, Target) | (Command::Resync, Superseded)
                if self.common().is_none() =>
            {
                bail!("no round is complete yet, so the two volumes have nothing in common")
            }
            (Command::Verify, Source | Demoted) => (self.verifies, self.verified) = (true, None),
            (Command::Demote, Source | Demoted) => (self.role, self.sync) = (Demoted, SyncState::Waiting),
            // It has not yielded, so its term still holds.
            (Command::Promote { .. }, Demoted) => {
                self.role = Source;
                self.interrupt();
            }
            (Command::Promote { force: false }, Target) if self.is_incomplete => bail!(INCOMPLETE),
            (Command::Promote { force: false }, Target) if !self.damage.paths.is_empty() => {
                bail!("{}, or use `promote force`", self.damage.describe().unwrap_or_default())
            }
            (Command::Promote { .. }, Target) | (Command::Promote { force: true }, Superseded) => {
                // The old source differs in the gaps, which no record of changes shows.
                self.is_incomplete |= !std::mem::take(&mut self.damage.gaps).is_empty();
                self.role = if self.role == Target { Promoting } else { Source };
                (self.term, self.attempt, self.schedule) = (self.term.saturating_add(1), self.attempt + 1, Schedule::Started);
            }
            (Command::Resync, Superseded) => self.begin_resync(),
            (Command::Delete { force: false }, Source | Demoted) if self.sends() => bail!("the session is active; `stop` it first"),
            (Command::Delete { .. }, Source | Demoted | Superseded) => {
                self.interrupt();
                (self.role, self.base, self.round) = (Deleting, None, None);
            }
            (Command::Delete { .. }, Target | Promoting) => (self.role, self.attempt) = (Deleting, self.attempt + 1),
            (Command::Promote { .. }, Source | Promoting) | (Command::Resync, Resyncing | Target) | (Command::Delete { .. }, Deleting) => {}
            (_, role) => bail!("the volume {}", role.explain()),
        }
        self.error = None;
        Ok(())
    }

    fn interrupt(&mut self) {
        self.verifies = false;
        if self.sync.is_pending() {
            self.sync = SyncState::Interrupted;
        }
    }

    fn begin_resync(&mut self) {
        self.interrupt();
        (self.role, self.round) = (Role::Resyncing, None);
        self.unsent = Some(format!("unsent-{}-{:08x}", self.term, brickraft_driver::random::<u32>()));
    }
}

impl Role {
    /// Completes "the volume ..." in a refusal.
    #[must_use]
    pub const fn explain(self) -> &'static str {
        match self {
            Self::Source => "is the source, and its target was not promoted",
            Self::Demoted => "is demoted; `promote` its target, or the volume itself to undo that",
            Self::Superseded => "was superseded by a promotion; `resync` makes it the target",
            Self::Resyncing => "is still returning to the common snapshot",
            Self::Target => "is the target; run this command at the source",
            Self::Promoting => "is being promoted",
            Self::Deleting => "is leaving the session",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(role: Role, base: &str) -> Session {
        Session { role, base: Some(Round::new(Some(base.into()), 0).snapshot), ..Session::default() }
    }

    fn position(session: &Session) -> Position {
        Position { role: session.role, term: session.term, base: session.base_id(), ..Position::default() }
    }

    #[test]
    fn a_superseded_source_keeps_the_snapshot_that_the_target_has() {
        for received in ["old", "new"] {
            let mut source = Session { round: Some(Round::new(Some("new".into()), 0)), ..side(Role::Source, "old") };
            let mut target = side(Role::Target, received);
            source.obey(&Command::Sync).expect("a source");
            target.obey(&Command::Promote { force: true }).expect("a target");
            source.meet(&position(&target));
            assert_eq!((source.role, source.base_id(), source.sync), (Role::Superseded, target.base_id(), SyncState::Interrupted));
            source.obey(&Command::Promote { force: false }).expect_err("there would be two sources");
        }
    }

    #[test]
    fn only_a_comparing_round_that_began_after_a_loss_ends_it() {
        let comparing = || Some(Round { compares: true, ..Round::new(Some("b".into()), 0) });
        let mut session = Session { round: comparing(), ..side(Role::Target, "a") };
        session.note_loss();
        session.finish_round();
        session.obey(&Command::Promote { force: false }).expect_err("that round began earlier");
        session.round = comparing();
        session.finish_round();
        session.obey(&Command::Promote { force: false }).expect("it is a whole copy");
    }

    #[test]
    fn a_source_yields_only_after_a_round_that_began_after_its_demotion() {
        let mut source = Session { round: Some(Round::new(Some("b".into()), 0)), ..side(Role::Source, "a") };
        let [before, after] = ["b", "c"].map(|base| position(&side(Role::Target, base)));
        source.obey(&Command::Demote).expect("a source");
        source.meet(&before);
        source.yield_to(&before).expect_err("that round began earlier");
        (source.round, source.sync) = (Some(Round::new(Some("c".into()), 0)), SyncState::Sending);
        let mut unchecked = source.clone();
        unchecked.meet(&after);
        unchecked.yield_to(&after).expect_err("a write may have followed the snapshot");
        source.meet_unchanged(&after);
        source.yield_to(&before).expect_err("another base");
        for _ in 0..2 {
            source.yield_to(&after).expect("it has everything");
            assert_eq!((source.role, source.term), (Role::Resyncing, 1));
        }
    }
}
