//! `volume add-brick` and `remove-brick` of whole replica groups, and `volume rebalance`.

use super::health::volume_clients;
use super::levels::check_recorded;
use super::placement::{check_placement, find_bricks, place_bricks, prepare_bricks, release_bricks};
use super::recover::examine_volume;
use crate::geo::geo_key;
use crate::node::context::{Change, Context, Expect, TRIES_MAX, brick_names, exists, is_rebalancing, is_refusal, not_started, unchanged};
use crate::node::controllers::primaries::first_configs;
use crate::protocol::{ClientStatus, RebalanceReport};
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus, brick_key, group_key, node_key, volume_key};
use crate::recovery::Examined;
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::rebalance::{Rebalance, RebalanceState};
use brickraft_volume::record::GROUPS_MAX;
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn brick_list(view: &ClusterView, ids: impl IntoIterator<Item = BrickId>, separator: &str) -> String {
    brick_names(view, ids).into_iter().map(|b| b.name).collect::<Vec<_>>().join(separator)
}

fn check_idle(volume: &VolumeRecord) -> Result<()> {
    let name = &volume.name;
    ensure!(
        !is_rebalancing(volume),
        "data of volume {name} is being moved (`brickraft volume rebalance {name} status`); wait until that finishes, or stop it"
    );
    Ok(())
}

/// The groups of these bricks. Fails unless all bricks of each are given.
fn whole_groups(view: &ClusterView, volume: &VolumeRecord, bricks: &BTreeSet<BrickId>) -> Result<Vec<usize>> {
    let touched: Vec<usize> = volume.group_numbers().filter(|g| volume.groups[*g].iter().any(|b| bricks.contains(b))).collect();
    for group in &touched {
        let missing = volume.groups[*group].iter().copied().filter(|b| !bricks.contains(b));
        let missing = brick_list(view, missing, ", ");
        ensure!(missing.is_empty(), "all bricks of a replica group must be removed together; missing: {missing}");
    }
    ensure!(touched.len() < volume.group_numbers().count(), "cannot remove all bricks of volume {}", volume.name);
    Ok(touched)
}

/// Gives a volume further replica groups, which hold nothing yet.
pub async fn add_groups(cx: &Context, name: &str, bricks: &[String], force: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let (replica, groups) = (volume.replica, bricks.len() / volume.replica);
    ensure!(
        bricks.len().is_multiple_of(replica),
        "number of bricks is not a multiple of replica count ({} bricks, and volume {name} keeps {replica} copies)",
        bricks.len()
    );
    check_idle(volume)?;
    if volume.is_plain() {
        check_recorded(volume, FormatLevel::V2, "a second replica group")?;
        let older: Vec<ClientStatus> = volume_clients(cx, name).await?.into_iter().filter(|c| c.older).collect();
        if let Some(hosts) = ClientStatus::hosts(&older) {
            bail!("it is mounted on {hosts} by an older release that supports only one replica group: unmount it there first");
        }
    }
    // The numbers of groups that were taken away are used again.
    let free = (0..).filter(|g| volume.groups.get(*g).is_none_or(Vec::is_empty));
    let numbers: Vec<usize> = free.take(groups).collect();
    ensure!(numbers.iter().all(|g| *g < GROUPS_MAX), "a volume has at most {GROUPS_MAX} replica groups");
    let mut records = place_bricks(cx, &view, name, bricks).await?;
    records.iter_mut().enumerate().for_each(|(at, brick)| brick.group = numbers[at / replica]);
    check_placement(cx, &view, &records, force)?;
    let records = prepare_bricks(cx, &view, &volume.id, records, force, volume.format_level().max(FormatLevel::V2)).await?;
    let done = commit_groups(cx, &view, volume, &records).await;
    if is_refusal(&done) {
        release_bricks(cx, &view, &volume.id, &records).await;
    }
    done.map(|()| json!({ "groups": numbers.len() }))
}

