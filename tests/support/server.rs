//! Servers that share a network namespace, each at a loopback address of its own.

use super::Netns;
use super::dev::enter;
use std::path::Path;
use std::process::Command;

/// The address of server number `i`, counted from 0.
pub fn host(i: usize) -> String {
    format!("127.0.0.{}", i + 1)
}

/// Its URL for etcd's clients.
pub fn client(i: usize) -> String {
    format!("http://{}:2379", host(i))
}

/// Its URL for other members.
pub fn peer(i: usize) -> String {
    format!("http://{}:2380", host(i))
}

/// The flags with these URLs, which etcd has too.
pub fn url_flags(i: usize) -> [String; 4] {
    [("listen-client", client(i)), ("advertise-client", client(i)), ("listen-peer", peer(i)), ("initial-advertise-peer", peer(i))]
        .map(|(flag, url)| format!("--{flag}-urls={url}"))
}

/// The command that runs server `i`.
pub fn server(netns: &Netns, program: &str, i: usize, name: &str, data: &Path) -> Command {
    let mut command = enter(netns, [program, "server", "--name", name, "--data-dir"]);
    command.arg(data).args(url_flags(i)).arg(format!("--listen-brick-addr={}:24007", host(i)));
    command
}
