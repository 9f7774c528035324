//! What a mount and a brick say to each other, and how bricks greet each other (FORMAT.md, "brick protocol").
//!
//! These enums are released and cannot grow. [`Request`](crate::internal::envelope::Request) lists all that a mount can ask.

use crate::caller::User;
use crate::fop::{Bucket, Errno, Fop, Gfid, Reply, TimeSpec};
use crate::group::{BrickId, GroupConfig, ReplicaError};
use crate::key::SessionKey;
use crate::level::FormatLevel;
use crate::steps::Step;
use brickraft_driver::compat::decode_error;
use serde::de::DeserializeOwned;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::time::Duration;

/// For how long a mount counts on being the only one, from when it asked.
pub const ALONE: Duration = Duration::from_secs(1);
/// The same for its leases. All but a mount that was alone wait for so long when the primary changes.
pub const LEASE: Duration = Duration::from_millis(400);

/// The first message of a mount's connection.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ClientHello {
    /// The brick that it wants to talk to.
    pub brick: BrickId,
    /// The mount's session: random, the same for all its connections.
    pub session: u64,
    /// Milliseconds since a primary of the group last answered an operation of this session; `None`: none ever did. Older
    /// mounts do not have this field.
    pub silence_ms: Option<u32>,
    /// The session's; older mounts have none, and not this field.
    pub key: Option<SessionKey>,
    /// It was alone when it was last answered, so nobody else has a lease. Older mounts do not say it.
    pub was_alone: Option<bool>,
    /// On its first way to a primary: where it has put off changes that no primary has confirmed. Older mounts do not say it.
    pub reclaims: Option<Vec<Bucket>>,
}

/// Writes a greeting's fields, and then this program's newest format level. That describes the program, so no caller chooses it.
macro_rules! serialize_greeting {
    ($name:ident: $($field:ident),+) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let Self { $($field),+ } = self;
                let mut fields = serializer.serialize_struct(stringify!($name), [$(stringify!($field)),+].len() + 1)?;
                $(fields.serialize_field(stringify!($field), $field)?;)+
                fields.serialize_field("format_level", &FormatLevel::NEWEST)?;
                fields.end()
            }
        }
    };
}

serialize_greeting!(ClientHello: brick, session, silence_ms, key, was_alone, reclaims);
serialize_greeting!(BrickHello: from, to);
serialize_greeting!(NoticeHello: brick, session, key);
serialize_greeting!(SessionHello: key, bricks);

/// The level that follows a greeting of type `T`. Releases before 0.4.0 state none, and support level 3 at most.
#[must_use]
pub fn greeting_level<T: DeserializeOwned>(head: &[u8]) -> FormatLevel {
    postcard::from_bytes::<(T, FormatLevel)>(head).map_or(FormatLevel::V3, |(_, level)| level)
}

/// Appends `value` to `bytes`, in postcard.
#[doc(hidden)]
#[must_use]
pub fn append(value: &(impl Serialize + ?Sized), mut bytes: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, &mut bytes).expect("plain data");
    bytes
}

/// The next field of a greeting, where its writer knew it.
fn next<T: DeserializeOwned>(rest: &[u8]) -> Result<(Option<T>, &[u8]), postcard1::Error> {
    if rest.is_empty() { Ok((None, rest)) } else { postcard::take_from_bytes(rest).map_err(decode_error) }
}

impl ClientHello {
    /// Reads the head of a greeting.
    ///
    /// # Errors
    /// It is none.
    pub fn read(head: &[u8]) -> Result<Self, postcard1::Error> {
        let ((brick, session), rest) = postcard::take_from_bytes(head).map_err(decode_error)?;
        let (silence_ms, rest) = next(rest)?;
        let (key, rest) = next(rest)?;
        let (was_alone, rest) = next(rest)?;
        Ok(Self { brick, session, silence_ms, key, was_alone, reclaims: next(rest)?.0 })
    }
}

/// The first message of a connection between bricks.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct BrickHello {
    /// Who speaks.
    pub from: BrickId,
    /// Whom to.
    pub to: BrickId,
}

