//! The requests and the status of `volume geo-replication`. Each side of a session has its own [`Session`] record.

mod session;

pub use session::{Damage, Forecast, Peer, Point, Position, Role, Round, Schedule, Session, SyncState, Verdict};

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError, Secret};
use crate::records::ClusterView;
use crate::speaker::Speaker;
use brickraft_brick::replica::BrickId;
use brickraft_brick::store::Limits;
use brickraft_vocabulary::project::Project;
use brickraft_vocabulary::snapshot::Cut;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use crate::agent_call::{attach, detach};

/// The default time between the starts of two rounds.
pub const INTERVAL_S: u64 = 60;

/// The key of a volume's [`Session`].
#[must_use]
pub fn geo_key(volume_id: &str) -> String {
    format!("geo/{volume_id}")
}

/// Whether the volume's session needs this snapshot.
#[must_use]
pub fn holds(view: &ClusterView, volume_id: &str, name: &str) -> bool {
    view.geo.get(volume_id).is_some_and(|session| session.holds(name))
}

/// Encoded like an [`Ask`](crate::protocol::Ask).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum GeoRequest {
    /// Changes the record, and answers with its [`Status`]. `peer` is `HOST[:PORT]::VOLUME`.
    GeoCommand { volume: String, peer: Option<String>, command: Command },
    /// A list of [`Status`].
    GeoStatus { volume: Option<String> },
    /// As `CredentialCreate`, for a credential that can only make [`Call`]s to this volume.
    GeoCredential { volume: String, name: String, public_key: String },
    /// The [`Limits`] of the group whose primary is this brick of the server.
    GeoLimits { brick: BrickId },
    /// From the other side of the session, whose volume has the id `from`.
    GeoCall { volume: String, from: String, call: Box<Call> },
}

impl GeoRequest {
    /// Sends it from a thread that may block.
    pub fn send<T: DeserializeOwned>(&self, speaker: &Speaker, address: &str) -> Result<T, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}

/// An operator's command. It is finished when [`Status::busy`] is false.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Command {
    Create {
        credential: Option<Secret>,
        force: bool,
    },
    Start,
    Stop,
    Pause,
    Resume,
    SetInterval(u64),
    SetRepairInterval(Option<u64>),
    /// Bytes per second.
    SetBandwidthLimit(Option<u64>),
    Sync,
    /// `Sync`, after giving up the unfinished round.
    SyncAfresh,
    /// `SyncAfresh`, with a round that compares the volumes.
    Repair,
    /// Makes a volume without a session read-only, so that a source may attach it although it is not empty.
    Accept,
    Verify,
    Demote,
    Promote {
        force: bool,
    },
    Resync,
    Delete {
        force: bool,
    },
}

/// What one side asks of the other. The answer is its [`Position`], unless another is stated.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Call {
    /// Makes an empty volume, or a target without a session, the target of the caller's volume `name`. `port` and `credential` are for the reverse direction.
    Attach { name: String, port: u16, credential: Option<Secret>, limits: Vec<Limits> },
    /// Exchanges positions.
    Hello(Position),
    /// Starts an attempt, and ends the one before.
    Offer(Offer),
    /// Ends the current attempt.
    Cancel,
    /// Waits briefly for the end of this attempt, and keeps it alive. The answer is an [`Outcome`].
    Poll(u64),
    /// Attaches the answers to the batch of queries `answered`, and waits briefly for another: its number, with the queries attached.
    Relay { attempt: u64, answered: Option<u64> },
    /// Asks a demoted source to become the target of the caller, which has this position.
    Yield(Position),
}

/// An attempt to send a snapshot, or to verify the base if `snapshot` is that.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Offer {
    /// The target's position, which must not have changed.
    pub expected: Position,
    /// The base at the source. The first round has none.
    pub from: Option<Cut>,
    /// The snapshot at the source.
    pub snapshot: Point,
    pub interval_s: u64,
    pub projects: Vec<Project>,
    /// The options of quotas.
    pub options: BTreeMap<String, String>,
    /// The target is to compare its live tree with `snapshot`. Without `from`, it may have data that the source has lost.
    #[serde(default)]
    pub compares: bool,
    /// See [`brickraft_volume::apply::bucket_bytes_max`]. It comes with a first or comparing round, if all servers of the source can take
    /// a spread target back.
    #[serde(default)]
    pub bucket_bytes_max: Option<u64>,
}

