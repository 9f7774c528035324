//! `volume status`, `heal`, `scrub`, `check`, `profile` and `top`.

use crate::node::context::{Context, PEER_ALIVE, PEER_ANSWER, brick_names, check_not_replica, exists, not_started, select, started};
use crate::node::security::who_may_mount;
use crate::profile::{BrickProfile, Profile, What};
use crate::protocol::{Ask, BrickDetail, BrickStatus, ClientStatus, HealReport, RunningBrick, VolumeStatusReport};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Result, ensure};
use brickraft_brick::replica::{AdminRequest, BrickId, SCRUB_REFUSED};
use brickraft_driver::{now, since, task};
use brickraft_volume::check::{Check, Findings};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long `volume scrub` waits for heals and repairs that keep it from starting.
const SCRUB_START: Duration = Duration::from_secs(5);

pub async fn volume_status(cx: &Context, name: Option<&str>) -> Result<Vec<VolumeStatusReport>> {
    let view = cx.cluster.view();
    let volumes = select(&view, name)?;
    if let (Some(name), Some(v)) = (name, volumes.first()) {
        ensure!(v.status == VolumeStatus::Started || name == "all", not_started(name));
    }
    let running = running_bricks(cx, &view, volumes.iter().flat_map(|v| v.groups.concat()).collect()).await;
    let left: BTreeMap<BrickId, u64> = running.values().flat_map(|b| b.entries.iter().copied()).collect();
    let report = |v: VolumeRecord| {
        let config = |g: usize| view.group(&v.name, g).cloned().unwrap_or_default();
        let mut bricks = Vec::new();
        for (g, ids) in v.groups.iter().enumerate() {
            let config = config(g);
            let has_primary = running.get(&config.primary).is_some_and(|b| config.holds(b.id, b.incarnation));
            for name in brick_names(&view, ids.iter().copied()) {
                let here = running.get(&name.id);
                let online = here.is_some_and(|b| b.error.is_none());
                let conflict = here.and_then(|b| b.conflict);
                // An incarnation that the group does not know is not in sync, whatever its predecessor was.
                let in_sync = here.map_or(config.in_sync.contains(&name.id), |b| config.holds(b.id, b.incarnation));
                let state = match (conflict, in_sync) {
                    (None, true) if config.primary == name.id => "primary",
                    (None, true) => "in sync",
                    (None, false) if online && has_primary => "healing",
                    _ => "out of sync",
                };
                let advice = |conflict| format!("it {} (brickraft volume recover {})", crate::survey::describe(conflict), v.name);
                let error = here.and_then(|b| b.error.clone()).or_else(|| conflict.map(advice));
                bricks.push(BrickStatus {
                    name: name.name,
                    id: name.id,
                    online,
                    state: state.into(),
                    pid: here.map(|b| b.pid).filter(|_| online),
                    port: here.map(|b| b.port).filter(|_| online),
                    error,
                    conflict,
                    entries: if matches!(state, "primary" | "in sync") { Some(0) } else { left.get(&name.id).copied() },
                });
            }
        }
        VolumeStatusReport {
            mounts: who_may_mount(v.options()),
            epochs: v.group_numbers().map(|g| config(g).epoch).collect(),
            name: v.name.clone(),
            bricks,
        }
    };
    Ok(volumes.into_iter().filter(|v| v.status == VolumeStatus::Started).map(report).collect())
}

/// The status of all bricks on the servers of these bricks, as far as the servers answer.
pub async fn running_bricks(cx: &Context, view: &ClusterView, bricks: Vec<BrickId>) -> BTreeMap<BrickId, RunningBrick> {
    let answers = cx.ask_servers::<Vec<RunningBrick>>(view, bricks, &Ask::BrickStatus, PEER_ALIVE).await;
    answers.into_iter().flat_map(|(_, bricks)| bricks.unwrap_or_default()).map(|brick| (brick.id, brick)).collect()
}

pub async fn ask_primaries(cx: &Context, name: &str, request: AdminRequest) -> Result<HealReport> {
    let view = cx.cluster.read().await?;
    let volume = started(&view, name)?;
    let (mut groups, asked) = (Vec::new(), now());
    for g in volume.group_numbers() {
        groups.push(loop {
            let info = cx.ask_primary(&view, name, g, request).await?;
            if info.damage.iter().all(|line| line != SCRUB_REFUSED) || since(asked) >= SCRUB_START {
                break info;
            }
            task::sleep(Duration::from_millis(100)).await;
        });
    }
    Ok(HealReport { name: name.to_owned(), bricks: brick_names(&view, volume.groups.concat()), groups })
}