async fn commit_groups(cx: &Context, view: &ClusterView, volume: &VolumeRecord, records: &[BrickRecord]) -> Result<()> {
    let name = &volume.name;
    let mut next = volume.clone();
    let mut changes: Vec<Change> = records.iter().map(|b| Change::put(brick_key(b.id), b)).collect();
    for bricks in records.chunks(volume.replica) {
        let (group, ids) = (bricks[0].group, bricks.iter().map(|b| b.id).collect::<Vec<_>>());
        if next.groups.len() <= group {
            next.groups.resize(group + 1, Vec::new());
        }
        next.groups[group] = ids;
    }
    changes.extend(first_configs(view, &next, records).iter().map(|(group, config)| Change::put(group_key(name, *group), config)));
    let nodes: BTreeSet<String> = records.iter().map(|b| node_key(b.node)).collect();
    let expect: Vec<Expect> = nodes.into_iter().map(|key| unchanged(view, &key)).collect();
    commit_planned(cx, view, &next, &expect, &changes).await
}

/// Commits a volume's record that was planned from `view`, and other changes with it. What the servers' own maintenance has written
/// into the record meanwhile is kept, and is no conflict.
async fn commit_planned(cx: &Context, view: &ClusterView, next: &VolumeRecord, expect: &[Expect], changes: &[Change]) -> Result<()> {
    let (name, key) = (&next.name, volume_key(&next.name));
    let mut tried = None;
    for _ in 0..TRIES_MAX {
        let latest = cx.cluster.read().await?;
        let (current, revision) = (exists(&latest, name)?, latest.revision(&key));
        let rebased =
            |record: &VolumeRecord| VolumeRecord { workers: current.workers.clone(), check: current.check.clone(), ..record.clone() };
        if rebased(exists(view, name)?) != *current || tried.replace(revision) == Some(revision) {
            break;
        }
        let expect = [expect, &[Expect::At(key.clone(), revision)]].concat();
        if cx.cluster.commit(&expect, [changes, &[Change::put_volume(&rebased(next))]].concat()).await? {
            return Ok(());
        }
    }
    bail!("volume {name} or the pool was changed by another command; try again")
}

/// Starts moving data to where it belongs, and away from the `leaving` bricks.
pub async fn rebalance_start(cx: &Context, name: &str, leaving: Option<&[String]>) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let gone = if let Some(bricks) = leaving { Some(find_bricks(cx, &view, exists(&view, name)?, bricks).await?) } else { None };
    examine_volume(cx, &view, exists(&view, name)?).await?;
    let start = |volume: &mut VolumeRecord| {
        ensure!(volume.status == VolumeStatus::Started, not_started(name));
        check_idle(volume)?;
        let emptied = gone.as_ref().map_or(Ok(Vec::new()), |gone| whole_groups(&view, volume, gone))?;
        ensure!(
            volume.group_numbers().count() > 1,
            "volume {name} has one replica group, so there is nothing to move; `brickraft volume add-brick {name} HOST:/DIR...` adds some"
        );
        volume.rebalance = Some(Rebalance::begin(volume.rebalance.as_ref(), emptied));
        Ok(json!({}))
    };
    cx.cluster.change_volume(name, start).await
}

pub async fn rebalance_stop(cx: &Context, name: &str) -> Result<Value> {
    let edit = |volume: &mut VolumeRecord| {
        ensure!(is_rebalancing(volume), "no data of volume {name} is being moved");
        if let Some(rebalance) = &mut volume.rebalance {
            ensure!(rebalance.salvage.is_none(), "volume {name} is finishing a recovery, which moves no data and cannot be stopped");
            rebalance.end(RebalanceState::Stopped);
        }
        Ok(())
    };
    cx.cluster.change_volume(name, edit).await?;
    Ok(json!({}))
}

pub async fn rebalance_status(cx: &Context, name: &str) -> Result<RebalanceReport> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let rebalance = volume
        .rebalance
        .clone()
        .with_context(|| format!("no rebalance has run on volume {name} yet (`brickraft volume rebalance {name} start`)"))?;
    let bricks = rebalance.emptied.iter().filter_map(|g| volume.groups.get(*g)).flatten().copied();
    Ok(RebalanceReport { bricks: brick_names(&view, bricks), rebalance })
}

/// Takes away groups that hold nothing any more.
pub async fn remove_commit(cx: &Context, name: &str, bricks: &[String]) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let gone = find_bricks(cx, &view, volume, bricks).await?;
    let groups = whole_groups(&view, volume, &gone)?;
    check_idle(volume)?;
    let holds = volume.buckets.ranges.iter().any(|range| groups.contains(&range.group));
    let named = bricks.join(" ");
    ensure!(!holds, "these bricks still hold data: `brickraft volume remove-brick {name} {named} start` moves it to the others first");
    examine_volume(cx, &view, volume).await?;
    commit_removal(cx, &view, volume.clone(), &groups, false).await?;
    let records: Vec<BrickRecord> = gone.iter().filter_map(|brick| view.bricks.get(brick)).cloned().collect();
    release_bricks(cx, &view, &volume.id, &records).await;
    Ok(json!({}))
}

