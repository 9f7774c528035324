//! A pool's quotas and writer records, through management requests.

use crate::id::VolumeId;
use crate::pool::{OP_TIMEOUT, Pool};
use brickraft_fs::wire::FEATURES;
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, AskError, UNKNOWN_REQUEST, VolumeView, ask_as};
use brickraft_management::quota::{Limit, Quota, QuotaCommand, Resource};
use brickraft_management::speaker::{Credential, Speaker};
use brickraft_management::writer::{Action, WriterRequest};
use serde::de::DeserializeOwned;
use tonic::Result;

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
        self.command(command).or_else(|refusal| {
            let view: VolumeView = self.ask(&Ask::VolumeView { name: self.pool.name.clone(), features: FEATURES })?;
            if view.volume.options().has_quotas() { Err(refusal) } else { Ok(Vec::new()) }
        })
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

    fn ask<T: DeserializeOwned>(&self, ask: &Ask) -> Result<T> {
        ask_as(&self.speaker, self.server, ask, ANSWER_TIMEOUT).map_err(|e| self.pool.unavailable(&[e]))
    }
}
