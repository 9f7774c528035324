//! How everything is: what a server knows of its cluster, and what that means.
//!
//! One server is asked ([`Ask::Survey`](crate::protocol::Ask::Survey)). It asks all others at the same time for what only they know
//! ([`Host`]), puts it together with the cluster's records, and answers in less than a second, whoever is away. [`judge`] makes a
//! [`Verdict`] of the facts; it asks nobody, so that whoever has a [`Survey`] gets the same one.
//!
//! What is not known is `None`, and never taken for well.

mod finding;
mod load;
mod look;
#[cfg(test)]
pub(crate) mod tests;
mod verdict;

pub use finding::{Finding, Kind, Remedy, Severity, Verdict};
pub use load::{History, Load};
pub use look::look;
#[doc(hidden)]
pub use verdict::colocation::colocated;
pub use verdict::{judge, judge_etcd};

use crate::protocol::{ClientStatus, DiskDetail};
use brickraft_brick::replica::{BrickId, Conflict, HealInfo};
use brickraft_engine::types::NodeId;
use brickraft_volume::rebalance::{Rebalance, RebalanceState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The whole cluster, as one server sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    /// When, in seconds since 1970, by the clock of the server that tells.
    pub at: u64,
    /// Strangers change nothing (`cluster secure`).
    pub secure: bool,
    /// The members of the coordination store; those of them that vote decide.
    pub servers: Vec<Server>,
    /// The volumes by name.
    pub volumes: Vec<Volume>,
    /// The store's alarms that are raised: `NOSPACE`, `CORRUPT`.
    #[serde(default)]
    pub alarms: BTreeSet<String>,
}

impl Survey {
    /// Takes each server's [`Host::load`] out: it is long, and nothing is judged by it.
    pub fn take_loads(&mut self) -> Vec<(NodeId, History)> {
        self.servers.iter_mut().filter_map(|s| Some((s.id, std::mem::take(&mut s.machine.as_mut()?.load)))).collect()
    }
}

/// A server of the pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Server {
    /// Its member id.
    pub id: NodeId,
    /// Its name, as `peer status` shows it.
    pub host: String,
    /// Where its bricks and its management answer, `HOST:PORT`.
    pub address: String,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients of the store reach it.
    pub client_urls: Vec<String>,
    /// It is the one that tells.
    pub local: bool,
    /// It votes. One that is just joining does not yet.
    pub voter: bool,
    /// It leads the coordination store.
    pub leader: bool,
    /// It answers, if only to say no.
    pub answers: bool,
    /// Another server answers at its address, as after a reinstallation.
    #[serde(default)]
    pub replaced: bool,
    /// What it says of itself.
    pub machine: Option<Host>,
    /// Why it does not.
    pub why: Option<String>,
    /// How far its clock is ahead of that of the server that tells.
    pub clock: Option<ClockDifference>,
    /// As [`Host::disk_stalled`], for a member that was started as `etcd` and so has no `machine`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_stalled: bool,
}

/// Between two servers' clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockDifference {
    /// Microseconds; negative: it is behind.
    pub ahead_us: i64,
    /// The truth is not farther from `ahead_us` than this: half of the time that the question took.
    pub error_us: u64,
}

impl ClockDifference {
    /// Microseconds that the clocks differ by for certain.
    #[must_use]
    pub const fn at_least_us(self) -> u64 {
        self.ahead_us.unsigned_abs().saturating_sub(self.error_us)
    }
}

/// What a server says of itself: the answer to [`Ask::HostSurvey`](crate::protocol::Ask::HostSurvey).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Host {
    /// The ids of its cluster and of itself, as `CLUSTER/MEMBER` in hexadecimal digits; releases before 0.3.0 do not send them.
    #[serde(default)]
    pub member: Option<String>,
    /// Its release.
    pub version: String,
    /// Its kernel's.
    pub kernel: String,
    /// Its clock, in microseconds since 1970.
    pub clock_us: u64,
    /// It runs as root, which bricks need.
    pub root: bool,
    /// The package's unit is installed there.
    #[serde(default)]
    pub packaged: bool,
    /// It has no certificate of the cluster's authority.
    #[serde(default)]
    pub uncertified: bool,
    /// Files that it may have open; `None`: no limit.
    pub open_files_max: Option<u64>,
    /// Bytes of memory that it may lock; `None`: no limit.
    pub locked_bytes_max: Option<u64>,
    /// The leader of the coordination store, as it knows it.
    pub leader: Option<NodeId>,
    /// The store's term in which that is so.
    pub term: u64,
    /// The disk of its data directory hangs or refuses writes.
    #[serde(default)]
    pub disk_stalled: bool,
    /// The data directory.
    pub data: Disk,
    /// Directories near their quotas; only the leader knows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<crate::quota::NearLimit>,
    /// Its bricks of started volumes.
    pub bricks: Vec<HostBrick>,
    /// The mounts that use them.
    pub mounts: Vec<VolumeMounts>,
    /// The certificates that it shows.
    pub certificates: Vec<Certificate>,
    /// What mounts have asked of its bricks in the last hour.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub load: History,
}