/// Drops groups of which no copy is left. Their buckets go to the others, empty; their directories are not touched.
pub async fn drop_groups(cx: &Context, view: &ClusterView, volume: &VolumeRecord, gone: &BTreeSet<BrickId>) -> Result<Value> {
    let (name, groups) = (&volume.name, whole_groups(view, volume, gone)?);
    ensure!(volume.status == VolumeStatus::Started, not_started(name));
    let mut lost: Vec<_> = volume.buckets.ranges.iter().filter(|r| groups.contains(&r.group)).map(|r| (r.first, r.last)).collect();
    let disks = examine_volume(cx, view, volume).await?;
    if let Some(whole) = gone.iter().find(|brick| disks.get(brick).is_some_and(Examined::has_data)) {
        let (whole, all) = (brick_list(view, [*whole], " "), brick_list(view, gone.iter().copied(), " "));
        let next = if lost.is_empty() { "commit` removes these bricks" } else { "start` moves the data to the other groups" };
        bail!(
            "{whole} still has a copy, and `force` only drops groups that are lost. `brickraft volume remove-brick {name} {all} {next}; \
             if the group does not serve, first run `brickraft volume recover {name}`"
        );
    }
    let mut next = volume.clone();
    lost.sort_unstable_by_key(|(first, last)| std::cmp::Reverse(last - first));
    for &(first, last) in &lost {
        let held =
            |group: &usize| next.buckets.ranges.iter().filter(|r| r.group == *group).map(|r| u32::from(r.last - r.first) + 1).sum::<u32>();
        let heir = volume.group_numbers().filter(|group| !groups.contains(group)).min_by_key(held).context("no group is left")?;
        next.buckets = next.buckets.with_all(first..=last, heir);
    }
    // A mover that waits for the lost group is replaced too.
    if !lost.is_empty() || is_rebalancing(volume) {
        let rebalance = next.rebalance.get_or_insert_with(|| Rebalance::begin(None, Vec::new()));
        // What has arrived from a lost group is all that is left of it.
        rebalance.revoke_lanes();
        rebalance.moving.take_if(|moving| groups.contains(&moving.from));
        rebalance.interrupted.retain(|moving| !groups.contains(&moving.from));
        rebalance.salvage(lost.iter().copied());
    }
    commit_removal(cx, view, next, &groups, !lost.is_empty()).await?;
    tracing::warn!(volume = name, ?groups, "dropped replica groups that are lost");
    let warning = "the files of these bricks are gone from the volume. Anything below their directories that other bricks hold \
                   appears in lost+found";
    Ok(json!({ "dropped": groups.len(), "warning": (!lost.is_empty()).then_some(warning) }))
}

/// Commits `next` without these groups, which hold no buckets in it.
async fn commit_removal(cx: &Context, view: &ClusterView, mut next: VolumeRecord, groups: &[usize], loses_files: bool) -> Result<()> {
    let name = &next.name.clone();
    let gone: Vec<BrickId> = groups.iter().flat_map(|group| next.groups[*group].clone()).collect();
    groups.iter().for_each(|group| next.groups[*group].clear());
    // Mounts take a view with fewer groups only if its table is newer.
    next.buckets.version += 1;
    if let Some(rebalance) = &mut next.rebalance {
        // Their numbers are free for new groups, which are not leaving.
        rebalance.emptied.retain(|group| !groups.contains(group));
    }
    while next.groups.last().is_some_and(Vec::is_empty) {
        next.groups.pop();
    }
    let mut changes: Vec<_> = groups.iter().map(|group| Change::Delete(group_key(name, *group))).collect();
    changes.extend(gone.iter().map(|brick| Change::Delete(brick_key(*brick))));
    let mut expect = Vec::new();
    if loses_files {
        let key = geo_key(&next.id);
        let latest = cx.cluster.read().await?;
        expect.push(unchanged(&latest, &key));
        if let Some(mut session) = latest.geo.get(&next.id).cloned() {
            session.note_loss();
            changes.push(Change::Put(key, serde_json::to_vec(&session)?));
        }
    }
    commit_planned(cx, view, &next, &expect, &changes).await
}
