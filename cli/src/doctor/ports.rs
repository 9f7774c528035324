//! Whether this machine reaches the other servers.

use brickraft_management::survey::{Server, Survey, plain};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// How long a connection may take.
const CONNECT: Duration = Duration::from_millis(1500);

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Bricks,
    Members,
    Clients,
}

/// A port of another server.
#[derive(Clone, Debug)]
pub(super) struct Port {
    pub(super) host: String,
    pub(super) address: String,
    pub(super) of: Use,
    /// Why it cannot be reached.
    pub(super) why: Option<String>,
}

/// Tries all of them at once.
pub(super) fn look(survey: &Survey) -> Vec<Port> {
    let others = survey.servers.iter().filter(|s| !s.local);
    let mut ports: Vec<Port> = others.flat_map(ports).collect();
    std::thread::scope(|scope| {
        for port in &mut ports {
            scope.spawn(|| port.why = connect(&port.address).err().map(|e| plain(&e.to_string())));
        }
    });
    ports
}

fn ports(server: &Server) -> Vec<Port> {
    // `http://HOST:PORT`, perhaps with a path. Unix sockets are nobody else's.
    let address = |url: &String| {
        let (_, rest) = url.split_once("://").filter(|(scheme, _)| scheme.starts_with("http"))?;
        Some(rest.split('/').next().unwrap_or(rest).to_owned())
    };
    let bricks = std::iter::once((Use::Bricks, Some(server.address.clone())));
    let members = server.peer_urls.iter().map(|url| (Use::Members, address(url)));
    let clients = server.client_urls.iter().map(|url| (Use::Clients, address(url)));
    let named = bricks.chain(members).chain(clients).filter_map(|(of, address)| Some((of, address.filter(|a| !a.is_empty())?)));
    named.map(|(of, address)| Port { host: server.host.clone(), address, of, why: None }).collect()
}

fn connect(address: &str) -> std::io::Result<()> {
    let mut last = std::io::Error::from(std::io::ErrorKind::AddrNotAvailable);
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT) {
            Ok(_) => return Ok(()),
            Err(e) => last = e,
        }
    }
    Err(last)
}