/// A directory, and the file system that it lies on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Disk {
    /// The directory.
    pub path: PathBuf,
    /// Its file system.
    pub room: Option<DiskDetail>,
    /// Why that is not known.
    pub why: Option<String>,
}

/// A brick, as its server sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HostBrick {
    /// Its id.
    pub id: BrickId,
    /// The incarnation that it runs under; `None`: it does not run.
    pub incarnation: Option<u64>,
    /// Why it does not.
    pub why: Option<String>,
    /// Why it needs `volume recover`.
    #[serde(default)]
    pub conflict: Option<Conflict>,
    /// It is its group's primary and serves.
    pub serves: bool,
    /// Files whose content is not what was signed, and that wait to be mended.
    pub rotten: u64,
    /// Of a primary: what is done about the group's other bricks.
    pub heals: Vec<Heal>,
    /// Of a primary: what was found damaged since it became one, newest last.
    pub damage: Vec<String>,
    /// Where it lies.
    pub disk: Disk,
}

/// The mounts of a volume that one server knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VolumeMounts {
    /// The volume.
    pub volume: String,
    /// One for each mount.
    pub clients: Vec<ClientStatus>,
}

/// A certificate that a server shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// To whom: `the store's clients`, `members`, `servers and mounts`.
    pub shown_to: String,
    /// Its file; `None`: the cluster's own, which servers renew by themselves.
    pub file: Option<PathBuf>,
    /// The server made it itself (`--auto-tls`, `--peer-auto-tls`), and makes another where there is none.
    pub made_here: bool,
    /// When it ends, in seconds since 1970.
    pub until: u64,
}

/// A volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// It is started. Nothing is known of the copies of one that is not.
    pub started: bool,
    /// Its groups. Each has a part of the files, and copies of that part on its bricks.
    pub groups: Vec<Group>,
    /// Its mounts, on whatever host.
    pub mounts: Vec<ClientStatus>,
    /// Its last rebalance or `remove-brick`; `None`: there was none, or the server is of a release that does not tell.
    #[serde(default)]
    pub rebalance: Option<Move>,
    /// Its last `volume check`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<brickraft_volume::check::Check>,
}

/// How far data has moved between a volume's groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// How it stands.
    pub state: RebalanceState,
    /// The bricks that it empties, as `HOST:/DIR`, until their removal is committed.
    pub leaving: Vec<String>,
    /// Files that were moved.
    pub files: u64,
    /// Bytes of theirs.
    pub bytes: u64,
    /// The part of the buckets that has moved; 100 only once it is completed.
    pub percent: u64,
    /// Seconds that are left; `None`: not known yet, or it does not run.
    pub left_s: Option<u64>,
    /// What it waits for.
    pub why: Option<String>,
}

impl Move {
    /// By a volume's record.
    #[must_use]
    pub fn of(r: &Rebalance, leaving: Vec<String>) -> Self {
        let percent = match r.state {
            RebalanceState::Completed => 100,
            _ => (r.buckets * 100).checked_div(r.buckets + r.left).unwrap_or(0).min(99),
        };
        Self { state: r.state, leaving, files: r.files, bytes: r.bytes, percent, left_s: r.seconds_left(), why: r.why.clone() }
    }
}

/// The bricks that hold the same.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Group {
    /// A primary serves it.
    pub serves: bool,
    /// Its bricks.
    pub copies: Vec<Brick>,
    /// What its primary found damaged since it became one, newest last.
    pub damage: Vec<String>,
}

