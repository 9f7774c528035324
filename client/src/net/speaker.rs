//! As whom one speaks to a server's brick port: as a server of its cluster, with a credential, as root on its machine, or as anybody.

use anyhow::{Context, Result, anyhow};
use brickraft_net_transport::client::Connection;
use brickraft_net_transport::frame::Preface;
use brickraft_net_transport::identity::{Guard, Identity, Pool};
use brickraft_net_transport::resolver::resolve;
use brickraft_net_transport::tls::Connector;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The variable that names a credential's file.
pub const CREDENTIAL: &str = "BRICKRAFT_CREDENTIAL";

/// A credential's file. One that has changed is read again: mounts last longer than credentials.
#[derive(Clone, Debug)]
pub struct Credential {
    path: PathBuf,
    connector: Connector,
    /// The file as it was read: its number, and when it was changed.
    read: Arc<Mutex<Option<(u64, i64, i64)>>>,
}

fn stamp(path: &Path) -> Option<(u64, i64, i64)> {
    std::fs::metadata(path).ok().map(|m| (m.ino(), m.mtime(), m.mtime_nsec()))
}

fn read(path: &Path) -> Result<Connector> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read the credential {}", path.display()))?;
    let identity = Identity::read(&text).and_then(|identity| identity.connector());
    identity.map_err(|e| anyhow!("{}: {e}; create a new one with `brickraft credential create NAME` on a server", path.display()))
}

impl Credential {
    /// Reads it.
    ///
    /// # Errors
    /// The file cannot be read, or is none.
    pub fn open(path: &Path) -> Result<Self> {
        let before = stamp(path);
        Ok(Self { path: path.to_owned(), connector: read(path)?, read: Arc::new(Mutex::new(before)) })
    }

    /// The one that `named`, or else the variable [`CREDENTIAL`], names.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn find(named: Option<&Path>) -> Result<Option<Self>> {
        let variable = || std::env::var_os(CREDENTIAL).filter(|path| !path.is_empty()).map(PathBuf::from);
        named.map(Path::to_owned).or_else(variable).map(|path| Self::open(&path)).transpose()
    }

    fn refresh(&self) {
        let now = stamp(&self.path);
        let mut before = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        if now.is_none() || *before == now {
            return;
        }
        match read(&self.path) {
            Ok(fresh) => self.connector.renew(&fresh),
            // It may be half written: what was read before stays in use, and the file's next change is looked at.
            Err(e) => tracing::warn!("{e:#}"),
        }
        *before = now;
    }

    /// Connects a thread to `address` with it.
    ///
    /// # Errors
    /// The connection's own; `PermissionDenied` when a certificate is refused.
    pub fn connect(&self, address: &str, preface: Preface, hello: &[u8], timeout: Duration) -> io::Result<Connection> {
        self.refresh();
        Connection::open_with(address, Some(&self.connector), preface, hello, timeout)
    }
}

/// As whom a command or a mount asks.
#[derive(Clone, Debug, Default)]
pub enum Speaker {
    /// As anybody.
    #[default]
    Anybody,
    /// As the user who runs it, where the server is on this machine; else as anybody.
    User,
    /// With a credential.
    With(Credential),
    /// As a server of the cluster.
    Server(Pool),
}

/// What a server connects to others with, if TLS is wanted.
pub fn connector(pool: &Pool) -> Option<Connector> {
    (*pool.guard.borrow() != Guard::Open).then(|| pool.connector.clone())
}

impl Speaker {
    /// Connects a thread to a server's management.
    ///
    /// # Errors
    /// The connection's own; `PermissionDenied` when a certificate is refused.
    pub fn connect(&self, address: &str, timeout: Duration) -> io::Result<Connection> {
        let local = match self {
            Self::With(credential) => return credential.connect(address, Preface::Management, &[], timeout),
            Self::Server(pool) => return Connection::open_with(address, connector(pool).as_ref(), Preface::Management, &[], timeout),
            Self::User => local(address),
            Self::Anybody => None,
        };
        match local {
            Some(stream) => Connection::over_unix(stream, Preface::Management, &[], timeout),
            None => Connection::open(address, Preface::Management, &[], timeout),
        }
    }
}

/// The Unix socket of a server whose brick port is at `address`. It has a name and no file: nothing is left behind by a server that was
/// killed, `--data-dir` need not be known to find it, and each network namespace has its own, as with ports.
///
/// # Errors
/// None that is known of.
pub fn socket_name(address: SocketAddr) -> io::Result<UnixAddress> {
    UnixAddress::from_abstract_name(format!("brickraft/{address}"))
}

/// The Unix socket of the server at `address`, if it runs on this machine, as root or as this user: anybody could take its name.
fn local(address: &str) -> Option<UnixStream> {
    let trusted = |stream: &UnixStream| {
        let theirs = rustix::net::sockopt::socket_peercred(stream).ok().map(|theirs| theirs.uid);
        theirs.is_some_and(|uid| uid.is_root() || uid == rustix::process::geteuid())
    };
    let ours = resolve(address).ok()?.filter(|found| TcpListener::bind((found.ip(), 0)).is_ok());
    let all = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    let names = ours.flat_map(|found| std::iter::once(found).chain(all.map(|ip| SocketAddr::new(ip, found.port()))));
    names.filter_map(|name| UnixStream::connect_addr(&socket_name(name).ok()?).ok()).find(trusted)
}
