//! Directories of a pool, through the client library. The controller mounts nothing, so it needs no privileges.

use crate::id::{PARENT, VolumeId};
use brickraft_client::net::ask_all;
use brickraft_client::{Builder, Credential};
use brickraft_fs::fop::Errno;
use brickraft_management::protocol::{Ask, AskError, ask_as};
use brickraft_management::speaker::Speaker;
use serde::de::IgnoredAny;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tonic::{Code, Result, Status};

/// How long an operation waits for a server: enough for a failover.
pub(crate) const OP_TIMEOUT: Duration = Duration::from_secs(30);

/// A brickraft volume that holds CSI volumes.
#[derive(Clone, Debug)]
pub struct Pool {
    /// Servers of its cluster, as `host:port`.
    pub servers: Vec<String>,
    /// The volume's name.
    pub name: String,
}

impl Pool {
    /// Sends a request that changes nothing to all servers, and returns the first that accepts it.
    pub(crate) fn first_to_answer(&self, speaker: &Speaker, ask: Ask) -> Result<&str> {
        let (speaker, mut failures) = (speaker.clone(), Vec::new());
        let once = move |server: &str| ask_as::<IgnoredAny>(&speaker, server, &ask, OP_TIMEOUT);
        // A server refuses the requests that were waiting when it got a new leader.
        let twice = move |server: &str| once(server).or_else(|e| if matches!(e, AskError::Refused(_)) { once(server) } else { Err(e) });
        for (index, answer) in ask_all(&self.servers, twice) {
            match answer {
                Ok(_) => return Ok(&self.servers[index]),
                Err(e) => failures.push(e),
            }
        }
        Err(self.unavailable(&failures))
    }

    /// Refusals carry no type, so they are all UNAVAILABLE. With that code a provisioner assumes that the volume may exist, and does not
    /// leak it.
    pub(crate) fn unavailable(&self, failures: &[AskError]) -> Status {
        let reason = |failure: &AskError| match failure {
            // Its own text recommends `--server`, which the driver does not use.
            AskError::Unreachable { address, what } => format!("{address}: {what}"),
            other => other.to_string(),
        };
        let mut reasons: Vec<String> = failures.iter().map(reason).collect();
        reasons.dedup();
        Status::unavailable(format!("volume {}: {}", self.name, reasons.join("; ")))
    }
}

/// A session with a pool, for one call.
pub(crate) struct Client(brickraft_client::Client);

/// The error number. A symbolic link counts as any other object that is not a directory.
fn errno(error: &io::Error) -> Errno {
    match brickraft_client::errno(error).map_or(Errno::EIO, Errno) {
        errno if errno == rustix::io::Errno::LOOP.into() => Errno::ENOTDIR,
        errno => errno,
    }
}

fn status(action: &str, error: &io::Error) -> Status {
    let errno = errno(error);
    let code = match errno {
        Errno::ENOTCONN | Errno::ETIMEDOUT => Code::Unavailable,
        Errno::ENOSPC | Errno::EDQUOT => Code::ResourceExhausted,
        Errno::EACCES | Errno::EPERM => Code::PermissionDenied,
        Errno::EROFS | Errno::ENOTEMPTY | Errno::ENOTDIR => Code::FailedPrecondition,
        _ => Code::Internal,
    };
    Status::new(code, format!("{action}: {errno}"))
}

fn ignoring(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == kind { Ok(()) } else { Err(e) })
}

/// A symbolic link, because that is created with its text in one step. No volume id has a colon.
fn clone_record_path(id: &VolumeId<'_>) -> String {
    format!("{}:source", id.path())
}

impl Client {
    pub(crate) fn open(pool: &Pool, credential: Option<&Credential>) -> Result<Self> {
        let mut builder = Builder::new(&format!("{}:/{}", pool.servers.join(","), pool.name)).timeout(OP_TIMEOUT).write_behind(false);
        if let Some(credential) = credential {
            builder = builder.credential(credential.clone());
        }
        // The controller runs as any user, and removes the files of all.
        builder.user(0, 0, &[]).umask(0).follow_symlinks(false).connect().map(Self).map_err(|e| match e.kind() {
            ErrorKind::NotConnected => Status::unavailable(e.to_string()),
            _ => Status::failed_precondition(e.to_string()),
        })
    }

