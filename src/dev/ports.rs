//! The ports that `dev` needs, looked at before anything is started.

use super::MEMBERS;
use anyhow::{Result, bail, ensure};
use brickraft_cli::DevArgs;
use std::io::ErrorKind;
use std::net::TcpListener;

/// Whether all members can listen on `port`.
fn listen(port: u16) -> std::io::Result<()> {
    MEMBERS.iter().try_for_each(|host| TcpListener::bind((*host, port)).map(drop))
}

/// Names the ports that somebody else uses, with the flags that take others.
pub(super) fn check(args: &DevArgs) -> Result<()> {
    let ports = [("--client-port", args.client_port), ("--peer-port", args.peer_port), ("--brick-port", args.brick_port)];
    for (i, (flag, port)) in ports.iter().enumerate() {
        let same = ports[..i].iter().find(|(_, other)| other == port);
        ensure!(same.is_none(), "{flag} and {} are both {port}; they must differ", same.map_or("", |(other, _)| other));
    }
    let mut taken = Vec::new();
    for (flag, port) in ports {
        match listen(port) {
            Ok(()) => {}
            Err(e) if e.kind() == ErrorKind::AddrInUse => taken.push((flag, port)),
            Err(e) => bail!("listen on port {port} of {}: {e}; choose another port with {flag}", MEMBERS.join(", ")),
        }
    }
    if taken.is_empty() {
        return Ok(());
    }
    let used: Vec<String> = taken.iter().map(|(_, port)| port.to_string()).collect();
    let free = |port: u16| (1..=20).filter_map(|n| port.checked_add(1000 * n)).find(|p| listen(*p).is_ok());
    let instead: Vec<String> =
        taken.iter().map(|(flag, port)| format!("{flag} {}", free(*port).map_or("PORT".into(), |p| p.to_string()))).collect();
    bail!("in use by another program: port {}; start with {}", used.join(", "), instead.join(" "))
}