/// One copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Brick {
    /// Its id.
    pub id: BrickId,
    /// `HOST:/DIR`.
    pub name: String,
    /// The server that has it.
    pub host: String,
    /// How it is.
    pub state: BrickState,
    /// By the cluster's records it has every acknowledged change, also while it is away.
    pub complete: bool,
    /// Why it does not run.
    pub why: Option<String>,
    /// Why it needs `volume recover`. Its state is then `Stopped`.
    #[serde(default)]
    pub conflict: Option<Conflict>,
    /// Its state is `Healing`, but no copy is serving that could heal it.
    #[serde(default)]
    pub waiting: bool,
    /// Its server is no longer a member of the cluster, and must not return with its old data directory.
    #[serde(default)]
    pub server_removed: bool,
    /// Files that wait to be mended; `None`: not known.
    pub rotten: Option<u64>,
    /// How far it is, while it is healed.
    pub heal: Option<Heal>,
    /// Where it lies; `None`: not known.
    pub disk: Option<Disk>,
}

/// How a copy is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BrickState {
    /// It runs, and has every acknowledged change.
    InSync,
    /// It runs, and lacks something.
    Healing,
    /// Its server answers, but does not run it.
    Stopped,
    /// Its server does not answer.
    Away,
    /// Its server answers, but does not tell.
    #[default]
    Unknown,
}

/// What is done about a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heal {
    /// The copy.
    pub brick: BrickId,
    /// `waiting`, `bulk`, `scrub` and so on, or what is in the way.
    pub state: String,
    /// Objects that it lacks, or has in another version.
    pub entries: u64,
    /// There may be more of them.
    pub at_least: bool,
    /// The part that is done; `None`: not known.
    #[serde(default)]
    pub percent: Option<u64>,
    /// Bytes sent in a second, on average.
    pub rate: u64,
    /// Seconds that are left; `None`: not known yet.
    pub left_s: Option<u64>,
}

impl Heal {
    /// Whether its state names objects that it cannot copy.
    #[doc(hidden)]
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.state.starts_with("cannot")
    }
}

impl From<HealInfo> for Heal {
    fn from(h: HealInfo) -> Self {
        let left_s = h.seconds_left();
        // A scrub knows of no objects to mend, and goes by buckets.
        let (done, left) = if h.entries > 0 { (h.objects, h.entries) } else { (h.buckets_done, h.buckets_left) };
        let percent = (done * 100).checked_div(done + left);
        Self { brick: h.brick, state: h.state, entries: h.entries, at_least: h.at_least, percent, rate: h.rate, left_s }
    }
}

/// Whether the package's unit is installed on this machine.
pub fn is_packaged() -> bool {
    std::path::Path::new("/usr/lib/systemd/system/brickraft.service").exists()
}

/// The line that starts a server.
pub const fn start_line(packaged: bool) -> &'static str {
    if packaged { "systemctl start brickraft" } else { "brickraft server" }
}

/// What is the matter with a brick, to follow its name.
#[doc(hidden)]
pub const fn describe(conflict: Conflict) -> &'static str {
    match conflict {
        Conflict::AheadOfRecords => "is newer than the store's records, which were restored or taken from a server that was behind",
        Conflict::Outdated => "is recorded as current but has older data than another copy",
        Conflict::Replaced => "is recorded as current but is empty or an earlier copy",
        Conflict::Newer => "has newer data than the copy that is recorded as current",
        Conflict::Diverged => "has diverged from the copy in use: each has changes that the other lacks",
    }
}

/// What an error says, without the number that the kernel has for it.
pub fn plain(error: &str) -> String {
    error.split(" (os error").next().unwrap_or(error).to_owned()
}

impl Group {
    /// Bytes that are free and in all: those of the good copy that has the least room. `None`: not known.
    #[must_use]
    pub fn room(&self) -> Option<(u64, u64)> {
        let good = self.copies.iter().filter(|c| c.state == BrickState::InSync);
        let rooms = good.filter_map(|c| c.disk.as_ref()?.room.as_ref()).map(|room| (room.free_bytes, room.total_bytes));
        rooms.min()
    }
}

impl Volume {
    /// The same of all groups together.
    #[must_use]
    pub fn room(&self) -> Option<(u64, u64)> {
        self.groups.iter().map(Group::room).try_fold((0, 0), |(free, total), room| room.map(|(f, t)| (free + f, total + t)))
    }
}