pub async fn volume_scrub(cx: &Context, name: &str) -> Result<HealReport> {
    let report = ask_primaries(cx, name, AdminRequest::Scrub).await?;
    // With one group all names are plain, and the scrub itself compares them.
    if !exists(&cx.cluster.view(), name)?.is_plain() {
        volume_check(cx, name, false).await?;
    }
    Ok(report)
}

/// Starts a check, unless one runs that does as much.
pub async fn volume_check(cx: &Context, name: &str, repair: bool) -> Result<Check> {
    let edit = |volume: &mut VolumeRecord| {
        ensure!(volume.status == VolumeStatus::Started, not_started(name));
        if repair {
            check_not_replica(volume)?;
        }
        let last = volume.check.take().unwrap_or(Check { findings: Some(Findings::default()), ..Check::default() });
        let is_enough = last.findings.is_none() && (last.repair || !repair);
        let check = if is_enough { last } else { Check { number: last.number + 1, repair, ..Check::default() } };
        Ok(volume.check.insert(check).clone())
    };
    cx.cluster.change_volume(name, edit).await
}

/// The mounts of a volume, as far as its servers can be reached.
pub async fn volume_clients(cx: &Context, name: &str) -> Result<Vec<ClientStatus>> {
    let view = cx.cluster.view();
    let volume = started(&view, name)?;
    let ask = Ask::BrickClients { volume: name.to_owned() };
    let answers = cx.ask_servers::<Vec<ClientStatus>>(&view, volume.groups.concat(), &ask, PEER_ALIVE).await;
    Ok(by_session(answers.iter().flat_map(|(_, mounts)| mounts).flatten()))
}

pub async fn volume_detail(cx: &Context, name: Option<&str>) -> Result<Vec<BrickDetail>> {
    let view = cx.cluster.view();
    let mut details = Vec::new();
    for volume in select(&view, name)? {
        let ask = Ask::BrickDetail { volume: volume.name.clone() };
        let answers = BTreeMap::from_iter(cx.ask_servers::<Vec<BrickDetail>>(&view, volume.groups.concat(), &ask, PEER_ANSWER).await);
        for brick in brick_names(&view, volume.groups.concat()) {
            let disk = match view.bricks.get(&brick.id).and_then(|record| answers.get(&record.node)) {
                Some(Ok(found)) => found.iter().find(|b| b.id == brick.id).map_or(Err(String::new()), |b| b.disk.clone()),
                Some(Err(e)) => Err(format!("{e:#}")),
                None => Err(String::new()),
            };
            details.push(BrickDetail { id: brick.id, name: brick.name, disk });
        }
    }
    Ok(details)
}

/// Merges what several servers report about the same mounts.
pub fn by_session<'a>(reports: impl Iterator<Item = &'a ClientStatus>) -> Vec<ClientStatus> {
    let mut mounts: BTreeMap<u64, ClientStatus> = BTreeMap::new();
    for report in reports {
        mounts.entry(report.session).and_modify(|known| known.add(report)).or_insert_with(|| report.clone());
    }
    mounts.into_values().collect()
}

/// Asks the servers of a volume's bricks.
pub async fn volume_profile(cx: &Context, name: &str, what: What) -> Result<Profile> {
    let view = cx.cluster.view();
    let volume = started(&view, name)?;
    let bricks = brick_names(&view, volume.groups.concat());
    let (mut known, mut silent) = (BTreeMap::new(), BTreeMap::new());
    for node in view.servers_of(bricks.iter().map(|brick| brick.id)) {
        let ask = Ask::BrickProfile { volume: name.to_owned(), what };
        match cx.ask_node::<Profile>(&view, node, ask, PEER_ANSWER).await {
            Ok(told) => known.extend(told.bricks.into_iter().map(|brick| (brick.name.clone(), brick))),
            Err(e) => drop(silent.insert(node, format!("{e:#}"))),
        }
    }
    let mut of = |id: BrickId, name: String| {
        let why = view.bricks.get(&id).and_then(|brick| silent.get(&brick.node)).cloned();
        let error = Some(why.unwrap_or_else(|| "its server has not loaded it yet".to_owned()));
        known.remove(&name).unwrap_or(BrickProfile { name, error, ..BrickProfile::default() })
    };
    let bricks: Vec<BrickProfile> = bricks.into_iter().map(|brick| of(brick.id, brick.name)).collect();
    let mut told = bricks.iter().filter(|brick| brick.error.is_none()).peekable();
    let any = told.peek().is_some();
    match what {
        What::Start => ensure!(!any || told.any(|brick| !brick.was_started), "Profile on Volume {name} is already started"),
        What::Stop => ensure!(!any || told.any(|brick| brick.was_started), "Profile on Volume {name} is already stopped"),
        _ => {}
    }
    Ok(Profile { bricks })
}