/// What a mount says; the data of a write is the frame's payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientMessage {
    /// An operation; answered by a [`ServerMessage`].
    Op {
        /// Its number in the session, from 1; a retry has the same.
        op: u64,
        /// All ops up to this one have been answered.
        acked: u64,
        /// It may have been sent before.
        retry: bool,
        /// The group's epoch as the mount knows it.
        epoch: u64,
        /// The fencing token of the handle that it goes through; 0: none.
        fence: u64,
        /// The operation.
        fop: Fop,
    },
    /// The session is over; no answer.
    Goodbye,
    /// Is this the only session? [`Reply::Done`]: yes, and nobody else will be served before [`ALONE`] is over.
    /// [`ReplicaError::Busy`]: no. Older servers hang up.
    Alone,
    /// What the mount speaks, answered by [`Reply::Session`]. Older servers hang up.
    Session {
        /// [`VERSION`].
        version: u32,
        /// The features that it knows.
        features: u64,
    },
    /// Several things in order, up to the first that is refused; answered by [`SeveralAnswer`]. Only for servers with [`SEVERAL`].
    Several {
        /// The first one's number in the session; the others follow.
        first: u64,
        /// As for `Op`.
        acked: u64,
        /// As for `Op`, of all of them.
        retry: bool,
        /// As for `Op`.
        epoch: u64,
        /// At most [`STEPS_MAX`](crate::steps::STEPS_MAX). The payload is the data of all writes, one behind the other.
        steps: Vec<Step>,
    },
    /// The same question as `Alone`, of a mount that relies on its leases for another [`LEASE`]. If it is not the only one, it is told the
    /// [`Reply::Term`] of its leases. Only for servers with [`LEASES`].
    Here,
    /// A `Several` of [`Step::Late`] only, which is sent before the previous one on its connection is answered. If that must be retried,
    /// this is not executed and gets the same answer. Only for servers with [`PIPELINING`].
    Following {
        /// As for `Several`.
        first: u64,
        /// As for `Op`.
        acked: u64,
        /// As for `Op`.
        epoch: u64,
        /// As for `Several`.
        steps: Vec<Step>,
    },
}

/// The protocol of mounts and bricks. One that knows another version speaks the lower of both.
pub const VERSION: u32 = 1;
/// A feature: the server decides about locks.
pub const LOCKS: u64 = 1;
/// A feature: the server takes several operations in one request.
pub const SEVERAL: u64 = 2;
/// A feature of mounts: they say for whom each operation is.
pub const USERS: u64 = 4;
/// A feature of mounts: they can use volumes of several replica groups.
pub const GROUPS: u64 = 8;
/// A feature: the server takes operations that nobody waits for ([`Step::Late`]).
pub const LATE: u64 = 16;
/// A feature: the server gives leases ([`Step::Lease`]), and asks for them back ([`Notice::GiveBack`]).
pub const LEASES: u64 = 32;
/// A feature: the server knows covers ([`crate::locks::Lock::COVER`]).
pub const COVERS: u64 = 64;
/// A feature: a read may be a [`Step::Late`], and its data comes with the answer.
pub const LATE_READS: u64 = 128;
/// A feature: a primary takes a [`DirectRead`] too.
pub const DIRECT_READS: u64 = 256;
/// A feature: a primary takes [`DirectRead::ANY_MTIME`].
pub const READS_BESIDE_WRITES: u64 = 1 << 17;
/// A feature: the server enforces intents, and answers [`Fop::Changes`] and [`Fop::Inspect`].
pub const CHANGES: u64 = 512;
/// A feature: the server takes [`ClientMessage::Following`].
pub const PIPELINING: u64 = 1024;
/// A feature: the server takes [`Fop::Stripe`].
pub const STRIPES: u64 = 2048;
/// A feature: the server heeds [`STILL_CACHED`].
pub const KERNEL_CACHES: u64 = 4096;
/// A feature: the server takes [`Fop::Project`].
pub const PROJECTS: u64 = 8192;
/// A feature: the server takes [`Step::LeaseObject`] and [`Step::ReadLeased`].
pub const OBJECT_LEASES: u64 = 16_384;
/// A feature: the server takes a [`SessionHello`], and the answer [`IDLE`].
pub const SERVER_SESSIONS: u64 = 32_768;
/// The payload of the answers to [`ClientMessage::Session`] and [`ClientMessage::Here`] while the volume has projects or quotas.
pub const HAS_PROJECTS: &[u8] = &[1];
/// All features of this version, and its newest format level.
pub const FEATURES: u64 = FormatLevel::NEWEST.as_features()
    | crate::copy::COPIES
    | LOCKS
    | SEVERAL
    | USERS
    | GROUPS
    | LATE
    | LEASES
    | COVERS
    | LATE_READS
    | DIRECT_READS
    | READS_BESIDE_WRITES
    | CHANGES
    | PIPELINING
    | STRIPES
    | KERNEL_CACHES
    | PROJECTS
    | OBJECT_LEASES
    | crate::leases::SPLIT_LEASES
    | SERVER_SESSIONS;

