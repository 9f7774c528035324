//! What `status` and `pool spare list` show of racks and spares.

use super::plan::{Facts, Fault, Health, Lost, plan};
use super::spread::Rule;
use crate::pool::{Loss, PoolRecord, PoolReport, Spare, SpareStatus};
use crate::records::ClusterView;
use crate::survey::{Brick, BrickState, Disk, Server, Survey};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Any server can report, since this runs the leader's planner on the survey's facts.
pub fn report(view: &ClusterView, survey: &Survey) -> PoolReport {
    let (pool, facts) = (&view.pool, facts(view, survey));
    let mut racks: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let rack = |server: &Server| (!pool.racks.is_empty()).then(|| pool.rack(server.id).unwrap_or("none").to_owned());
    for (rack, server) in survey.servers.iter().filter_map(|server| Some((rack(server)?, server))) {
        racks.entry(rack).or_default().push(server.host.clone());
    }
    let disk = |server: &Server, disk: Option<&Disk>| {
        Some(format!("{}:{}", server.host, disk.and_then(|disk| disk.room.as_ref()).map_or("(unknown)", |room| &room.device)))
    };
    let losses = [
        worst_loss(view, survey, "disk", &disk),
        worst_loss(view, survey, "server", &|server, _| Some(server.host.clone())),
        worst_loss(view, survey, "rack", &|server, _| rack(server)),
    ];
    PoolReport {
        racks,
        spares: pool.spares.iter().filter(|spare| facts.servers.contains(&spare.node)).map(|s| spare_status(view, &facts, s)).collect(),
        delays: pool.delays,
        history: pool.history.clone(),
        losses: losses.into_iter().flatten().collect(),
        // A pool that uses neither racks nor spares expects no replacement.
        notes: if *pool == PoolRecord::default() { Vec::new() } else { notes(view, survey, &facts) },
    }
}

fn facts(view: &ClusterView, survey: &Survey) -> Facts {
    let health = |copy: &Brick| match copy.state {
        _ if copy.conflict.is_some() => Some(Health::Conflict),
        BrickState::InSync => Some(Health::InSync),
        BrickState::Healing => Some(Health::Healing),
        BrickState::Stopped => Some(Health::Failed),
        BrickState::Away | BrickState::Unknown => None,
    };
    let servers = || survey.servers.iter().filter(|server| view.nodes.contains_key(&server.id));
    let copies = survey.volumes.iter().flat_map(|volume| &volume.groups).flat_map(|group| &group.copies);
    Facts {
        now_s: survey.at,
        servers: servers().map(|server| server.id).collect(),
        silent: servers().filter(|server| !server.answers).map(|server| server.id).collect(),
        bricks: copies.filter_map(|copy| Some((copy.id, health(copy)?))).collect(),
    }
}

fn spare_status(view: &ClusterView, facts: &Facts, spare: &Spare) -> SpareStatus {
    let volume = |id: &str| view.volumes.values().find(|volume| volume.id == id).map_or("a deleted volume", |volume| &volume.name);
    let state = match (spare.fault.as_ref().or(spare.error.as_ref()), &spare.reserved_for) {
        _ if !facts.is_available(view, spare.node) => "unavailable".into(),
        (Some(error), _) => format!("failed: {error}"),
        (None, Some(id)) => format!("reserved for {}", volume(id)),
        (None, None) => "free".into(),
    };
    SpareStatus { name: spare.to_string(), rack: view.pool.rack(spare.node).map(String::from), state }
}

