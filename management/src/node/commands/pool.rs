//! `peer set`, `peer maintenance`, `pool set` and `pool spare`.

use super::levels::check_server_level;
use super::placement::{place_bricks, prepare_bricks, release_bricks};
use super::successor::find_peer;
use crate::names::split_brick;
use crate::node::context::{Change, Context, PEER_ANSWER, TRIES_MAX, clock_s, is_refusal, servers_on, unchanged};
use crate::pool::{POOL_KEY, PoolRecord, SPARE_VOLUME, Spare};
use crate::protocol::Ask;
use crate::records::{BrickRecord, ClusterView};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_vocabulary::level::FormatLevel;
use serde_json::{Value, json};

const SPARES_MAX: usize = 1024;
const RACK_BYTES_MAX: usize = 64;

/// Changes the pool's record, and drops what it has about detached servers. `edit` is called again after a conflict.
pub async fn change(cx: &Context, edit: &dyn Fn(&mut PoolRecord) -> Result<()>) -> Result<Value> {
    for _ in 0..TRIES_MAX {
        let view = cx.cluster.read().await?;
        let mut pool = view.pool.clone();
        edit(&mut pool)?;
        pool.racks.retain(|node, _| view.nodes.contains_key(node));
        pool.spares.retain(|spare| view.nodes.contains_key(&spare.node));
        pool.maintenance.retain(|node, end_s| view.nodes.contains_key(node) && *end_s > clock_s());
        if cx.cluster.commit(&[unchanged(&view, POOL_KEY)], vec![Change::put(POOL_KEY.into(), &pool)]).await? {
            return Ok(json!({}));
        }
    }
    bail!("the pool's settings keep being changed concurrently; try again")
}

pub async fn set_rack(cx: &Context, host: &str, rack: Option<&str>) -> Result<Value> {
    let is_valid =
        |name: &str| (1..=RACK_BYTES_MAX).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    ensure!(rack.is_none_or(is_valid), "a rack's name must have 1 to {RACK_BYTES_MAX} letters, digits, dots, - or _");
    let node = find_peer(cx, &cx.cluster.read().await?, host).await?.id;
    let edit = |pool: &mut PoolRecord| {
        pool.racks.remove(&node);
        pool.racks.extend(rack.map(|rack| (node, rack.to_owned())));
        Ok(())
    };
    change(cx, &edit).await
}

pub async fn set_maintenance(cx: &Context, host: &str, seconds: u64) -> Result<Value> {
    let node = find_peer(cx, &cx.cluster.read().await?, host).await?.id;
    let edit = |pool: &mut PoolRecord| {
        pool.maintenance.insert(node, clock_s().saturating_add(seconds));
        Ok(())
    };
    change(cx, &edit).await
}

pub async fn set_option(cx: &Context, option: &str, seconds: u64) -> Result<Value> {
    let edit = |pool: &mut PoolRecord| {
        match option {
            "detach-voter-delay" => pool.delays.detach_voter_s = (seconds > 0).then_some(seconds),
            "failed-disk-delay" | "silent-server-delay" if seconds == 0 => bail!("{option} must be at least 1s"),
            "failed-disk-delay" => pool.delays.failed_disk_s = seconds,
            "silent-server-delay" => pool.delays.silent_server_s = seconds,
            _ => bail!("option {option} does not exist; the options are failed-disk-delay, silent-server-delay and detach-voter-delay"),
        }
        Ok(())
    };
    change(cx, &edit).await
}

pub async fn add_spare(cx: &Context, name: &str, force: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let placed = place_bricks(cx, &view, "", &[name.to_owned()]).await?;
    // Earlier releases cannot report a directory's mark.
    check_server_level(cx, &view, placed[0].node, FormatLevel::V3).await.context("a spare needs a running server of 0.3.0 or later")?;
    let marked = prepare_bricks(cx, &view, SPARE_VOLUME, placed, force, FormatLevel::V3).await?;
    let edit = |pool: &mut PoolRecord| {
        ensure!(pool.spares.len() < SPARES_MAX, "a pool has at most {SPARES_MAX} spares");
        let BrickRecord { id, node, host, path, on_root, .. } = marked[0].clone();
        pool.spares.push(Spare { id, node, host, path, on_root, ..Spare::default() });
        Ok(())
    };
    let added = change(cx, &edit).await;
    if is_refusal(&added) {
        release_bricks(cx, &view, SPARE_VOLUME, &marked).await;
    }
    added
}

pub async fn remove_spare(cx: &Context, name: &str) -> Result<Value> {
    let ((host, path), view) = (split_brick(name)?, cx.cluster.read().await?);
    let (nodes, unknown) = (servers_on(cx, &view, host).await, || format!("{name} is not a spare (brickraft pool spare list)"));
    let spare = view.pool.spares.iter().find(|s| s.path == path && (s.host == host || nodes.contains(&s.node))).with_context(unknown)?;
    change(cx, &|pool| pool.spares.extract_if(.., |other| other.id == spare.id).next().map(drop).with_context(unknown)).await?;
    let warning = unmark(cx, &view, spare).await.err().map(|e| format!("{name}/.brickraft was not removed: {e:#}"));
    Ok(json!({ "warning": warning }))
}

/// Removes a spare's mark. Its server refuses that if the directory has become a brick.
pub async fn unmark(cx: &Context, view: &ClusterView, spare: &Spare) -> Result<Value> {
    let release = Ask::BrickRelease { volume: SPARE_VOLUME.into(), brick: spare.id, path: spare.path.clone() };
    cx.ask_node(view, spare.node, release, PEER_ANSWER).await
}