impl ClientMessage {
    /// The message, and what stands behind it.
    ///
    /// # Panics
    /// Never: it is plain data.
    #[must_use]
    pub fn encode(&self, behind: Behind) -> Vec<u8> {
        let mut head = postcard::to_vec(self).expect("plain data");
        if behind != Behind::default() {
            head = append(&behind.hold, head);
        }
        match behind.user {
            Some(user) => append(&user, head),
            None => head,
        }
    }

    /// The same with a [`NoAtime`] at the end, which older servers ignore.
    ///
    /// # Panics
    /// Never: it is plain data.
    #[must_use]
    pub fn encode_with(&self, hold: u64, user: User, no_atime: NoAtime) -> Vec<u8> {
        let head = self.encode(Behind { hold, user: Some(user) });
        if no_atime == NoAtime::default() { head } else { append(&no_atime, head) }
    }

    /// Reads both back.
    ///
    /// # Errors
    /// It is none.
    pub fn read(head: &[u8]) -> Result<(Self, Behind), postcard1::Error> {
        Self::read_with(head).map(|(message, behind, _)| (message, behind))
    }

    /// Reads what [`Self::encode_with`] or [`Self::encode`] wrote.
    ///
    /// # Errors
    /// It is no message.
    pub fn read_with(head: &[u8]) -> Result<(Self, Behind, NoAtime), postcard1::Error> {
        let (message, rest) = postcard::take_from_bytes(head).map_err(decode_error)?;
        if rest.is_empty() {
            return Ok((message, Behind::default(), NoAtime::default()));
        }
        let (hold, rest) = postcard::take_from_bytes(rest).map_err(decode_error)?;
        if rest.is_empty() {
            return Ok((message, Behind { hold, user: None }, NoAtime::default()));
        }
        let (user, rest) = postcard::take_from_bytes(rest).map_err(decode_error)?;
        let no_atime = if rest.is_empty() { NoAtime::default() } else { postcard::from_bytes(rest).map_err(decode_error)? };
        Ok((message, Behind { hold, user: Some(user) }, no_atime))
    }
}

/// Which reads of a request must not update the access time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoAtime {
    /// Reads of files.
    pub files: bool,
    /// Listings.
    pub dirs: bool,
}

/// What stands behind a message. Servers that do not know it pass over it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Behind {
    /// The hold of an operation that counts on a lock; 0: none.
    pub hold: u64,
    /// For whom it is; `None`: an older mount does not say it.
    pub user: Option<User>,
}

/// A read of a file that nobody changes, from any brick that is in sync; answered by a [`ServerMessage`]. From format level 4 that is
/// [`Reply::Data`] with the [checksums](crate::checksum) of the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectRead {
    /// The brick must be in sync in this epoch, and act in it.
    pub epoch: u64,
    /// The file.
    pub gfid: Gfid,
    /// From where, in bytes.
    pub offset: u64,
    /// How many.
    pub len: u32,
    /// What the file's size must be: somebody may have changed this copy behind the brick's back.
    pub size: u64,
    /// The same of its mtime.
    pub mtime: TimeSpec,
}

impl DirectRead {
    /// In place of the mtime: the reader writes other ranges of the file, so `size` is only a lower bound. Only the primary answers.
    pub const ANY_MTIME: TimeSpec = TimeSpec { sec: 0, nsec: u32::MAX };
    /// In place of the mtime: the answer to this read did not match its checksums. The brick refuses it, and has the range verified.
    pub const MISMATCH: TimeSpec = TimeSpec { sec: 1, nsec: u32::MAX };

    /// How many bytes the answer has.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.size.saturating_sub(self.offset).min(self.len.into()) as usize
    }

    /// The operation.
    #[must_use]
    pub const fn fop(&self) -> Fop {
        Fop::Read { gfid: self.gfid, offset: self.offset, len: self.len }
    }
}

/// The answer to [`Notice::GiveBack`] of a mount that still has changes to deliver. It is asked again.
pub const NOT_YET: &[u8] = &[1];
/// The first byte of an answer that returns the leases. The second is the milliseconds for which others must not change their buckets yet.
pub const STILL_CACHED: u8 = 3;
/// A server says something at least this often on a connection for notices.
pub const NOTICE: Duration = Duration::from_secs(1);
/// The last answer of a mount that has nothing open, locked or deferred in the group. It reconnects when it uses the group again.
pub const IDLE: &[u8] = &[2];
/// The interval of heartbeats on a [session connection](SessionHello).
pub const IDLE_NOTICE: Duration = Duration::from_secs(30);
/// Who hears nothing there for so long takes the other side for gone.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The first message of a mount's connection for notices. The server speaks there, and the mount answers with empty frames.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NoticeHello {
    /// The brick of whose group it wants to hear.
    pub brick: BrickId,
    /// The mount's session.
    pub session: u64,
    /// As in [`ClientHello`].
    pub key: Option<SessionKey>,
}

