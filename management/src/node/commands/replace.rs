//! `volume replace-brick`, `reset-brick`, `add-brick` and `remove-brick`: which bricks hold a volume's copies.
//!
//! The volume's record, its groups' configurations and the bricks' records change in one transaction. Running bricks and mounts
//! follow it. A brick that came is out of sync, and is healed as any that returns.
//!
//! - **The last brick in sync never leaves**, and one that stays must be up.
//! - **No command changes a group while one of its bricks is newer than the records.** `volume recover` comes first.
//! - **A primary steps down before it leaves**, as at its server's stop: it could answer reads for a moment longer. A dead one
//!   loses its place by its lease. A secondary answers nobody, so the transaction alone takes it out.
//! - **A brick that comes has an id of its own**, so that late messages of the old one are ignored. An exception is the
//!   last good copy whose disk was brought to another server: it goes on as what it is.

use super::groups::{add_groups, drop_groups};
use super::health::running_bricks;
use super::placement::{REPLICA_MAX, check_placement, find_brick, find_bricks, place_bricks, release_bricks, take_directory};
use super::recover::{check_removal, examine_volume};
use crate::node::context::{Change, Context, Expect, PEER_ANSWER, exists, is_refusal, unchanged};
use crate::protocol::{Ask, Taken};
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus, brick_key, group_key, node_key, volume_key};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_driver::task;
use serde_json::{Value, json};
use std::time::Duration;

/// How long a primary may take to step down, or the others to notice that it is dead.
const STEP_DOWN: Duration = Duration::from_secs(15);
/// The timeout of a request to step down.
const LEAVES: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_millis(100);

/// The last records of a volume's replaced bricks are below this key. Until a replacement is healed, they may have the only other copy.
pub fn replaced_bricks(volume_id: &str) -> String {
    format!("replaced-brick/{volume_id}")
}

/// What becomes of a volume's bricks.
pub struct Regroup<'a> {
    pub volume: &'a str,
    /// The bricks to remove.
    pub gone: &'a [BrickId],
    /// The bricks that replace them. One that is also in `gone` keeps its identity, and gets a new record.
    pub come: &'a [BrickRecord],
    /// The last one in sync may be among those that keep their identity.
    pub last: bool,
}

/// A group that is to change.
struct Step<'a> {
    group: usize,
    config: &'a GroupConfig,
    next: GroupConfig,
}

/// What becomes of each group that a brick leaves or comes to.
fn steps<'a>(view: &'a ClusterView, volume: &VolumeRecord, wanted: &Regroup<'_>) -> Result<Vec<Step<'a>>> {
    let (mut steps, mut found) = (Vec::new(), 0);
    for group in volume.group_numbers() {
        let config = view.group(&volume.name, group).context("the record of a replica group is missing")?;
        let gone: Vec<BrickId> = wanted.gone.iter().copied().filter(|b| config.members.contains(b)).collect();
        let come: Vec<BrickId> = wanted.come.iter().filter(|b| b.group == group).map(|b| b.id).collect();
        found += gone.len();
        if gone.is_empty() && come.is_empty() {
            continue;
        }
        let next = match config.regrouped(&gone, &come) {
            Some(next) => next,
            None if wanted.last => config.clone(),
            None => bail!("{}", last_copy(view, &volume.name, &gone)),
        };
        steps.push(Step { group, config, next });
    }
    ensure!(found == wanted.gone.len(), "another command has changed the bricks of volume {}; try again", volume.name);
    Ok(steps)
}

fn last_copy(view: &ClusterView, volume: &str, gone: &[BrickId]) -> String {
    let names: Vec<String> = gone.iter().filter_map(|b| view.bricks.get(b)).map(ToString::to_string).collect();
    format!(
        "the last good copy would be lost: only {} is in sync. Keep its server up (or start it) until \
         `brickraft volume heal {volume} info` shows another one in sync, and try again; \
         `brickraft volume add-brick {volume} replica N HOST:/DIR` adds one. If its disk is lost, `brickraft volume recover {volume}` \
         shows what is left",
        names.join(", ")
    )
}

/// Changes the bricks of a volume.
pub async fn regroup(cx: &Context, wanted: &Regroup<'_>) -> Result<()> {
    let asked = brickraft_driver::now();
    loop {
        let Some(held_up) = regroup_once(cx, &cx.cluster.read().await?, wanted, None).await? else { return Ok(()) };
        ensure!(brickraft_driver::since(asked) < STEP_DOWN, held_up);
        task::sleep(PAUSE).await;
    }
}

