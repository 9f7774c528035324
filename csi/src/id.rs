//! Volume ids: `POOL/csi/NAME` for what the driver provisions, and `POOL/ANY/DIRECTORY` for statically provisioned volumes.
//! Snapshot ids: `POOL@NAME`. They name no server, so servers can be replaced.

use crate::Pool;
use brickraft_fs::fop::NAME_BYTES_MAX;
use sha2::{Digest, Sha256};
use std::io;
use tonic::{Result, Status};

/// The directory in a pool's root that holds the provisioned volumes.
pub(crate) const PARENT: &str = "csi";
/// These two keep an id within the specification's 128 bytes.
const POOL_BYTES_MAX: usize = 64;
const PLAIN_NAME_BYTES_MAX: usize = 59;

/// A directory of a pool. It may not exist.
#[derive(Debug)]
pub(crate) struct VolumeId<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) text: String,
}

impl<'a> VolumeId<'a> {
    /// The id for the name in a CreateVolume request. A long or unusual name is replaced by `_` and its hash.
    pub(crate) fn for_name(pool: &'a Pool, name: &str) -> Self {
        let name = if is_plain(name) { name.to_owned() } else { hashed(name) };
        Self { pool, text: format!("{}/{PARENT}/{name}", pool.name) }
    }

    /// Fails with NOT_FOUND unless `text` names a directory of one of `pools`.
    pub(crate) fn parse(pools: &'a [Pool], text: &str) -> Result<Self> {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= NAME_BYTES_MAX && !name.contains([':', '\0']);
        let pool = pools.iter().find(|pool| text.split('/').next() == Some(&pool.name) && text.split('/').all(is_name));
        let unknown = || Status::not_found(format!("volume id {text:?} is not VOLUME/DIRECTORY, with a volume from the driver's --volume"));
        Ok(Self { pool: pool.ok_or_else(unknown)?, text: text.to_owned() })
    }

    /// The path in the pool, with a leading slash; empty for the root.
    pub(crate) fn path(&self) -> &str {
        &self.text[self.pool.name.len()..]
    }

    /// The path in the pool; `/` for the root.
    pub(crate) fn absolute_path(&self) -> &str {
        if self.path().is_empty() { "/" } else { self.path() }
    }

    /// The source for `brickraft mount`.
    pub(crate) fn source(&self) -> String {
        format!("{}:/{}", self.pool.servers.join(","), self.text)
    }
}

/// A snapshot in a pool. It may not exist.
#[derive(Debug)]
pub(crate) struct SnapshotId<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) text: String,
}

impl<'a> SnapshotId<'a> {
    /// No pool has it in its name, so a snapshot's id is never a volume's.
    pub(crate) const SEPARATOR: char = '@';

    /// The id for the name in a CreateSnapshot request. The name is hashed like a volume's, and also if the servers reserve it.
    pub(crate) fn for_name(pool: &'a Pool, name: &str) -> Self {
        let is_reserved = name.starts_with('-') || matches!(name, "all" | "volume");
        let name = if is_plain(name) && !is_reserved { name.to_owned() } else { hashed(name) };
        Self { pool, text: Self::format(&pool.name, &name) }
    }

    /// Fails with NOT_FOUND unless `text` names a snapshot in one of `pools`.
    pub(crate) fn parse(pools: &'a [Pool], text: &str) -> Result<Self> {
        let pool = text.split_once(Self::SEPARATOR).and_then(|(name, _)| pools.iter().find(|pool| pool.name == name));
        let unknown = || Status::not_found(format!("snapshot id {text:?} is not VOLUME@NAME, with a volume from the driver's --volume"));
        Ok(Self { pool: pool.ok_or_else(unknown)?, text: text.to_owned() })
    }

    pub(crate) fn format(pool: &str, name: &str) -> String {
        format!("{pool}{}{name}", Self::SEPARATOR)
    }

    /// The snapshot's name in the pool.
    pub(crate) fn name(&self) -> &str {
        &self.text[self.pool.name.len() + 1..]
    }
}

fn is_plain(name: &str) -> bool {
    name.len() <= PLAIN_NAME_BYTES_MAX && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

fn hashed(name: &str) -> String {
    format!("_{}", digest(name.as_bytes()))
}

/// The name in [`PARENT`], if `id` has the form of a provisioned volume's.
pub(crate) fn provisioned_name(id: &str) -> Option<&str> {
    match id.split('/').collect::<Vec<_>>()[..] {
        [_, PARENT, name] if !matches!(name, "" | "." | "..") => Some(name),
        _ => None,
    }
}

/// A file name that stands for `bytes`.
pub(crate) fn digest(bytes: &[u8]) -> String {
    brickraft_net_transport::hex::encode(&Sha256::digest(bytes)[..20])
}

/// Checks that the pools' names can be part of ids.
pub(crate) fn check_pools(pools: &[Pool]) -> io::Result<()> {
    for (index, Pool { name, .. }) in pools.iter().enumerate() {
        if name.len() > POOL_BYTES_MAX || name.contains('/') || pools[..index].iter().any(|earlier| earlier.name == *name) {
            return Err(io::Error::other(format!("--volume {name}: name whole volumes, each once, in at most {POOL_BYTES_MAX} bytes")));
        }
    }
    Ok(())
}
