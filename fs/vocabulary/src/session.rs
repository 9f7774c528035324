//! The session protocol of format level 5 (FORMAT.md, "sessions").
//!
//! A mount asks each primary that it uses for a [`Grant`], and extends all grants of a server with one [`Heartbeat`]. It trusts its
//! leases only until the next heartbeat is overdue, so a silent reader delays others briefly. A silent writer is waited for during the
//! whole [`SessionTimeout`], and is then *revoked*: its deferred changes are refused with [`CONFLICT`] where others have made newer ones.

use crate::fop::{Bucket, Errno, Gfid};
use crate::group::BrickId;
use crate::key::SessionKey;
use brickraft_driver::compat::decode_error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// `ECANCELED`: a deferred change of a revoked session would overwrite a newer one, or depends on such a change.
pub const CONFLICT: Errno = Errno(125);
/// Objects in one [`SessionRequest::Paths`].
pub const PATHS_MAX: usize = 64;
/// A [`WriteScope`] with more buckets covers the group.
const SCOPE_BUCKETS_MAX: usize = 4;
/// How late the answer to a heartbeat may be.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(700);

/// A message that begins with bytes with which no released message on its connection begins.
pub trait Tagged: Serialize + DeserializeOwned {
    /// Those bytes.
    const TAG: &[u8];

    /// The tag and the message.
    fn encode(&self) -> Vec<u8> {
        crate::wire::append(self, Self::TAG.to_vec())
    }

    /// Splits this message, if there is one, off the start of `head`.
    ///
    /// # Errors
    /// It is malformed.
    fn split(head: &[u8]) -> Result<(Option<Self>, &[u8]), postcard1::Error> {
        let Some(tagged) = head.strip_prefix(Self::TAG) else { return Ok((None, head)) };
        postcard::take_from_bytes(tagged).map(|(message, rest)| (Some(message), rest)).map_err(decode_error)
    }

    /// `None`: it is another message, or malformed.
    fn decode(head: &[u8]) -> Option<Self> {
        Self::split(head).ok()?.0
    }
}

macro_rules! tags {
    ($($message:ty = $tag:expr;)+) => { $(impl Tagged for $message { const TAG: &[u8] = $tag; })+ };
}

tags! {
    SessionRequest = &[0x41];
    SessionReply = &[0x42];
    SessionNotice = &[0x43];
    Conditions = &[0x44];
    Heartbeat = &[0x45];
    HeartbeatReply = &[0x46];
    // As long as the random key with which the released greeting begins.
    HeartbeatHello = b"heartbeat hello:";
}

/// The volume option `network.session-timeout`, in seconds, from which all times of a session follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionTimeout(pub u16);

impl Default for SessionTimeout {
    fn default() -> Self {
        Self(10)
    }
}

impl SessionTimeout {
    /// The longest interruption that has no effect but the wait.
    pub const fn duration(self) -> Duration {
        Duration::from_secs(self.0 as u64)
    }

    /// The time between two heartbeats.
    pub fn heartbeat(self) -> Duration {
        self.duration() / 10
    }

    /// How long after sending an accepted heartbeat a mount caches and defers.
    pub fn lease(self) -> Duration {
        self.heartbeat() + HEARTBEAT_DELAY_MAX
    }

    /// How long after its last heartbeat a mount keeps its locks, and its place for deferred changes.
    pub fn expiry(self) -> Duration {
        self.lease() + self.duration()
    }
}

/// Where in a group a mount may have deferred changes. A new primary blocks only these buckets while the mount is absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteScope {
    /// A few buckets, or none.
    Buckets(BTreeSet<Bucket>),
    /// All of them.
    Group,
}

impl Default for WriteScope {
    fn default() -> Self {
        Self::Buckets(BTreeSet::new())
    }
}

impl WriteScope {
    /// Whether it covers nothing.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Buckets(buckets) if buckets.is_empty())
    }

    /// Whether it covers this bucket.
    pub fn has(&self, bucket: Bucket) -> bool {
        !matches!(self, Self::Buckets(buckets) if !buckets.contains(&bucket))
    }

    /// Whether `other` is a subset.
    pub fn contains(&self, other: &Self) -> bool {
        match other {
            Self::Buckets(buckets) => buckets.iter().all(|bucket| self.has(*bucket)),
            Self::Group => *self == Self::Group,
        }
    }

    /// Makes it cover `other` too.
    pub fn add(&mut self, other: &Self) {
        match (&mut *self, other) {
            (Self::Buckets(own), Self::Buckets(new)) if own.union(new).count() <= SCOPE_BUCKETS_MAX => own.extend(new),
            _ => *self = Self::Group,
        }
    }
}

/// What a mount asks a primary about its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionRequest {
    /// Asks for a [`Grant`].
    Renew(Renew),
    /// The mount is idle, and no longer relies on the grant with this id.
    Release(u64),
    /// Asks for the server's monotonic clock, for [`Conditions::deadline`].
    Clock,
    /// Asks for the paths of objects, for messages to people.
    Paths(Vec<Gfid>),
    /// A text for `brickraft status`.
    Incident(IncidentKind, String),
}

/// See [`SessionRequest::Renew`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renew {
    /// The id in the last reply. A request with another one may have been delayed, so it gives nothing up.
    pub previous: u64,
    /// The scope that the mount needs.
    pub scope: WriteScope,
    /// The answer to [`SessionReply::Recalled`].
    pub report: Option<Report>,
}

/// What remains after a mount has stopped using all of its leases in a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The buckets with deferred changes.
    pub unconfirmed: Vec<Bucket>,
    /// How long its kernel may still use cached answers.
    pub cached: Duration,
}

/// What a mount has to tell the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncidentKind {
    /// Deferred changes were put aside.
    Conflict,
    /// A process has lost a lock.
    LostLock,
}

/// The answer to a [`SessionRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionReply {
    /// The request was carried out.
    Done,
    /// Not now.
    Later,
    /// The mount may use leases.
    Granted(Grant),
    /// All leases are recalled. The mount has to renew with this id and a [`Report`].
    Recalled(u64),
    /// The server's monotonic clock.
    Clock(Duration),
    /// One for each object.
    Paths(Vec<String>),
}

/// The right to use leases in a group, for [`SessionTimeout::lease`] from each renewal or accepted heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Random; heartbeats name it.
    pub id: u64,
    /// The term of the leases on objects. `None`: the mount holds the whole group.
    pub term: Option<u64>,
    /// Where the mount may defer changes.
    pub scope: WriteScope,
    /// The volume's option.
    pub timeout: SessionTimeout,
    /// The volume has projects or quotas.
    pub has_projects: bool,
}

/// What a primary says about a session on the connection for notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionNotice {
    /// The grant is no longer extended, and has to be renewed.
    Renew,
}

/// Precedes a request for operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// The request relies on locks that may be lost after this time on the server's clock. It is then answered with `Busy`.
    pub deadline: Option<Duration>,
    /// It replays changes that were deferred for the group with this number.
    pub replay_of: Option<usize>,
}

/// The greeting of a connection for heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatHello(pub SessionKey);

/// Extends the grants with these ids at these primaries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat(pub Vec<(BrickId, u64)>);

/// The answer to a [`Heartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// Whether each grant was extended.
    pub extended: Vec<bool>,
    /// The digest of the server's view of the volume, if one was.
    pub view: Option<u64>,
}