impl NoticeHello {
    /// Reads the head of a greeting.
    ///
    /// # Errors
    /// It is none.
    pub fn read(head: &[u8]) -> Result<Self, postcard1::Error> {
        let ((brick, session), rest) = postcard::take_from_bytes(head).map_err(decode_error)?;
        Ok(Self { brick, session, key: next(rest)?.0 })
    }
}

/// The first message of a mount's session connection. It keeps the mount registered at these bricks while it has no connection to them.
/// The server sends [`Notice::Alive`] and [`Notice::Group`], and the mount answers with empty frames.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct SessionHello {
    /// The session's key.
    pub key: SessionKey,
    /// Primaries on this server, each with the epoch that the mount knows.
    pub bricks: BTreeMap<BrickId, u64>,
}

/// What a server says by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// Nothing is new.
    Alive,
    /// The group has a new configuration.
    Group(GroupConfig),
    /// Somebody waits for these leases. They are given back by the answer.
    GiveBack(Vec<Bucket>),
}

/// The answer to an operation; the data of a read is the frame's payload.
pub type ServerMessage = Result<Reply, ReplicaError>;

/// The answer to a [`ClientMessage::Several`]: what became of each that was tried, with its share of the frame's payload in bytes.
/// An error is of the whole: some may have been carried out, and all are to be said again with the same numbers.
pub type SeveralAnswer = Result<Vec<(Result<Reply, Errno>, u32)>, ReplicaError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_servers_pass_over_what_stands_behind_a_message() {
        let message = ClientMessage::Op { op: 1, acked: 0, retry: false, epoch: 3, fence: 0, fop: Fop::StatFs };
        assert_eq!(message.encode(Behind::default()), postcard::to_vec(&message).expect("plain data"));
        for hold in [0, 1, u64::MAX] {
            for user in [None, Some(User { uid: 0, gid: 7 }), Some(User { uid: u32::MAX, gid: 0 })] {
                let (behind, head) = (Behind { hold, user }, message.encode(Behind { hold, user }));
                assert_eq!(ClientMessage::read(&head), Ok((message.clone(), behind)));
                assert_eq!(postcard::from_bytes(&head), Ok(message.clone()), "an older server");
            }
        }
    }

    #[test]
    fn older_servers_ignore_no_atime() {
        let (message, user, no_atime) = (ClientMessage::Here, User { uid: 5, gid: 6 }, NoAtime { files: false, dirs: true });
        let head = message.encode_with(0, user, no_atime);
        assert_eq!(ClientMessage::read_with(&head), Ok((message.clone(), Behind { hold: 0, user: Some(user) }, no_atime)));
        assert_eq!(postcard::from_bytes(&head), Ok((message, 0_u64, user)), "as 0.2.0 reads it");
    }

    #[test]
    fn greetings_of_older_mounts_are_understood() {
        let key = Some(SessionKey::new([7; 16]));
        let hello = ClientHello {
            brick: 1 << 40,
            session: u64::MAX,
            silence_ms: Some(100),
            key,
            was_alone: Some(true),
            reclaims: Some(vec![Bucket(7)]),
        };
        let head = postcard::to_vec(&hello).expect("plain data");
        assert_eq!(ClientHello::read(&head), Ok(hello.clone()));
        assert_eq!(greeting_level::<ClientHello>(&head), FormatLevel::NEWEST);
        let head = &head[..head.len() - 1];
        assert_eq!((ClientHello::read(head), greeting_level::<ClientHello>(head)), (Ok(hello.clone()), FormatLevel::V3));
        let last = ClientHello { reclaims: None, ..hello.clone() };
        let before = ClientHello { was_alone: None, ..last.clone() };
        let first = ClientHello { key: None, silence_ms: None, ..before.clone() };
        let older = [(3, last), (5, before.clone()), (22, ClientHello { key: None, ..before }), (24, first)];
        for (shorter, expected) in older {
            assert_eq!(ClientHello::read(&head[..head.len() - shorter]), Ok(expected));
        }
        let hello = NoticeHello { brick: 1, session: 2, key };
        let head = postcard::to_vec(&hello).expect("plain data");
        assert_eq!(NoticeHello::read(&head), Ok(hello.clone()));
        assert_eq!(NoticeHello::read(&head[..2]), Ok(NoticeHello { key: None, ..hello }));
        assert!(ClientHello::read(&head[..3]).is_err());
    }
}
