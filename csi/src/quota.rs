//! A pool's quotas, through management requests.

use crate::Pool;
use brickraft_fs::wire::FEATURES;
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, AskError, VolumeView, ask_as};
use brickraft_management::quota::{Limit, Quota, QuotaCommand, Resource};
use brickraft_management::speaker::{Credential, Speaker};
use serde::de::DeserializeOwned;
use tonic::{Result, Status};

/// Limits on bytes, by the directories' paths in the pool.
pub(crate) struct Quotas<'a> {
    pool: &'a Pool,
    speaker: Speaker,
}

impl<'a> Quotas<'a> {
    pub(crate) fn new(pool: &'a Pool, credential: Option<&Credential>) -> Self {
        Self { pool, speaker: credential.cloned().map_or(Speaker::User, Speaker::With) }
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

    /// Tries each server, because one that is cut off from its cluster refuses too. Refusals carry no type, so they are all UNAVAILABLE:
    /// with that code a provisioner assumes that the volume may exist, and does not leak it.
    fn ask<T: DeserializeOwned>(&self, ask: &Ask) -> Result<T> {
        let mut reasons = Vec::new();
        for server in &self.pool.servers {
            match ask_as(&self.speaker, server, ask, ANSWER_TIMEOUT) {
                Ok(answer) => return Ok(answer),
                // Its own text recommends `--server`, which the driver does not use.
                Err(AskError::Unreachable { address, what }) => reasons.push(format!("{address}: {what}")),
                Err(e) => reasons.push(e.to_string()),
            }
        }
        reasons.dedup();
        Err(Status::unavailable(format!("quotas of volume {}: {}", self.pool.name, reasons.join("; "))))
    }
}