/// The state of an attempt that has not failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The objects of the round that are durable, and whether this attempt has got further than the one that failed before it.
    Running {
        objects: u64,
        has_recovered: bool,
        #[serde(default)]
        forecast: Forecast,
    },
    Received(Position),
    Verified(Verdict),
}

/// One side of a session as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub volume: String,
    /// `HOST:PORT::VOLUME`.
    pub peer: String,
    pub role: Role,
    /// In GlusterFS's words, where it has one.
    pub state: String,
    pub term: u64,
    /// A command is still being carried out.
    pub busy: bool,
    pub sync: SyncState,
    pub interval_s: u64,
    /// Complete rounds.
    pub rounds: u64,
    /// This side's snapshot of the last one.
    pub snapshot: Option<String>,
    /// When the source took it, in seconds since 1970.
    pub data_time: Option<u64>,
    pub age_s: Option<u64>,
    pub in_round: bool,
    pub round_objects: u64,
    pub round_bytes: u64,
    pub last_round_bytes: u64,
    pub total_bytes: u64,
    /// It may name files, as `verified` may.
    pub error: Option<String>,
    /// Where `resync` has kept the changes that were never sent.
    pub unsent_snapshot: Option<String>,
    pub verified: Option<Verdict>,
    /// The files that the target has only in part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_interval_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_limit: Option<u64>,
}

impl Status {
    #[must_use]
    pub fn of(volume: &str, session: &Session, now_s: u64) -> Self {
        let (base, round) = (session.common(), session.round.as_ref());
        let busy =
            session.sync.is_pending() || session.verifies || matches!(session.role, Role::Resyncing | Role::Promoting | Role::Deleting);
        // A command that waits would take the damage for an error of its own.
        let error = session.error.clone().or(session.damage.describe().filter(|_| !busy));
        let state = match (session.role, session.schedule) {
            _ if error.is_some() => "Faulty".into(),
            (Role::Source, Schedule::Started) if base.is_none() => "Initializing...".into(),
            (Role::Source, Schedule::Started) => "Active".into(),
            (Role::Source, schedule) => format!("{schedule:?}"),
            (Role::Target, _) => "Passive".into(),
            (role, _) => format!("{role:?}"),
        };
        Self {
            volume: volume.to_owned(),
            peer: session.peer.to_string(),
            role: session.role,
            state,
            term: session.term,
            busy,
            sync: session.sync,
            interval_s: session.interval_s,
            rounds: session.rounds,
            snapshot: base.map(|base| base.name.clone()),
            data_time: base.map(|base| base.time),
            age_s: base.map(|base| now_s.saturating_sub(base.time)),
            in_round: round.is_some(),
            round_objects: round.map_or(0, |round| round.objects),
            round_bytes: round.map_or(0, |round| round.bytes),
            last_round_bytes: session.last_round_bytes,
            total_bytes: session.total_bytes,
            error,
            unsent_snapshot: session.unsent.clone(),
            verified: session.verified.clone(),
            damaged: session.damage.paths.clone(),
            repair_interval_s: session.repair_interval_s,
            bandwidth_limit: session.bandwidth_limit,
        }
    }

    /// Whether the target is older than two intervals and ten minutes.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.age_s.is_some_and(|age| age.saturating_sub(600) / 2 > self.interval_s)
    }
}

/// All sessions, by the names of their volumes.
#[must_use]
pub fn statuses(view: &ClusterView, now_s: u64) -> Vec<Status> {
    view.volumes.values().filter_map(|volume| Some(Status::of(&volume.name, view.geo.get(&volume.id)?, now_s))).collect()
}
