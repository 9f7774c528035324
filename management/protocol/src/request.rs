//! Decodes the requests that a server receives.

use crate::agent_call::{AgentCall, detach};
use crate::geo::GeoRequest;
use crate::level::LevelRequest;
use crate::pool::PoolRequest;
use crate::protocol::Ask;
use crate::snapshot::SnapshotRequest;
use crate::snapshot_job::{DiffRequest, JobRequest};
use crate::snapshot_policy::PolicyRequest;
use crate::split_brain::SourceRequest;
use crate::writer::WriterRequest;
use serde_json::Value;

/// A request of any kind.
pub enum Request {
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
        match serde_json::from_slice(json) {
            Ok(Ask::MigrationAgent { call }) => Ok(Self::Agent(AgentCall { request: attachment.to_vec().into(), ..call })),
            Ok(ask) => Ok(Self::Ask(ask)),
            Err(e) => serde_json::from_slice(json)
                .map(Self::Level)
                .or_else(|_| serde_json::from_slice(json).map(Self::Diff))
                .or_else(|_| serde_json::from_slice(json).map(Self::Job))
                .or_else(|_| serde_json::from_slice(json).map(|request| Self::Geo(request, attachment.to_vec())))
                .or_else(|_| serde_json::from_slice(json).map(Self::Pool))
                .or_else(|_| serde_json::from_slice(json).map(Self::Policy))
                .or_else(|_| serde_json::from_slice(json).map(Self::Source))
                .or_else(|_| serde_json::from_slice(json).map(Self::Writer))
                .or_else(|_| serde_json::from_slice(json).map(Self::Snapshot))
                .or_else(|e| {
                    serde_json::from_slice(json)
                        .ok()
                        .filter(|call: &Value| call["ask"] == "brick-snapshots")
                        .map(Self::BrickSnapshots)
                        .ok_or(e)
                })
                .map_err(|_| format!("invalid request (is it from another version of brickraft?): {e}")),
        }
    }
}
