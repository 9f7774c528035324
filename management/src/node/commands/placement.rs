//! Where new bricks go: finds their servers, prepares their directories, and warns of copies that share a server or a rack.

use super::levels::check_server_level;
use super::options::note;
use crate::names::split_brick;
use crate::node::context::{Context, PEER_ANSWER, find_node, random_id, select};
use crate::protocol::{Ask, Taken};
use crate::racks::spread::{Rule, share_a_server};
use crate::records::{BrickRecord, BucketTable, ClusterView, VolumeRecord, VolumeStatus};
use crate::survey::colocated;
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_vocabulary::level::FormatLevel;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Copies of one file at most.
pub const REPLICA_MAX: usize = 16;

/// GlusterFS's words.
const SAME_SERVER: &str = "Multiple bricks of a replicate volume are present on the same server. This setup is not optimal. \
     Bricks should be on different nodes to have best fault tolerant configuration. \
     Use 'force' at the end of the command if you want to override this behavior.";

fn rule<'a>(cx: &Context, view: &'a ClusterView) -> Rule<'a> {
    Rule::new(&view.pool, cx.pool(view).map(|server| server.id))
}

/// Refuses bricks of a volume that break the placement [`Rule`], unless `force` is given.
pub fn check_placement(cx: &Context, view: &ClusterView, bricks: &[BrickRecord], force: bool) -> Result<()> {
    ensure!(force || !share_a_server(bricks), SAME_SERVER);
    match rule(cx, view).rack_violation(bricks) {
        Some(violation) if !force => bail!("{violation}. Use 'force' at the end of the command to override this."),
        _ => Ok(()),
    }
}

/// Reads `HOST:/DIR` and finds the servers.
pub async fn place_bricks(cx: &Context, view: &ClusterView, name: &str, bricks: &[String]) -> Result<Vec<BrickRecord>> {
    let mut records: Vec<BrickRecord> = Vec::new();
    for brick in bricks {
        let (host, path) = split_brick(brick)?;
        let node = find_node(cx, view, host).await?;
        ensure!(!records.iter().any(|b| b.node == node && b.path == path), "Found duplicate exports {brick}");
        if let Some(used) = view.bricks.values().find(|b| b.node == node && b.path == path) {
            bail!("{brick} is already part of a volume ({})", used.volume);
        }
        let is_spare = view.pool.spares.iter().any(|spare| spare.node == node && spare.path == path);
        ensure!(!is_spare, "{brick} is a spare; `brickraft pool spare remove {brick}` frees it");
        records.push(BrickRecord {
            id: random_id(),
            volume: name.to_owned(),
            group: 0,
            node,
            host: host.to_owned(),
            path,
            on_root: false,
            reset: false,
        });
    }
    Ok(records)
}

/// Has servers make bricks of directories: all, or none. They must support `level`.
pub async fn prepare_bricks(
    cx: &Context,
    view: &ClusterView,
    volume: &str,
    records: Vec<BrickRecord>,
    force: bool,
    level: FormatLevel,
) -> Result<Vec<BrickRecord>> {
    for (node, brick) in records.iter().rev().map(|brick| (brick.node, brick)).collect::<BTreeMap<_, _>>() {
        check_server_level(cx, view, node, level).await.with_context(|| brick.to_string())?;
    }
    let mut prepared = Vec::new();
    for record in records {
        let ask = Ask::BrickPrepare { volume: volume.to_owned(), brick: record.id, path: record.path.clone(), force };
        match cx.ask_node::<Value>(view, record.node, ask, PEER_ANSWER).await {
            Ok(made) => prepared.push(BrickRecord { on_root: made["on_root"].as_bool().unwrap_or(false), ..record }),
            Err(e) => {
                release_bricks(cx, view, volume, &prepared).await;
                return Err(e.context(record.to_string()));
            }
        }
    }
    Ok(prepared)
}

/// Has a server make a directory a brick of a volume, or take back what is there.
pub async fn take_directory(
    cx: &Context,
    view: &ClusterView,
    volume: &VolumeRecord,
    brick: &BrickRecord,
    only: Option<BrickId>,
    force: bool,
) -> Result<Taken> {
    let take = Ask::BrickTake { volume: volume.id.clone(), brick: brick.id, only, path: brick.path.clone(), force };
    check_server_level(cx, view, brick.node, volume.format_level()).await?;
    cx.ask_node(view, brick.node, take, PEER_ANSWER).await
}