/// One attempt, based on `view`. `also` joins the transaction. Returns why nothing was changed, if a later attempt may succeed.
pub async fn regroup_once(
    cx: &Context,
    view: &ClusterView,
    wanted: &Regroup<'_>,
    also: Option<(Expect, Change)>,
) -> Result<Option<String>> {
    let volume = exists(view, wanted.volume)?;
    let steps = steps(view, volume, wanted)?;
    if let Some(why) = blocker(cx, view, volume, wanted.gone, &steps).await? {
        return Ok(Some(why));
    }
    let mut transaction = transaction(view, volume, wanted, &steps);
    transaction.extend(also);
    let is_committed = cx.cluster.commit(&transaction.0, transaction.1).await?;
    Ok((!is_committed).then(|| format!("volume {} is being changed by another command; try again", wanted.volume)))
}

/// Why the bricks cannot leave just now. Asks a primary among them to step down.
async fn blocker(cx: &Context, view: &ClusterView, volume: &VolumeRecord, gone: &[BrickId], steps: &[Step<'_>]) -> Result<Option<String>> {
    for Step { config, next, .. } in steps {
        let leaves = config.members.iter().any(|b| gone.contains(b));
        if volume.status != VolumeStatus::Started || !leaves || next == *config {
            continue;
        }
        if gone.contains(&config.primary) {
            let primary = view.bricks.get(&config.primary).context("the group's primary is not known")?;
            let _ = cx.ask_node::<Value>(view, primary.node, Ask::BrickLeave { brick: primary.id }, LEAVES).await;
            return Ok(Some(format!("{primary} is the primary and has not stepped down; try again")));
        }
        let running = running_bricks(cx, view, next.in_sync.clone()).await;
        if !running.values().any(|b| b.error.is_none() && next.holds(b.id, b.incarnation)) {
            let name = &volume.name;
            return Ok(Some(format!("no other good copy of volume {name} is up (brickraft volume status {name})")));
        }
    }
    Ok(None)
}

fn transaction(view: &ClusterView, volume: &VolumeRecord, wanted: &Regroup<'_>, steps: &[Step<'_>]) -> (Vec<Expect>, Vec<Change>) {
    let mut volume = volume.clone();
    for step in steps {
        volume.groups[step.group].clone_from(&step.next.members);
        // All groups have as many copies, so all change together where that changes.
        volume.replica = step.next.members.len();
    }

    let group_key = |step: &Step<'_>| group_key(wanted.volume, step.group);
    let mut expect = vec![unchanged(view, &volume_key(wanted.volume))];
    expect.extend(steps.iter().map(|step| unchanged(view, &group_key(step))));
    // Its server must not be detached meanwhile.
    expect.extend(wanted.come.iter().map(|b| unchanged(view, &node_key(b.node))));
    let stays = |brick: &BrickId| steps.iter().any(|step| step.next.members.contains(brick));
    let mut changes = vec![Change::put_volume(&volume)];
    changes.extend(steps.iter().map(|step| Change::put(group_key(step), &step.next)));
    changes.extend(wanted.gone.iter().filter(|b| !stays(b)).map(|b| Change::Delete(brick_key(*b))));
    changes.extend(wanted.come.iter().map(|b| Change::put(brick_key(b.id), b)));
    let replaced = wanted.gone.iter().filter(|b| !stays(b) && !wanted.come.is_empty()).filter_map(|b| view.bricks.get(b));
    changes.extend(replaced.map(|b| Change::put(format!("{}/{:016x}", replaced_bricks(&volume.id), b.id), b)));
    (expect, changes)
}

/// Has a server make a brick of its directory, or take back the one that is there; then the volume has it in the place of
/// `old`. The last good copy may come back with its disk, when its own server is gone.
pub async fn put_in_place(cx: &Context, old: &BrickRecord, mut new: BrickRecord, force: bool) -> Result<()> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, &old.volume)?;
    let config = view.group(&old.volume, old.group).context("the record of a replica group is missing")?;
    let is_last = config.in_sync == [old.id];
    let is_lost = is_last && !cx.is_up(&view, old.node).await;
    ensure!(!is_last || is_lost, last_copy(&view, &old.volume, &[old.id]));
    new.group = old.group;
    let taken = match take_directory(cx, &view, volume, &new, is_last.then_some(old.id), force).await {
        Ok(taken) => taken,
        Err(e) if is_last => bail!("{} ({e:#})", last_copy(&view, &old.volume, &[old.id])),
        Err(e) => return Err(e.context(new.to_string())),
    };
    (new.id, new.on_root) = (taken.brick, taken.on_root);
    let come = [new];
    let done = regroup(cx, &Regroup { volume: &old.volume, gone: &[old.id], come: &come, last: is_last }).await;
    if is_refusal(&done) && !taken.was_there {
        release_bricks(cx, &view, &volume.id, &come).await;
    }
    done
}

pub async fn replace_brick(cx: &Context, name: &str, old: &str, new: &str) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let old = find_brick(cx, &view, volume, old).await?;
    check_removal(cx, &view, volume, &[old.id]).await?;
    let mut new = place_bricks(cx, &view, name, &[new.to_owned()]).await?;
    let new = new.pop().context("no new brick given")?;
    put_in_place(cx, &old, new, true).await?;
    Ok(json!({}))
}