fn notes(view: &ClusterView, survey: &Survey, facts: &Facts) -> Vec<String> {
    let pool = &view.pool;
    let describe = |Lost { brick, fault, spares }| match (spares, fault) {
        (Err(obstacle), _) => format!("{brick} is not being replaced: {obstacle}"),
        (Ok(_), Fault::Disk(_)) => format!("{brick} will be replaced when its disk has failed for {} s", pool.delays.failed_disk_s),
        (Ok(_), Fault::Server(_)) => {
            format!("{brick} will be replaced when its server has been silent for {} s", pool.delays.silent_server_s)
        }
    };
    // 0.1.0 does not report its machine.
    let is_old = |s: &Server| s.machine.as_ref().is_none_or(|m| ["0.1.", "0.2.", "0.3."].iter().any(|old| m.version.starts_with(old)));
    let planned = match survey.servers.iter().find(|server| server.leader && server.answers && is_old(server)) {
        Some(leader) => Err(format!("the store's leader {} runs an older release; upgrade it", leader.host)),
        None => plan(view, facts),
    };
    let mut notes = match planned {
        Ok(lost) => lost.into_iter().map(describe).collect(),
        Err(why) => vec![format!("Automatic replacement is paused: {why}")],
    };
    let spares = pool.spares.iter().filter(|spare| facts.servers.contains(&spare.node));
    notes.extend(spares.clone().filter_map(|spare| Some(format!("The spare {spare} is not ready: {}", spare.fault.as_ref()?))));
    notes.extend(spares.filter_map(|spare| Some(format!("The spare {spare} could not be used: {}", spare.error.as_ref()?))));
    for server in survey.servers.iter().filter(|server| pool.is_in_maintenance(server.id, survey.at)) {
        let minutes = (pool.maintenance[&server.id] - survey.at).div_ceil(60);
        notes.push(format!("{} is in maintenance for another {minutes} min", server.host));
    }
    let rule = Rule::new(pool, facts.servers.iter().copied());
    notes.extend(view.volumes.values().filter_map(|v| rule.rack_violation(v.groups.iter().flatten().filter_map(|id| view.bricks.get(id)))));
    notes
}

/// The failure domain whose loss would cost most. `domain` names the one that a server's disk belongs to.
fn worst_loss(view: &ClusterView, survey: &Survey, kind: &str, domain: &dyn Fn(&Server, Option<&Disk>) -> Option<String>) -> Option<Loss> {
    let mut losses: BTreeMap<String, Loss> = BTreeMap::new();
    let outside = |all: &[String], name: &String| all.iter().filter(|other| *other != name).count();
    let voters = || survey.servers.iter().filter(|server| server.voter);
    let votes: Vec<String> = voters().filter(|s| s.answers).filter_map(|s| domain(s, s.machine.as_ref().map(|m| &m.data))).collect();
    for name in &votes {
        losses.entry(name.clone()).or_default().loses_majority = 2 * outside(&votes, name) <= voters().count();
    }
    let servers: BTreeMap<_, _> = survey.servers.iter().map(|server| (server.id, server)).collect();
    for (volume, group) in survey.volumes.iter().flat_map(|volume| volume.groups.iter().map(move |group| (volume, group))) {
        // The bricks of a stopped volume do not report, so the records decide.
        let good = group.copies.iter().filter(|c| c.state == BrickState::InSync || (c.state == BrickState::Unknown && c.complete));
        let good: Vec<String> = good.filter_map(|c| domain(servers.get(&view.bricks.get(&c.id)?.node)?, c.disk.as_ref())).collect();
        for name in &good {
            let (loss, left) = (losses.entry(name.clone()).or_default(), outside(&good, name));
            if loss.copies_left.is_none_or(|fewest| left < fewest) {
                (loss.copies_left, loss.volumes) = (Some(left), Vec::new());
            }
            if loss.copies_left == Some(left) && loss.volumes.last() != Some(&volume.name) {
                loss.volumes.push(volume.name.clone());
            }
        }
    }
    let cost = |loss: &Loss| (loss.copies_left == Some(0), loss.loses_majority, loss.copies_left.map(Reverse), loss.volumes.len());
    let (name, loss) = losses.into_iter().rev().max_by_key(|(_, loss)| cost(loss))?;
    Some(Loss { kind: kind.into(), name, ..loss })
}
