//! A pool's quotas and writer records, through management requests.

use crate::catalog::Catalog;
use crate::id::VolumeId;
use crate::pool::{OP_TIMEOUT, Pool};
use brickraft_fs::wire::FEATURES;
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, AskError, UNKNOWN_REQUEST, VolumeView, ask_as};
use brickraft_management::quota::{Limit, Quota, QuotaCommand, Resource};
use brickraft_management::speaker::{Credential, Speaker};
use brickraft_management::writer::{Action, WriterRequest};
use brickraft_vocabulary::level::FormatLevel;
use serde::de::DeserializeOwned;
use std::ops::RangeInclusive;
use tonic::{Result, Status};

/// The capacity of a volume whose request names none.
const DEFAULT_BYTES: u64 = 1 << 30;

/// Limits on bytes, by the directories' paths in the pool.
pub(crate) struct Quotas<'a> {
    pool: &'a Pool,
    speaker: Speaker,
    /// One that has just answered.
    server: &'a str,
}

impl<'a> Quotas<'a> {
    /// Finds a server that works. Only this read goes to all at once: a change could be applied much later by a server that hung.
    pub(crate) fn connect(pool: &'a Pool, credential: Option<&Credential>) -> Result<Self> {
        let speaker = credential.cloned().map_or(Speaker::User, Speaker::With);
        // The answer needs the cluster's leader, as quota commands do.
        Ok(Self { pool, server: pool.first_to_answer(&speaker, Ask::VolumeList)?, speaker })
    }

    /// The pool's snapshots, through the same server.
    pub(crate) fn catalog(&self) -> Catalog<'_> {
        Catalog { pool: self.pool, speaker: &self.speaker, server: self.server }
    }

    /// The servers check this too, but after their UNAVAILABLE Kubernetes would not let go of the failed snapshot.
    pub(crate) fn require_snapshots(&self) -> Result<()> {
        if self.view()?.volume.format_level() < FormatLevel::V4 {
            let name = &self.pool.name;
            return Err(Status::failed_precondition(format!("snapshots and clones need format level 4 (brickraft volume upgrade {name})")));
        }
        Ok(())
    }

    pub(crate) fn enable(&self) -> Result<()> {
        self.command(QuotaCommand::Enable).map(drop)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Option<u64>> {
        Ok(self.list(vec![path.to_owned()])?.pop().map(|(_, bytes)| bytes))
    }

    pub(crate) fn all(&self) -> Result<Vec<(String, u64)>> {
        self.list(Vec::new())
    }

    pub(crate) fn set(&self, path: &str, hard: u64) -> Result<()> {
        self.command(QuotaCommand::Set { path: path.to_owned(), resource: Resource::Bytes, limit: Limit { hard, soft_percent: None } })
            .map(drop)
    }

    /// Gives a new volume one of `sizes` as its quota, and returns that.
    pub(crate) fn provision(&self, id: &VolumeId<'_>, sizes: &RangeInclusive<u64>) -> Result<u64> {
        let bytes = match self.get(id.path())? {
            Some(bytes) if sizes.contains(&bytes) => bytes,
            Some(bytes) => return Err(Status::already_exists(format!("{} exists with another capacity, {bytes} bytes", id.text))),
            None if *sizes.start() == 0 => DEFAULT_BYTES.min(*sizes.end()),
            None => *sizes.start(),
        };
        // Also if it is set: the request that set it may not have finished.
        self.set(id.path(), bytes)?;
        Ok(bytes)
    }

    /// Whether the quota does not cover all of the directory's files yet.
    pub(crate) fn is_counting(&self, path: &str) -> Result<bool> {
        Ok(self.command(QuotaCommand::List { paths: vec![path.to_owned()] })?.iter().any(|quota| quota.is_counting))
    }

    /// Also removes a limit on objects that an administrator has added.
    pub(crate) fn remove(&self, path: &str) -> Result<()> {
        let remove = |resource| self.command_if_enabled(QuotaCommand::Remove { path: path.to_owned(), resource }).map(drop);
        [Resource::Objects, Resource::Bytes].into_iter().try_for_each(remove)
    }

    fn list(&self, paths: Vec<String>) -> Result<Vec<(String, u64)>> {
        let quotas = self.command_if_enabled(QuotaCommand::List { paths })?;
        Ok(quotas.into_iter().filter_map(|quota| Some((quota.path, quota.bytes?.hard))).collect())
    }

    /// Servers refuse commands until quotas are enabled, which the first CreateVolume does. Until then there are none.
    fn command_if_enabled(&self, command: QuotaCommand) -> Result<Vec<Quota>> {
        self.command(command).or_else(|refusal| if self.view()?.volume.options().has_quotas() { Err(refusal) } else { Ok(Vec::new()) })
    }

    fn command(&self, command: QuotaCommand) -> Result<Vec<Quota>> {
        self.ask(&Ask::VolumeQuota { name: self.pool.name.clone(), command })
    }

    /// Evicts the single writer of a directory, and removes its record. Servers before 0.4.0 have none.
    pub(crate) fn evict_writer(&self, id: &VolumeId<'_>) -> Result<()> {
        let send =
            |action| WriterRequest::Writer { source: id.text.clone(), key: None, action }.send(&self.speaker, self.server, OP_TIMEOUT);
        match send(Action::Get).and_then(|state| state.writer.map(|_| send(Action::Remove { revision: state.revision })).transpose()) {
            Err(AskError::Refused(why)) if why.ends_with(UNKNOWN_REQUEST) => Ok(()),
            removed => removed.map(drop).map_err(|e| self.pool.unavailable(&[e])),
        }
    }

    fn view(&self) -> Result<VolumeView> {
        self.ask(&Ask::VolumeView { name: self.pool.name.clone(), features: FEATURES })
    }

    fn ask<T: DeserializeOwned>(&self, ask: &Ask) -> Result<T> {
        ask_as(&self.speaker, self.server, ask, ANSWER_TIMEOUT).map_err(|e| self.pool.unavailable(&[e]))
    }
}