    /// Fails with NOT_FOUND unless the volume's directory exists.
    pub(crate) fn require(&self, id: &VolumeId<'_>) -> Result<()> {
        self.0.metadata(format!("{}/", id.path())).map(drop).map_err(|e| match errno(&e) {
            Errno::ENOENT | Errno::ENOTDIR | Errno::ENAMETOOLONG => Status::not_found(format!("the directory {} does not exist", id.text)),
            _ => status(&format!("look up {}", id.text), &e),
        })
    }

    pub(crate) fn exists(&self, id: &VolumeId<'_>) -> Result<bool> {
        self.require(id).map(|()| true).or_else(|e| if e.code() == Code::NotFound { Ok(false) } else { Err(e) })
    }

    /// Creates a provisioned volume's directory durably, unless it exists. Any pod may write in it, and its parent keeps out the
    /// users of other mounts.
    pub(crate) fn create(&self, id: &VolumeId<'_>) -> Result<()> {
        let made = self.create_parent().and_then(|()| self.create_dir(PARENT, id.path(), 0o777));
        made.map_err(|e| status(&format!("create {}", id.text), &e))
    }

    /// Removes a provisioned volume's directory and its contents durably, if it exists.
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        ignoring(ErrorKind::NotFound, self.0.remove_dir_all(format!("{PARENT}/{name}/")))
            .and_then(|()| ignoring(ErrorKind::NotFound, self.sync_dir(PARENT)))
            .map_err(|e| status(&format!("delete /{PARENT}/{name}"), &e))
    }

    /// The text that is stored beside a provisioned volume, if that is a clone.
    pub(crate) fn clone_record(&self, id: &VolumeId<'_>) -> Result<Option<String>> {
        match self.0.read_link(clone_record_path(id)) {
            Ok(text) => Ok(Some(text.to_string_lossy().into_owned())),
            Err(e) if matches!(errno(&e), Errno::ENOENT | Errno::ENAMETOOLONG) => Ok(None),
            Err(e) => Err(status(&format!("read the source of {}", id.text), &e)),
        }
    }

    /// Keeps a record that exists. The last request of a killed driver can take effect after its successor has looked for one.
    pub(crate) fn create_clone_record(&self, id: &VolumeId<'_>, text: &str) -> Result<()> {
        let create = |()| ignoring(ErrorKind::AlreadyExists, self.0.symlink(text, clone_record_path(id)));
        let made = self.create_parent().and_then(create).and_then(|()| self.sync_dir(PARENT));
        made.map_err(|e| status(&format!("record the source of {}", id.text), &e))
    }

    pub(crate) fn remove_clone_record(&self, id: &VolumeId<'_>) -> Result<()> {
        let removed = ignoring(ErrorKind::NotFound, self.0.remove_file(clone_record_path(id))).and_then(|()| self.sync_dir(PARENT));
        removed.map_err(|e| status(&format!("remove the record of the source of {}", id.text), &e))
    }

    pub(crate) fn free_bytes(&self) -> Result<u64> {
        let space = self.0.statfs("/").map_err(|e| status("read the free space", &e))?;
        Ok(space.bavail.saturating_mul(space.frsize.into()))
    }

    fn create_parent(&self) -> io::Result<()> {
        self.create_dir("/", PARENT, 0o700)
    }

    fn create_dir(&self, parent: &str, dir: &str, mode: u32) -> io::Result<()> {
        ignoring(ErrorKind::AlreadyExists, self.0.create_dir_with_mode(dir, mode))?;
        self.sync_dir(dir)?;
        self.sync_dir(parent)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.0.open(format!("{path}/"))?.sync_all()
    }
}