/// Releases the directories of bricks. One that cannot be reached stays marked as a brick.
pub async fn release_bricks(cx: &Context, view: &ClusterView, volume: &str, bricks: &[BrickRecord]) {
    for b in bricks {
        let ask = Ask::BrickRelease { volume: volume.to_owned(), brick: b.id, path: b.path.clone() };
        if let Err(e) = cx.ask_node::<Value>(view, b.node, ask, PEER_ANSWER).await {
            tracing::warn!(brick = %b, %e, "cannot release the brick's directory; it is still marked as part of the volume");
        }
    }
}

/// If `ask` places bricks: the name of their volume, or `all`.
pub fn placed_volume(ask: &Ask) -> Option<String> {
    match ask {
        Ask::VolumeCreate { name, .. }
        | Ask::VolumeAddBrick { name, .. }
        | Ask::VolumeRemoveBrick { name, .. }
        | Ask::VolumeReplaceBrick { name, .. }
        | Ask::VolumeResetBrick { name, start: false, .. } => Some(name.clone()),
        Ask::PeerReplace { .. } => Some("all".into()),
        _ => None,
    }
}

fn warning(cx: &Context, view: &ClusterView, volume: &VolumeRecord) -> Option<String> {
    let copy = |id| view.bricks.get(id).and_then(|brick| Some((view.nodes.get(&brick.node)?.host.as_str(), brick.to_string())));
    colocated(&volume.name, volume.groups.iter().map(|group| group.iter().filter_map(copy).collect()))
        .or_else(|| rule(cx, view).rack_violation(volume.groups.iter().flatten().filter_map(|id| view.bricks.get(id))))
}

/// Adds the warning to the answer of a command that has placed bricks of the volume `name`.
pub async fn warn_of_colocation(cx: &Context, name: &str, mut answer: Value) -> Value {
    // The command has succeeded in any case, and `status` has the same warning.
    let Ok(view) = cx.cluster.read().await else { return answer };
    for warning in select(&view, Some(name)).iter().flatten().filter_map(|volume| warning(cx, &view, volume)) {
        let notes: Vec<String> = answer["warning"].as_str().map(String::from).into_iter().chain([warning]).collect();
        answer["warning"] = note(&notes).into();
    }
    answer
}

/// The volume's brick that `HOST:/DIR` names. Its server may be gone, and its name with it.
pub async fn find_brick(cx: &Context, view: &ClusterView, volume: &VolumeRecord, name: &str) -> Result<BrickRecord> {
    let (host, path) = name.split_once(":/").with_context(|| format!("Wrong brick type: {name}, use <HOSTNAME>:<export-dir-abs-path>"))?;
    let path = format!("/{}", path.trim_end_matches('/'));
    let bricks: Vec<&BrickRecord> = volume.groups.iter().flatten().filter_map(|b| view.bricks.get(b)).collect();
    let at_path = || bricks.iter().filter(|b| b.path == path);
    let named = at_path().find(|b| b.host == host || view.nodes.get(&b.node).is_some_and(|n| n.host == host));
    let found = match named {
        None => find_node(cx, view, host).await.ok().and_then(|node| at_path().find(|b| b.node == node)),
        named => named,
    };
    found.map(|b| (*b).clone()).with_context(|| {
        let all: Vec<String> = bricks.iter().map(ToString::to_string).collect();
        format!("Incorrect source brick {name} for volume {}; its bricks are {}", volume.name, all.join(", "))
    })
}

/// The same for several.
pub async fn find_bricks(cx: &Context, view: &ClusterView, volume: &VolumeRecord, names: &[String]) -> Result<BTreeSet<BrickId>> {
    ensure!(!names.is_empty(), "no bricks named");
    let mut ids = BTreeSet::new();
    for name in names {
        ids.insert(find_brick(cx, view, volume, name).await?.id);
    }
    Ok(ids)
}

/// The record of a new volume without options. `bricks` are in the order of their groups.
pub fn new_volume(id: String, name: &str, bricks: &[BrickRecord]) -> VolumeRecord {
    let groups: Vec<Vec<BrickId>> = bricks.chunk_by(|a, b| a.group == b.group).map(|group| group.iter().map(|b| b.id).collect()).collect();
    let (replica, buckets, apart) = (bricks.len() / groups.len(), BucketTable::equal(groups.len()), groups.len() > 1);
    let (options, rebalance, check, workers) = Default::default();
    VolumeRecord {
        id,
        name: name.into(),
        replica,
        status: VolumeStatus::Created,
        groups,
        buckets,
        options,
        apart,
        rebalance,
        check,
        workers,
    }
}
