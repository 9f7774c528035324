//! What a cluster remembers of where it is: its members' and servers' ports, and the directories of its bricks. When `dev` is started with its
//! data elsewhere, or on other ports, that is corrected before any brick is opened: one that is looked for in the wrong place would
//! start anew, empty.

use super::{MEMBERS, Running, UP, VOLUME, start_members};
use anyhow::{Context, Result, bail, ensure};
use brickraft_cli::signals::Stop;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::member::MemberHandle;
use brickraft_engine::raft::{ConfChange, MemberInfo};
use brickraft_engine::types::NodeId;
use brickraft_management::node::ServerConfig;
use brickraft_management::node::cluster::{Change, all_records, build, succeeded, transaction};
use brickraft_management::node::url::Url;
use brickraft_management::records::{BrickRecord, ClusterView, brick_key, node_key};
use brickraft_net::tcp::{self, SilenceLimit};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// How long one member may take to make the changes.
const ATTEMPT: Duration = Duration::from_secs(3);

/// Where it last ran (FORMAT.md, "dev.json").
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Whereabouts {
    dir: PathBuf,
    peer_port: u16,
    brick_port: u16,
}

/// Lets the cluster in `dir` know of its new place, if it is one. `members` is how its servers are about to be started.
///
/// # Errors
/// The members do not come together.
pub(super) fn correct(members: &[ServerConfig], dir: &Path, stop: &Stop) -> Result<()> {
    let brick = members[0].listen_brick.as_deref().unwrap_or_default();
    let now = Whereabouts {
        dir: dir.to_owned(),
        peer_port: members[0].listen_peer[0].port(),
        brick_port: brickraft_management::node::config::port_of(brick),
    };
    let file = dir.join("dev.json");
    let before = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice::<Whereabouts>(&text).ok());
    if before.as_ref() == Some(&now) {
        return Ok(());
    }
    if members.iter().all(|m| brickraft_management::node::join::is_member(&m.data_dir)) {
        tell(members, &now, stop).context("update the cluster's directories and ports")?;
    }
    std::fs::write(&file, serde_json::to_vec_pretty(&now)?).with_context(|| format!("write {}", file.display()))
}

/// Runs the coordination store alone, and changes what it has to say.
fn tell(members: &[ServerConfig], now: &Whereabouts, stop: &Stop) -> Result<()> {
    let stores: Vec<ServerConfig> = members.iter().map(|member| ServerConfig { listen_brick: None, ..member.clone() }).collect();
    let running = start_members(&stores)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?;
    let told = runtime.block_on(async {
        let mut moved = Vec::new();
        for Running { index, node, .. } in &running {
            let status = node.member().last_status();
            let mut info = status.membership.info(status.id).cloned().unwrap_or_default();
            let url = &members[*index].listen_peer[0];
            let known = info.peer_urls.iter().find_map(|u| u.parse::<Url>().ok());
            if let Some(known) = known.filter(|known| known != url) {
                forward(&known.address, &url.address).await;
                info.peer_urls = vec![url.to_string()];
                moved.push((status.id, info));
            }
        }
        let ids: Vec<(NodeId, &str)> = running.iter().map(|m| (m.node.member().last_status().id, MEMBERS[m.index])).collect();
        let started = Instant::now();
        // Each member in its turn: one may wait for an answer that was lost with a connection to a former port.
        for Running { node, .. } in running.iter().cycle() {
            let changed = tokio::time::timeout(ATTEMPT, change(node.member(), &moved, &ids, now)).await;
            match changed.unwrap_or_else(|e| Err(e.into())) {
                Ok(()) => break,
                Err(_) if stop.wanted() => bail!("stopped before it was ready"),
                Err(e) if started.elapsed() > UP => {
                    return Err(
                        e.context("the members cannot reach each other on their previous ports; start once while those ports are free")
                    );
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        // A member that stopped before it has applied the changes would open its bricks in the old place at its next start.
        for Running { index, node, .. } in &running {
            while let Err(e) = node.member().read_index().await {
                ensure!(!stop.wanted(), "stopped before it was ready");
                ensure!(started.elapsed() < UP, "{} did not catch up: {e}", MEMBERS[*index]);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    });
    running.into_iter().for_each(|member| member.node.stop());
    told
}

/// Until the members have learnt each other's new addresses they call at the old ones. Where somebody else has the port by now, the others
/// must do: two of three are a majority.
async fn forward(from: &str, to: &str) {
    let listener = match TcpListener::bind(from).await {
        Ok(listener) => listener,
        Err(e) => return tracing::warn!(%from, %e, "a member's previous port is in use"),
    };
    let to = to.to_owned();
    tokio::spawn(async move {
        while let Ok((mut here, _)) = listener.accept().await {
            let to = to.clone();
            tokio::spawn(async move {
                if tcp::configure(&here, SilenceLimit::LONG).is_ok()
                    && let Ok(mut there) = tcp::connect(&to).await
                {
                    let _ = tokio::io::copy_bidirectional(&mut here, &mut there).await;
                }
            });
        }
    });
}

async fn change(member: &MemberHandle, moved: &[(NodeId, MemberInfo)], ids: &[(NodeId, &str)], now: &Whereabouts) -> Result<()> {
    let known = |id| member.last_status().membership.info(id).map(|i| i.peer_urls.clone());
    for (id, info) in moved.iter().filter(|(id, info)| known(*id).as_ref() != Some(&info.peer_urls)) {
        member.conf_change(ConfChange::Update(*id, info.clone())).await?;
    }
    let (records, _) = member.range(Keyspace::System, &all_records(), false).await?;
    let changes = corrections(&build(&records.kvs), ids, now);
    if !changes.is_empty() {
        ensure!(succeeded(member.propose(transaction(&[], changes)).await?)?, "the cluster records could not be updated");
    }
    Ok(())
}

/// The records of servers and bricks that name another place.
fn corrections(view: &ClusterView, ids: &[(NodeId, &str)], now: &Whereabouts) -> Vec<Change> {
    let mut changes = Vec::new();
    for (id, host) in ids {
        let address = format!("{host}:{}", now.brick_port);
        if let Some(node) = view.nodes.get(id).filter(|n| n.address != address) {
            changes.push(Change::put(node_key(*id), &brickraft_management::records::NodeRecord { address, ..node.clone() }));
        }
    }
    // The volume that `dev` made itself shows where everything was.
    let before = view.bricks.values().find(|b| b.volume == VOLUME).and_then(|b| Path::new(&b.path).parent());
    for brick in view.bricks.values() {
        let inside = before.and_then(|before| Path::new(&brick.path).strip_prefix(before).ok());
        if let Some(path) = inside.map(|inside| now.dir.join(inside).display().to_string()).filter(|path| *path != brick.path) {
            changes.push(Change::put(brick_key(brick.id), &BrickRecord { path, ..brick.clone() }));
        }
    }
    changes
}
