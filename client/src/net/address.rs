//! Host names and `HOST:PORT` addresses. An IPv6 address stands in brackets wherever a colon may follow it.

use super::request::with_port;
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_vocabulary::project::{normalize, split_source};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

/// This machine's host name, if it has one other than `localhost`.
pub fn hostname() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned();
    (!name.is_empty() && name != "(none)" && !is_loopback(&name)).then_some(name)
}

/// `host` as it is written before `:PORT`.
pub fn bracketed(host: &str) -> String {
    host.parse::<Ipv6Addr>().map_or_else(|_| host.to_owned(), |ip| format!("[{ip}]"))
}

/// The host of `HOST:PORT`, with its brackets.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The IP address that `host` spells, with or without brackets; `None` for a name.
pub fn literal(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Whether `host` means "this machine" on every machine: `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    literal(host).map_or_else(|| host.split('.').next() == Some("localhost"), |ip| ip.to_canonical().is_loopback())
}

/// Whether this machine has the address.
pub fn is_local(ip: IpAddr) -> bool {
    // Nothing is sent. Binding alone succeeds for any address under net.ipv4.ip_nonlocal_bind; routing from it does not.
    UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// Splits `HOST:HOST:...`, as in `backup-volfile-servers`. Colons in brackets do not separate.
pub fn split_hosts(list: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    list.split(move |c| {
        in_brackets = (in_brackets || c == '[') && c != ']';
        c == ':' && !in_brackets
    })
}

/// The port of `host:port`.
#[must_use]
pub fn port_of(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, p)| p.parse().ok()).unwrap_or(0)
}

/// True when others cannot use `address` to reach us.
#[must_use]
pub fn is_wildcard(address: &str) -> bool {
    matches!(address.rsplit_once(':').map(|(h, _)| h), Some("0.0.0.0" | "[::]" | "" | "*"))
}

/// Reads `HOST[:PORT][,HOST[:PORT]...]:VOLUME[/DIRECTORY]` into the servers and the rest. Slashes around the volume's name are ignored.
pub fn parse_source(text: &str) -> Result<(Vec<String>, String)> {
    let malformed = || format!("{text}: not HOST:VOLUME");
    // The directory may contain colons.
    let (hosts, _) = split_source(text).0.rsplit_once(':').with_context(malformed)?;
    let (volume, directory) = split_source(text[hosts.len() + 1..].trim_matches('/'));
    ensure!(!volume.is_empty() && !volume.contains(']') && !hosts.split(',').any(str::is_empty), malformed());
    let directory = normalize(directory).map_err(|why| anyhow!("{text}: {why}"))?;
    Ok((hosts.split(',').map(with_port).collect(), volume.to_owned() + directory.trim_end_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_are_kept_whole() {
        assert_eq!(["fd00:0::1", "[fd00::1]", "h1", "10.0.0.1"].map(bracketed), ["[fd00::1]", "[fd00::1]", "h1", "10.0.0.1"]);
        assert_eq!(split_hosts("h1:[fd00::2]:10.0.0.3:[::1]").collect::<Vec<_>>(), ["h1", "[fd00::2]", "10.0.0.3", "[::1]"]);
        assert_eq!(host_of("[fd00::1]:2380"), "[fd00::1]");
    }

    #[test]
    fn loopback_hosts_are_recognized() {
        assert!(["localhost", "localhost.localdomain", "127.0.1.1", "[::1]", "::1"].into_iter().all(is_loopback));
        assert!(!["h1", "localhost2", "10.0.0.1", "[fd00::1]", "0.0.0.0"].into_iter().any(is_loopback));
    }
}