/// `start`: the brick stops, and its disk can be taken out. Else it begins again in the same directory, with what is there.
pub async fn reset_brick(cx: &Context, name: &str, brick: &str, start: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let brick = find_brick(cx, &view, volume, brick).await?;
    check_removal(cx, &view, volume, &[brick.id]).await?;
    let change = |reset| [BrickRecord { reset, ..brick.clone() }];
    if !brick.reset {
        regroup(cx, &Regroup { volume: name, gone: &[brick.id], come: &change(true), last: false }).await?;
    }
    if start {
        return Ok(json!({}));
    }
    let take = Ask::BrickTake { volume: volume.id.clone(), brick: brick.id, only: None, path: brick.path.clone(), force: true };
    cx.ask_node::<Taken>(&view, brick.node, take, PEER_ANSWER).await.with_context(|| brick.to_string())?;
    regroup(cx, &Regroup { volume: name, gone: &[brick.id], come: &change(false), last: false }).await?;
    Ok(json!({}))
}

pub async fn add_brick(cx: &Context, name: &str, replica: Option<usize>, bricks: &[String], force: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let numbers: Vec<usize> = volume.group_numbers().collect();
    let (have, groups) = (volume.replica, numbers.len());
    ensure!(!bricks.is_empty(), "no bricks named");
    let Some(replica) = replica.filter(|n| *n != have) else { return add_groups(cx, name, bricks, force).await };
    ensure!(
        replica > have,
        "volume {name} has {have} copies already; `brickraft volume remove-brick {name} replica {replica} ...` lowers that"
    );
    ensure!(replica <= REPLICA_MAX, "replica count should be from 1 to {REPLICA_MAX}");
    let each = replica - have;
    ensure!(
        bricks.len() == each * groups,
        "replica {replica} needs {} more bricks in addition to the existing {}, but {} were given",
        each * groups,
        have * groups,
        bricks.len()
    );
    examine_volume(cx, &view, volume).await?;
    let mut come = place_bricks(cx, &view, name, bricks).await?;
    come.iter_mut().enumerate().for_each(|(at, brick)| brick.group = numbers[at / each]);
    let all: Vec<BrickRecord> = view.bricks.values().filter(|b| b.volume == name).chain(&come).cloned().collect();
    check_placement(cx, &view, &all, force)?;
    let mut made = Vec::new();
    let mut failed = None;
    for brick in &mut come {
        match take_directory(cx, &view, volume, brick, None, force).await {
            Ok(taken) => {
                brick.on_root = taken.on_root;
                made.extend((!taken.was_there).then(|| brick.clone()));
            }
            Err(e) => failed = failed.or_else(|| Some(e.context(brick.to_string()))),
        }
    }
    let done = match failed {
        Some(e) => Err(e),
        None => regroup(cx, &Regroup { volume: name, gone: &[], come: &come, last: false }).await,
    };
    if is_refusal(&done) {
        release_bricks(cx, &view, &volume.id, &made).await;
    }
    done.map(|()| json!({}))
}

pub async fn remove_brick(cx: &Context, name: &str, replica: Option<usize>, bricks: &[String]) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let have = volume.replica;
    let gone = find_bricks(cx, &view, volume, bricks).await?;
    let is_whole = |group: &Vec<BrickId>| !group.is_empty() && group.iter().all(|brick| gone.contains(brick));
    if volume.group_numbers().count() > 1 && replica.is_none_or(|n| n == have) && volume.groups.iter().any(is_whole) {
        return drop_groups(cx, &view, volume, &gone).await;
    }
    let mut each = volume.groups.iter().filter(|group| !group.is_empty()).map(|group| group.iter().filter(|b| gone.contains(b)).count());
    let first = each.next().unwrap_or_default();
    ensure!(
        each.all(|n| n == first),
        "volume {name} has {} replica groups: name the same number of bricks from each (`brickraft volume info {name}`), or move \
         whole groups away: `brickraft volume remove-brick {name} HOST:/DIR... start`",
        volume.group_numbers().count()
    );
    let left = have - first;
    ensure!(left > 0, "cannot remove all bricks of volume {name}; `brickraft volume delete {name}` deletes the volume");
    let said = format!("removing these bricks leaves {left} of {have} copies; specify `replica {left}` to confirm");
    ensure!(replica == Some(left), "{}", replica.map_or_else(|| said.clone(), |n| format!("replica {n} is wrong: {said}")));
    let gone: Vec<BrickId> = gone.into_iter().collect();
    check_removal(cx, &view, volume, &gone).await?;
    regroup(cx, &Regroup { volume: name, gone: &gone, come: &[], last: false }).await?;
    Ok(json!({}))
}
