//! Clients that may use only some directories, by `auth.allow` or by their credential.
//!
//! Such a directory becomes a project when it is first mounted. So it need not exist when access is given, and can be recreated.

use crate::node::access::Caller;
use crate::node::admin::Admin;
use crate::node::volumes::exists;
use crate::protocol::Ask;
use crate::records::{ClusterView, ConfinementRecord, VolumeRecord};
use anyhow::{Error, Result, ensure};
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::project::{ProjectId, below, normalize, split_source};
use brickraft_vocabulary::wire::FEATURES;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The directories of a volume that a client may use; at least one. A directory sorts before those below it.
pub(in crate::node) struct Directories(BTreeSet<String>);

impl Directories {
    pub fn new<'a>(paths: impl Iterator<Item = &'a str>) -> Option<Self> {
        Some(Self(paths.map(str::to_owned).collect())).filter(|all| !all.0.is_empty())
    }

    pub fn whole_volume() -> Self {
        Self(["/".to_owned()].into())
    }

    /// What lies both in these and in `limit`.
    pub fn within(&self, limit: &str) -> Option<Self> {
        Self::new(self.0.iter().filter_map(|dir| below(dir, limit).map(|_| dir.as_str()).or(below(limit, dir).map(|_| limit))))
    }

    /// The topmost directory that contains `path`, and the rest of the path.
    pub fn split(&self, path: &str) -> Option<(String, String)> {
        self.0.iter().find_map(|dir| Some((dir.clone(), below(path, dir)?.to_owned())))
    }

    /// Their projects; `None` for the whole volume.
    pub fn scope(&self, view: &ClusterView, volume: &VolumeRecord) -> Option<Arc<[ProjectId]>> {
        (!self.0.contains("/")).then(|| self.0.iter().filter_map(|path| view.projects.get(&volume.id)?.at(path)).collect())
    }
}

impl fmt::Display for Directories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
    }
}

/// The paths to which some client of the volume is confined.
pub(super) fn confined_paths(view: &ClusterView, volume: &VolumeRecord) -> BTreeSet<String> {
    let credentials = view.confinements.values().filter(|only| only.volume == volume.name).map(|only| only.path.as_str());
    volume.options().allow().directories().map(|(path, _)| path).chain(credentials).map(str::to_owned).collect()
}

impl Admin {
    pub(in crate::node) async fn entry_point(&self, source: &str, caller: &Caller) -> Result<(Gfid, String)> {
        let (path, rest) = self.clients.may_mount(source, caller, FEATURES).await?;
        if path == "/" {
            return Ok((Gfid::ROOT, rest));
        }
        let dir = self.ask_leader(Ask::ProjectPrepare { volume: split_source(source).0.to_owned(), path }).await?;
        Ok((serde_json::from_value(dir)?, rest))
    }

    pub(super) async fn prepare_confinement(&self, name: &str, path: &str) -> Result<Gfid> {
        let volume = exists(&self.cluster.view(), name)?.clone();
        let (dir, is_ready) = self.make_project(&volume, &normalize(path).map_err(Error::msg)?, |_| {}).await?;
        ensure!(is_ready, "the files in {path} of volume {name} are still being labelled for its first confined mount; try again later");
        Ok(dir)
    }

    pub(in crate::node) async fn create_confined(&self, name: &str, directory: &str, public_key: &str) -> Result<Value> {
        let (volume, path) = split_source(directory.trim_start_matches('/'));
        let is_required = exists(&self.cluster.read().await?, volume)?.options().needs_certificate();
        let only = ConfinementRecord { volume: volume.to_owned(), path: normalize(path).map_err(Error::msg)? };
        // An older server would let the credential mount other volumes.
        self.check_upgraded().await?;
        self.require_level_3(volume, "a confined credential").await?;
        let mut answer = self.credential_create(name, true, public_key, Some(&only)).await?;
        if !is_required {
            answer["warning"] =
                format!("{volume} can still be mounted without a credential (brickraft volume set {volume} client.ssl on)").into();
        }
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_narrows_what_an_address_may_use() {
        let allowed = Directories::new(["/a", "/a/b", "/c/d"].into_iter()).unwrap();
        let within = |limit| allowed.within(limit).map(|both| both.to_string());
        assert_eq!(["/a/x", "/c", "/ab"].map(within), [Some("/a/x".into()), Some("/c/d".into()), None]);
        assert_eq!(["/a/b/c", "/c", "/"].map(|path| allowed.split(path)), [Some(("/a".into(), "/b/c".into())), None, None]);
    }
}
