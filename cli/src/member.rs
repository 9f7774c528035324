//! `member list | add | remove | update | promote | replace`, with etcdctl's words.

use super::endpoint::{Endpoint, block_on, grid};
use super::tls_flags::list as list_of;
use anyhow::{Context, Result, bail, ensure};
use brickraft_management::node::url::Url;
use brickraft_management::protocol::BRICK_PORT;
use brickraft_net::etcd::client::{Client, Member as Info, Members};
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::IpAddr;
use std::time::{Duration, Instant};

#[derive(Debug, Subcommand)]
pub(crate) enum Member {
    /// List all members
    List {
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Add a member; then start its server with --initial-cluster-state existing
    Add {
        name: String,
        /// Comma-separated peer URLs of the new member
        #[arg(long)]
        peer_urls: String,
        /// Add it as a learner (a non-voting member)
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Remove a member
    Remove {
        id: String,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Update a member's peer URLs
    Update {
        id: String,
        /// Comma-separated peer URLs
        #[arg(long)]
        peer_urls: String,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Promote a learner to a voting member
    Promote {
        id: String,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Replace a failed member: add the new one as a learner, wait until it has caught up, promote it, and
    /// then remove the failed one
    Replace(Replace),
}

#[derive(Debug, Args)]
pub(crate) struct Replace {
    /// The failed member's ID
    old: String,
    /// The new member's name
    name: String,
    /// Comma-separated peer URLs of the new member
    #[arg(long)]
    peer_urls: String,
    /// Seconds to wait for the new member to start and catch up
    #[arg(long, default_value_t = 3600)]
    wait_s: u64,
    /// Replace the old member even if it is still reachable
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    endpoint: Endpoint,
}

pub(crate) fn run(command: &Member) -> Result<()> {
    match command {
        Member::List { endpoint } => block_on(async {
            list(&endpoint.connect().await?.member_list().await?, endpoint.form());
            Ok(())
        }),
        Member::Add { name, peer_urls, learner, endpoint } => block_on(async {
            let added = endpoint.connect().await?.member_add(list_of(peer_urls), *learner).await?;
            match endpoint.form() {
                "json" => println!("{}", members_json(&added)),
                _ => println!("{}", say_added(name, &added)),
            }
            Ok(())
        }),
        Member::Remove { id, endpoint } => block_on(async {
            let left = endpoint.connect().await?.member_remove(parse_id(id)?).await?;
            say_changed(endpoint, parse_id(id)?, "removed from", &left);
            Ok(())
        }),
        Member::Update { id, peer_urls, endpoint } => block_on(async {
            let now = endpoint.connect().await?.member_update(parse_id(id)?, list_of(peer_urls)).await?;
            say_changed(endpoint, parse_id(id)?, "updated in", &now);
            Ok(())
        }),
        Member::Promote { id, endpoint } => block_on(async {
            let now = endpoint.connect().await?.member_promote(parse_id(id)?).await?;
            say_changed(endpoint, parse_id(id)?, "promoted in", &now);
            Ok(())
        }),
        Member::Replace(replace) => block_on(replace.run()),
    }
}

fn parse_id(text: &str) -> Result<u64> {
    u64::from_str_radix(text, 16).with_context(|| format!("bad member ID arg ({text}), expecting ID in Hex"))
}

fn started(m: &Info) -> &'static str {
    if m.name.is_empty() { "unstarted" } else { "started" }
}

fn list(all: &Members, write_out: &str) {
    let row = |m: &Info| {
        let (peers, clients) = (m.peer_urls.join(","), m.client_urls.join(","));
        vec![format!("{:x}", m.id), started(m).to_owned(), m.name.clone(), peers, clients, m.is_learner.to_string()]
    };
    match write_out {
        "json" => println!("{}", members_json(all)),
        "table" => {
            let rows: Vec<_> = all.members.iter().map(row).collect();
            println!("{}", grid(&["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"], &rows));
        }
        _ => all.members.iter().for_each(|m| println!("{}", row(m).join(", "))),
    }
}

fn member_json(m: &Info) -> serde_json::Value {
    let mut value = json!({ "ID": m.id, "name": m.name, "peerURLs": m.peer_urls, "clientURLs": m.client_urls });
    if m.is_learner {
        value["isLearner"] = true.into();
    }
    value
}

/// As etcdctl prints it; with the member that was added, if one was.
fn members_json(all: &Members) -> serde_json::Value {
    let members: Vec<_> = all.members.iter().map(member_json).collect();
    let mut value = json!({ "header": { "cluster_id": all.cluster_id }, "members": members });
    if let Some(added) = all.members.iter().find(|m| m.id == all.added) {
        value["member"] = member_json(added);
    }
    value
}

fn say_changed(endpoint: &Endpoint, id: u64, what: &str, now: &Members) {
    match endpoint.form() {
        "json" => println!("{}", members_json(now)),
        _ => println!("Member {id:x} {what} cluster {:x}", now.cluster_id),
    }
}

/// What etcdctl prints, to be pasted into the new server's environment, and the command that does the same.
fn say_added(name: &str, added: &Members) -> String {
    let mut cluster = Vec::new();
    let mut own = Vec::new();
    for m in &added.members {
        let its_name = if m.id == added.added { name } else { &m.name };
        cluster.extend(m.peer_urls.iter().map(|url| format!("{its_name}={url}")));
        if m.id == added.added {
            own.clone_from(&m.peer_urls);
        }
    }
    let (cluster, urls) = (cluster.join(","), own.join(","));
    format!(
        "Member {:16x} added to cluster {:16x}\n\n\
         ETCD_NAME={name:?}\nETCD_INITIAL_CLUSTER={cluster:?}\nETCD_INITIAL_ADVERTISE_PEER_URLS={urls:?}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n\n\
         Start it with these variables, or with this command (as `etcd`, where the others run as `etcd`):\n\n    \
         brickraft server --name {} --initial-cluster-state existing --initial-cluster {} --initial-advertise-peer-urls {}{}",
        added.added,
        added.cluster_id,
        quoted(name),
        quoted(&cluster),
        quoted(&urls),
        where_to_listen(name, own.first().map_or("", String::as_str)),
    )
}

/// A word as a shell takes it.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// The flags that a server needs besides to be reached at `url`: none where it has the usual port of a host of its own.
fn where_to_listen(name: &str, url: &str) -> String {
    let Ok(url) = url.parse::<Url>() else { return String::new() };
    let host = url.address.rsplit_once(':').map_or("", |(host, _)| host);
    let is_shared = host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if is_shared {
        // Several servers on one machine, each at an address of its own.
        return format!(
            " --listen-peer-urls {url} --listen-client-urls http://{host}:2379 --advertise-client-urls http://{host}:2379 \
             --listen-brick-addr {host}:{BRICK_PORT} --data-dir {}",
            quoted(&format!("/var/lib/brickraft-{name}"))
        );
    }
    let tls = if url.scheme.is_tls() { " --peer-cert-file CERT --peer-key-file KEY --peer-trusted-ca-file CA" } else { "" };
    if host.starts_with('[') {
        let (scheme, port) = (if tls.is_empty() { "http" } else { "https" }, url.port());
        return format!(
            " --listen-peer-urls '{scheme}://[::]:{port}' --listen-client-urls 'http://[::]:2379' --listen-brick-addr '[::]:{BRICK_PORT}'{tls}"
        );
    }
    if url.port() == 2380 && tls.is_empty() {
        return String::new();
    }
    format!(" --listen-peer-urls {}://0.0.0.0:{}{tls}", if tls.is_empty() { "http" } else { "https" }, url.port())
}

/// What is done next, so that a run that broke off is taken up where it was.
const NOT_IN_SYNC: &str = "etcdserver: can only promote a learner member which is in sync with leader";
const PAUSE: Duration = Duration::from_millis(500);

impl Replace {
    async fn run(&self) -> Result<()> {
        let old = parse_id(&self.old)?;
        let wanted = list_of(&self.peer_urls);
        let client = self.endpoint.connect().await?;
        let all = client.member_list().await?;
        let old_member = all.members.iter().find(|m| m.id == old).context("etcdserver: member not found")?;
        if !self.force {
            self.refuse_alive(old_member).await?;
        }
        let new = match all.members.iter().find(|m| m.peer_urls == wanted) {
            // A run that broke off is taken up.
            Some(m) if m.id != old => m.clone(),
            Some(_) => bail!("the new member needs its own peer URLs: {} belong to the member being replaced", self.peer_urls),
            None => {
                let added = client.member_add(wanted, true).await?;
                self.say(&say_added(&self.name, &added));
                self.say("\nwaiting for the new member: start its server now");
                added.members.iter().find(|m| m.id == added.added).cloned().context("the new member is not listed")?
            }
        };
        if new.is_learner {
            self.promote(&client, new.id).await?;
        }
        self.say(&format!("Member {:x} promoted in cluster {:x}", new.id, all.cluster_id));
        let left = client.member_remove(old).await.context("the new member was promoted, but the old one could not be removed")?;
        say_changed(&self.endpoint, old, "removed from", &left);
        Ok(())
    }

    /// What happens meanwhile: not among the JSON.
    fn say(&self, text: &str) {
        if self.endpoint.form() == "json" { eprintln!("{text}") } else { println!("{text}") }
    }

    /// A member that lives is not to be replaced by mistake.
    async fn refuse_alive(&self, old: &Info) -> Result<()> {
        for url in &old.client_urls {
            let alive = async { Ok::<_, anyhow::Error>(self.endpoint.open(url).await?.is_alive().await?) };
            let answer = tokio::time::timeout(Duration::from_secs(2), alive).await;
            ensure!(!matches!(answer, Ok(Ok(true))), "member {:x} is still reachable at {url}; use --force to replace it anyway", old.id);
        }
        Ok(())
    }

    async fn promote(&self, client: &Client, new: u64) -> Result<()> {
        let started = Instant::now();
        loop {
            match client.member_promote(new).await {
                Ok(_) => return Ok(()),
                Err(e) if e.says("etcdserver: can only promote a learner member") => return Ok(()),
                Err(e) if started.elapsed() >= Duration::from_secs(self.wait_s) => {
                    return Err(e).context("the new member has not caught up; run the command again to keep waiting");
                }
                // Not yet there, or a moment without a leader.
                Err(e) if e.says(NOT_IN_SYNC) || !e.says("etcdserver: member not found") => tokio::time::sleep(PAUSE).await,
                Err(e) => return Err(e.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_new_member_needs_is_printed() {
        let member = |id, name: &str, url: &str| Info { id, name: name.into(), peer_urls: vec![url.into()], ..Info::default() };
        let said = |url| {
            say_added("it's", &Members { added: 2, cluster_id: 3, members: vec![member(1, "a", "http://a:2380"), member(2, "", url)] })
        };
        let command = "brickraft server --name 'it'\\''s' --initial-cluster-state existing --initial-cluster 'a=http://a:2380,it'\\''s=http://b:2380' \
                       --initial-advertise-peer-urls http://b:2380";
        assert!(said("http://b:2380").ends_with(command), "{}", said("http://b:2380"));
        assert!(said("http://b:1").ends_with(" --listen-peer-urls http://0.0.0.0:1"));
        assert!(said("http://127.0.0.2:2380").contains(" --listen-client-urls http://127.0.0.2:2379 "));
    }
}
