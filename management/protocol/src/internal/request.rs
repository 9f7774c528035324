//! All requests that a server answers. Each is a JSON object whose field `ask` names it. [`access`](super::access) says who may send which.

use crate::agent_call::{AgentCall, detach};
use crate::geo::GeoRequest;
use crate::level::LevelRequest;
use crate::pool::PoolRequest;
use crate::protocol::{Ask, AskError, call_encoded, decode, within_frame};
use crate::snapshot::SnapshotRequest;
use crate::snapshot_job::{DiffRequest, JobRequest};
use crate::snapshot_policy::PolicyRequest;
use crate::speaker::Speaker;
use crate::split_brain::SourceRequest;
use crate::writer::WriterRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

/// A request of any kind.
#[derive(Debug)]
pub enum Request {
    /// That enum is released, so it cannot grow.
    Ask(Ask),
    Agent(AgentCall),
    Diff(DiffRequest),
    Job(JobRequest),
    /// With its attachment.
    Geo(GeoRequest, Vec<u8>),
    Level(LevelRequest),
    Pool(PoolRequest),
    Policy(PolicyRequest),
    Snapshot(SnapshotRequest),
    /// Its type belongs to the brick server, on which this crate does not depend.
    BrickSnapshots(Value),
    Source(SourceRequest),
    Writer(WriterRequest),
}

impl Request {
    /// The error is the text of the refusal.
    pub fn decode(message: &[u8]) -> Result<Self, String> {
        let (json, attachment) = detach(message);
        Self::of(json, attachment).map_err(|e| format!("invalid request (is it from another version of brickraft?): {e}"))
    }

    fn of(json: &[u8], attachment: &[u8]) -> serde_json::Result<Self> {
        use serde_json::from_slice as read;
        #[derive(Deserialize)]
        struct Tag {
            ask: String,
        }
        Ok(match read::<Tag>(json)?.ask.as_str() {
            "snapshot-diff" | "snapshot-diff-page" => Self::Diff(read(json)?),
            "snapshot-restore" | "snapshot-force-restore" | "snapshot-clone" | "snapshot-jobs" | "snapshot-cancel" => {
                Self::Job(read(json)?)
            }
            "geo-command" | "geo-status" | "geo-credential" | "geo-limits" | "geo-call" => Self::Geo(read(json)?, attachment.to_vec()),
            "volume-create-at-level" | "volume-upgrade" => Self::Level(read(json)?),
            "peer-set-rack" | "peer-maintenance" | "pool-set" | "spare-add" | "spare-remove" | "spare-list" => Self::Pool(read(json)?),
            "snapshot-config" | "snapshot-status" | "snapshot-space" | "brick-policies" => Self::Policy(read(json)?),
            "snapshot-schedule-add" | "snapshot-schedule-list" | "snapshot-schedule-delete" => Self::Policy(read(json)?),
            "snapshot-create" | "snapshot-list" | "snapshot-delete" => Self::Snapshot(read(json)?),
            "brick-snapshots" => Self::BrickSnapshots(read(json)?),
            "volume-choose-source" | "brick-choose-source" => Self::Source(read(json)?),
            "writer" => Self::Writer(read(json)?),
            _ => match read(json)? {
                Ask::MigrationAgent { call } => Self::Agent(AgentCall { request: attachment.to_vec().into(), ..call }),
                ask => Self::Ask(ask),
            },
        })
    }
}

/// Sends a request without an attachment, from a thread that may block.
pub(crate) fn send<T: DeserializeOwned>(
    request: &impl Serialize,
    speaker: &Speaker,
    address: &str,
    timeout: Duration,
) -> Result<T, AskError> {
    let request = serde_json::to_vec(request).map_err(|e| e.to_string()).and_then(|json| within_frame("request", json));
    decode(address, &call_encoded(speaker, address, &request.map_err(AskError::Refused)?, timeout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values of `ask` that a type has. Serde lists them when it gets another.
    fn names<T: DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
        let error = serde_json::from_str::<T>(r#"{"ask":""}"#).unwrap_err().to_string();
        error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
    }

    #[test]
    fn each_request_reaches_its_type() {
        let all = [
            names::<Ask>(),
            names::<DiffRequest>(),
            names::<JobRequest>(),
            names::<GeoRequest>(),
            names::<LevelRequest>(),
            names::<PoolRequest>(),
            names::<PolicyRequest>(),
            names::<SnapshotRequest>(),
            names::<SourceRequest>(),
            names::<WriterRequest>(),
        ];
        assert!(all.iter().all(|names| !names.is_empty()), "{all:?}");
        let is_unknown =
            |name: &str| Request::decode(format!(r#"{{"ask":"{name}"}}"#).as_bytes()).is_err_and(|e| e.contains("unknown variant `"));
        assert_eq!(Vec::from_iter(all.concat().into_iter().filter(|name| is_unknown(name))), Vec::<String>::new());
        assert!(is_unknown("later"));
    }

    #[test]
    fn a_known_request_with_a_missing_field_is_not_called_unknown() {
        assert!(Request::decode(br#"{"ask":"spare-add"}"#).unwrap_err().contains("missing field `spare`"));
        ["", "[]", "7", "{}", r#"{"ask":7}"#].into_iter().for_each(|bad| assert!(Request::decode(bad.as_bytes()).is_err(), "{bad}"));
    }
}
