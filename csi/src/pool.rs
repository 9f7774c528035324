//! Directories of a pool, through the volume client. The controller mounts nothing, so it needs no privileges.

use crate::id::{PARENT, VolumeId};
use brickraft_fs::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_fs::volume::network::Unanswered;
use brickraft_fs::volume::{ClientOptions, OpenError, Volume, VolumeClient};
use brickraft_management::speaker::Credential;
use brickraft_vocabulary::listing::pages;
use std::time::Duration;
use tonic::{Code, Result, Status};

/// How long an operation waits for a server: enough for a failover.
const OP_TIMEOUT: Duration = Duration::from_secs(30);

/// A brickraft volume that holds CSI volumes.
#[derive(Clone, Debug)]
pub struct Pool {
    /// Servers of its cluster, as `host:port`.
    pub servers: Vec<String>,
    /// The volume's name.
    pub name: String,
}

/// A session with a pool, for one call.
pub(crate) struct Client(VolumeClient);

fn status(action: &str, errno: Errno) -> Status {
    let code = match errno {
        Errno::ENOTCONN | Errno::ETIMEDOUT => Code::Unavailable,
        Errno::ENOSPC | Errno::EDQUOT => Code::ResourceExhausted,
        Errno::EACCES | Errno::EPERM => Code::PermissionDenied,
        Errno::EROFS | Errno::ENOTEMPTY | Errno::ENOTDIR => Code::FailedPrecondition,
        _ => Code::Internal,
    };
    Status::new(code, format!("{action}: {errno}"))
}

impl Client {
    pub(crate) fn open(pool: &Pool, credential: Option<&Credential>) -> Result<Self> {
        let options = ClientOptions { op_timeout: OP_TIMEOUT, write_behind: false, ..ClientOptions::default() };
        brickraft_management::client::open(&pool.servers, &pool.name, options, credential.cloned()).map(Self).map_err(|e| match e {
            OpenError::Unanswered(Unanswered::Refused(why)) => Status::failed_precondition(why),
            e => Status::unavailable(e.to_string()),
        })
    }

    /// Fails with NOT_FOUND unless the volume's directory exists.
    pub(crate) fn require(&self, id: &VolumeId<'_>) -> Result<()> {
        match id.path().split('/').skip(1).try_fold(Gfid::ROOT, |parent, name| self.lookup(parent, name)) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => Err(Status::not_found(format!("the directory {} does not exist", id.text))),
            found => found.map(drop).map_err(|e| status(&format!("look up {}", id.text), e)),
        }
    }

    /// Creates a provisioned volume's directory durably, unless it exists. Any pod may write in it, and its parent keeps out the
    /// users of other mounts.
    pub(crate) fn create(&self, id: &VolumeId<'_>) -> Result<()> {
        let mut levels = id.path().split('/').skip(1).zip([0o700, 0o777]);
        let made = levels.try_fold(Gfid::ROOT, |parent, (name, mode)| self.make_dir(parent, name, mode));
        made.map(drop).map_err(|e| status(&format!("create {}", id.text), e))
    }

    /// Removes a provisioned volume's directory and its contents durably, if it exists.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let deleted = match self.lookup(Gfid::ROOT, PARENT) {
            Err(Errno::ENOENT) => Ok(()),
            parent => parent.and_then(|parent| self.remove_tree(parent, name).and_then(|()| self.sync(parent))),
        };
        deleted.map_err(|e| status(&format!("delete /{PARENT}/{name}"), e))
    }

    pub(crate) fn free_bytes(&self) -> Result<u64> {
        match self.call(&Fop::StatFs) {
            Ok(Reply::StatFs(space)) => Ok(space.bavail.saturating_mul(space.frsize.into())),
            other => Err(status("read the free space", other.err().unwrap_or(Errno::EIO))),
        }
    }

    fn call(&self, fop: &Fop) -> Result<Reply, Errno> {
        self.0.call(fop, &[]).map(|(reply, _)| reply)
    }

    fn sync(&self, gfid: Gfid) -> Result<(), Errno> {
        self.call(&Fop::Fsync { gfid, data_only: false }).map(drop)
    }

    fn lookup(&self, parent: Gfid, name: &str) -> Result<Gfid, Errno> {
        match self.call(&Fop::Lookup { parent, name: name.to_owned().into() })? {
            Reply::Attr(attr) if attr.kind == FileKind::Dir => Ok(attr.gfid),
            _ => Err(Errno::ENOTDIR),
        }
    }

    fn make_dir(&self, parent: Gfid, name: &str, mode: u32) -> Result<Gfid, Errno> {
        let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, name.as_bytes()), rand::random());
        let dir = match self.lookup(parent, name) {
            Err(Errno::ENOENT) => match self.call(&Fop::MkDir { parent, name: name.to_owned().into(), gfid, mode, uid: 0, gid: 0 }) {
                Ok(_) | Err(Errno::EEXIST) => self.lookup(parent, name)?,
                Err(e) => return Err(e),
            },
            found => found?,
        };
        self.sync(dir)?;
        self.sync(parent)?;
        Ok(dir)
    }

    /// Lists each directory once. Uses a stack instead of recursion, because the tenant chose the depth.
    ///
    /// What is listed may be gone: a driver that was killed during an rmdir leaves the name behind, and the servers finish its
    /// operations while this one runs.
    fn remove_tree(&self, parent: Gfid, name: &str) -> Result<(), Errno> {
        let Some(top) = if_any(self.lookup(parent, name))? else { return Ok(()) };
        let level = |parent, name, dir| (Fop::RmDir { parent, name }, dir, self.entries(dir));
        let mut stack = vec![level(parent, name.to_owned().into(), top)];
        while let Some((rmdir, dir, entries)) = stack.last_mut() {
            let dir = *dir;
            match if_any(entries.next().transpose())?.flatten() {
                Some(entry) if entry.kind == FileKind::Dir => stack.push(level(dir, entry.name, entry.gfid)),
                Some(entry) => drop(if_any(self.call(&Fop::Unlink { parent: dir, name: entry.name }))?),
                None => {
                    if_any(self.call(rmdir))?;
                    stack.pop();
                }
            }
        }
        Ok(())
    }

    fn entries(&self, dir: Gfid) -> impl Iterator<Item = Result<DirEntry, Errno>> {
        pages(&self.0, dir, false).flat_map(|page| page.map_or_else(|e| vec![Err(e)], |entries| entries.into_iter().map(Ok).collect()))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.0.close();
    }
}
