//! The options of a connection.

use crate::identity::{Identity, process_umask};
use crate::net::address::parse_source;
use crate::session::Session;
use crate::{Client, Credential, net};
use brickraft_vocabulary::caller::User;
use brickraft_volume::network::Unanswered;
use brickraft_volume::{ClientOptions, OpenError};
use std::io::{self, ErrorKind};
use std::time::Duration;

/// Connects a [`Client`] with options.
///
/// ```no_run
/// use brickraft_client::{Builder, Credential};
///
/// let credential = Credential::open("app.credential".as_ref())?;
/// let client = Builder::new("server1,server2:volume/app").credential(credential).umask(0o027).connect()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    source: String,
    options: ClientOptions,
    credential: Option<Credential>,
    identity: Option<Identity>,
    umask: Option<u32>,
    follows_symlinks: bool,
}

impl Builder {
    /// `source` is `HOST[:PORT][,HOST[:PORT]...]:VOLUME[/DIRECTORY]`, as for a mount. One server that answers is enough. The directory
    /// becomes the client's root.
    pub fn new(source: &str) -> Self {
        Self {
            source: source.into(),
            options: ClientOptions::default(),
            credential: None,
            identity: None,
            umask: None,
            follows_symlinks: true,
        }
    }

    /// Uses TLS with this credential. The default is the file that `BRICKRAFT_CREDENTIAL` names, if any.
    pub fn credential(self, credential: Credential) -> Self {
        Self { credential: Some(credential), ..self }
    }

    /// Acts as this user instead of the process's. This needs no privilege, so the library's checks only prevent accidents. To restrict a
    /// program that you do not trust, use the volume's access and squash options, which the servers enforce.
    pub fn user(self, uid: u32, gid: u32, supplementary_groups: &[u32]) -> Self {
        Self { identity: Some(Identity::new(User { uid, gid }, supplementary_groups.iter().copied())), ..self }
    }

    /// Uses this umask instead of the process's.
    pub fn umask(self, umask: u32) -> Self {
        Self { umask: Some(umask & 0o777), ..self }
    }

    /// How long an operation waits for unreachable servers before it fails with `NotConnected`. The default is 60 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        // Deadlines must not overflow.
        self.options.op_timeout = timeout.min(Duration::from_secs(u32::MAX.into()));
        self
    }

    /// Whether changes may be acknowledged before the servers have them. They may by default, if the volume's options allow it.
    pub fn write_behind(mut self, write_behind: bool) -> Self {
        self.options.write_behind = write_behind;
        self
    }

    /// With `false`, a path that leads through a symbolic link fails with `ELOOP`, as under the mount option `nosymfollow`.
    pub fn follow_symlinks(self, follows_symlinks: bool) -> Self {
        Self { follows_symlinks, ..self }
    }

    /// Connects to the volume.
    ///
    /// # Errors
    /// - `InvalidInput`: the source, the user or the default credential is invalid.
    /// - `NotConnected`: no server answers, or the volume is not started.
    /// - `ConnectionRefused`: the volume or directory does not exist, or the servers do not admit this client.
    ///
    /// ```
    /// let error = brickraft_client::Builder::new("server1").connect().unwrap_err();
    /// assert_eq!(error.to_string(), "server1: not HOST:VOLUME");
    /// ```
    pub fn connect(self) -> io::Result<Client> {
        let invalid = |e: anyhow::Error| io::Error::new(ErrorKind::InvalidInput, format!("{e:#}"));
        let (servers, volume) = parse_source(&self.source).map_err(invalid)?;
        let credential = if self.credential.is_some() { self.credential } else { Credential::find(None).map_err(invalid)? };
        let (identity, umask) = (self.identity.map_or_else(Identity::of_process, Ok)?, self.umask.map_or_else(process_umask, Ok)?);
        if [identity.user.uid, identity.user.gid].contains(&u32::MAX) {
            return Err(invalid(anyhow::anyhow!("{} is not a valid user or group id", u32::MAX)));
        }
        let timeout = self.options.op_timeout;
        let volume = net::open(&servers, &volume, self.options, credential).map_err(|e| match e {
            OpenError::Unanswered(Unanswered::Refused(_)) => io::Error::new(ErrorKind::ConnectionRefused, e),
            _ => io::Error::new(ErrorKind::NotConnected, e),
        })?;
        Ok(Client::new(Session {
            volume,
            identity,
            timeout,
            umask,
            follows_symlinks: self.follows_symlinks,
            directory_moves: Default::default(),
        }))
    }
}
