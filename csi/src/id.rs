//! Volume ids: `POOL/csi/NAME` for what the driver provisions, and `POOL/ANY/DIRECTORY` for statically provisioned volumes.
//! They name no server, so servers can be replaced.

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
        let is_plain = name.len() <= PLAIN_NAME_BYTES_MAX && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        let name = if is_plain { name.to_owned() } else { format!("_{}", digest(name.as_bytes())) };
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

    /// The source for `brickraft mount`.
    pub(crate) fn source(&self) -> String {
        format!("{}:/{}", self.pool.servers.join(","), self.text)
    }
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
