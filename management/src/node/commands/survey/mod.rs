//! What a server knows of the whole cluster, for `brickraft status`: it asks all others at once, and joins what they say with the records.

mod etcd;
pub(crate) mod host;
pub(crate) mod jobs;
mod releases;
pub(crate) mod snapshots;

pub use crate::node::context::clock::clock_s;
pub use etcd::survey_etcd;

use super::health::by_session;
use super::quorum;
use crate::node::context::{Context, Network, ask_over, clock_us};
use crate::node::security::{Keys, disclose, is_secure};
use crate::protocol::{Ask, AskError};
use crate::records::{BrickRecord, ClusterView, NodeRecord, VolumeRecord, VolumeStatus};
use crate::survey::{Brick, BrickState, ClockDifference, Group, Host, HostBrick, Move, Server, Survey, Volume, describe, plain};
use anyhow::Result;
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_driver::task;
use brickraft_engine::member::MemberHandle;
use brickraft_engine::raft::Membership;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::jobs::JobStatus;
use brickraft_management_protocol::internal::status::ClusterStatus;
use futures_util::future::join;
use host::{HostSurveyor, member_name};
use serde_json::{Value, from_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long the other servers have, all at the same time, so that an answer goes out within a second whoever is away.
const OTHERS: Duration = Duration::from_millis(800);

/// The field beside those of a [`Host`] that has its services. Servers before 0.5.0 send none.
pub(crate) const SERVICES: &str = "services";

/// A server's answer, or why there is none.
struct Answer {
    told: Result<Host, AskError>,
    services: Vec<JobStatus>,
    clock: Option<ClockDifference>,
}

/// Asks another server how it is.
async fn ask(network: Arc<dyn Network>, address: String) -> Answer {
    let began = brickraft_driver::now();
    let answer = timed(&*network, &address, OTHERS).await;
    let left = OTHERS.saturating_sub(brickraft_driver::since(began));
    if answer.told.is_ok() || left < OTHERS / 4 {
        return answer;
    }
    // A wrong clock makes TLS fail. The answer without TLS is not authenticated, so only its clock is used.
    Answer { clock: timed(&*network.anonymous(), &address, left).await.clock, ..answer }
}

/// Asks a server, and compares its clock with ours.
async fn timed(network: &dyn Network, address: &str, timeout: Duration) -> Answer {
    let asked = clock_us();
    let mut answer = ask_over::<Value>(network, address, &Ask::HostSurvey, timeout).await;
    let error_us = clock_us().saturating_sub(asked) / 2;
    let services = answer.as_mut().ok().and_then(|answer| from_value(answer.get_mut(SERVICES)?.take()).ok()).unwrap_or_default();
    let invalid = |e| AskError::Unreachable { address: address.into(), what: format!("invalid response: {e}") };
    let told = answer.and_then(|answer| from_value::<Host>(answer).map_err(invalid));
    // Its clock was read at some time in between.
    let ahead = |host: &Host| host.clock_us.cast_signed() - (asked + error_us).cast_signed();
    let clock = told.as_ref().ok().map(|host| ClockDifference { ahead_us: ahead(host), error_us });
    Answer { told, services, clock }
}

/// The facts and the verdict, for `brickraft status` and the web page.
pub(crate) async fn status(cx: &Context, keys: &Keys, surveyor: &HostSurveyor, may_see_names: bool) -> Result<ClusterStatus> {
    let view = cx.cluster.view();
    let (survey, snapshots) = join(Box::pin(survey_with_load(cx, keys, surveyor)), Box::pin(snapshots::report(cx, None, false))).await;
    let (survey, services) = survey?;
    let jobs = disclose(Vec::from_iter(jobs::recorded(&view).into_iter().chain(jobs::heals(&survey)).chain(services)), may_see_names);
    let others = [quorum::findings(&view), releases::findings(&view, &survey)].concat();
    Ok(ClusterStatus::judged(disclose(survey, may_see_names), disclose(snapshots, may_see_names), jobs, others))
}

/// The whole cluster with each server's load in the last hour, and the servers' services. It uses the last known records, so it works
/// without a majority.
pub(crate) async fn survey_with_load(cx: &Context, keys: &Keys, surveyor: &HostSurveyor) -> Result<(Survey, Vec<JobStatus>)> {
    let view = cx.cluster.view();
    let membership = cx.cluster.member().last_status().membership;
    let others: Vec<NodeRecord> = cx.pool(&view).filter(|n| n.id != cx.node).cloned().collect();
    let asked: Vec<_> = others.iter().map(|n| (n.id, task::spawn(ask(cx.network.clone(), n.address.clone())))).collect();
    let ours = Answer { told: Ok(surveyor.host_survey().await?), services: surveyor.services(), clock: None };
    let mut answers = BTreeMap::from([(cx.node, ours)]);
    for (id, answer) in asked {
        answers.insert(id, answer.await?);
    }
    let mut services = BTreeMap::from_iter(answers.iter_mut().map(|(id, answer)| (*id, std::mem::take(&mut answer.services))));
    let mut servers: Vec<Server> = membership.ids().map(|id| surveyed_server(cx, &view, &membership, id, answers.remove(&id))).collect();
    // Whoever knows of the latest term knows the leader.
    let latest = servers.iter().filter_map(|s| s.machine.as_ref()).max_by_key(|m| (m.term, m.leader.is_some()));
    let leader = latest.and_then(|m| m.leader);
    servers.iter_mut().for_each(|s| s.leader = Some(s.id) == leader);
    servers.sort_by(|a, b| a.host.cmp(&b.host));
    let unsupported = view.unsupported.keys().map(|name| unsupported_volume(&view, name, &servers));
    let volumes = view.volumes.values().map(|v| volume(&view, v, &servers)).chain(unsupported).collect();
    let services = servers.iter().filter(|server| server.machine.is_some()).flat_map(|server| {
        services.remove(&server.id).into_iter().flatten().map(|job| JobStatus { server: Some(server.host.clone()), ..job })
    });
    let services = services.collect();
    Ok((Survey { at: clock_s(), secure: is_secure(&view, keys), servers, volumes, alarms: alarms(cx.cluster.member()) }, services))
}

fn surveyed_server(cx: &Context, view: &ClusterView, membership: &Membership, id: NodeId, answer: Option<Answer>) -> Server {
    let mut known = member(membership, id, cx.node);
    if let Some(node) = view.nodes.get(&id) {
        (known.host, known.address) = (node.host.clone(), node.address.clone());
    }
    match answer {
        None => Server { why: Some("it has not registered its address yet".into()), ..known },
        Some(Answer { told: Ok(machine), .. }) if machine.member.as_ref().is_some_and(|member| *member != member_name(cx, id)) => {
            Server { replaced: true, why: Some("the server at that address is not a member of this cluster".into()), ..known }
        }
        Some(Answer { told: Ok(machine), clock, .. }) => Server { answers: true, machine: Some(machine), clock, ..known },
        Some(Answer { told: Err(AskError::Unreachable { what, .. }), clock, .. }) => Server { why: Some(plain(&what)), clock, ..known },
        Some(Answer { told: Err(e), clock, .. }) => Server { answers: true, why: Some(e.to_string()), clock, ..known },
    }
}

/// A server, by the membership alone.
fn member(membership: &Membership, id: NodeId, local: NodeId) -> Server {
    let info = membership.info(id).cloned().unwrap_or_default();
    Server {
        id,
        host: if info.name.is_empty() { format!("{:016x}", id.0) } else { info.name },
        peer_urls: info.peer_urls,
        client_urls: info.client_urls,
        local: id == local,
        voter: membership.is_voter(id),
        ..Server::default()
    }
}

fn alarms(member: &MemberHandle) -> BTreeSet<String> {
    member.store().alarms().into_iter().map(|alarm| alarm.kind.name().to_owned()).collect()
}

/// A replica group, with what the servers say of it.
fn group(view: &ClusterView, config: &GroupConfig, bricks: &[BrickId], servers: &[Server]) -> Group {
    let told = |id: BrickId| machines(servers).flat_map(|m| &m.bricks).find(|b| b.id == id);
    // After a change of primary the one before may not know yet that it is over.
    let primary = bricks.iter().filter_map(|&id| told(id)).find(|b| b.serves && (b.id == config.primary));
    let copies = bricks.iter().map(|&id| copy((view, config), id, told(id), primary, servers)).collect();
    let others = bricks.iter().filter_map(|&id| told(id)).filter(|b| primary.is_none_or(|p| p.id != b.id));
    let on_host = |brick: &HostBrick, line: &String| match view.bricks.get(&brick.id) {
        Some(record) if [brickraft_brick::store::SET_ASIDE, brickraft_brick::store::HELD].iter().any(|start| line.starts_with(start)) => {
            format!("{line} (brick {record})")
        }
        _ => line.clone(),
    };
    let damage = others.chain(primary).flat_map(|b| b.damage.iter().map(move |line| on_host(b, line))).collect();
    Group { serves: primary.is_some(), copies, damage }
}

/// A volume whose format level is too new for this server. Its bricks here report that as their error.
fn unsupported_volume(view: &ClusterView, name: &str, servers: &[Server]) -> Volume {
    let numbers: BTreeSet<usize> = view.bricks.values().filter(|brick| brick.volume == name).map(|brick| brick.group).collect();
    let groups = numbers.into_iter().filter_map(|g| view.group(name, g)).map(|config| group(view, config, &config.members, servers));
    Volume { name: name.to_owned(), started: true, groups: groups.collect(), ..Volume::default() }
}

/// A volume, with what the servers say of it.
fn volume(view: &ClusterView, record: &VolumeRecord, servers: &[Server]) -> Volume {
    let group = |g: usize| group(view, &view.group(&record.name, g).cloned().unwrap_or_default(), &record.groups[g], servers);
    let started = record.status == VolumeStatus::Started;

    Volume {
        name: record.name.clone(),
        started,
        groups: record.group_numbers().map(group).collect(),
        mounts: by_session(machines(servers).flat_map(|m| &m.mounts).filter(|m| m.volume == record.name).flat_map(|m| &m.clients)),
        check: record.check.clone(),
        rebalance: record.rebalance.as_ref().map(|rebalance| {
            let leaving = rebalance.emptied.iter().filter_map(|g| record.groups.get(*g)).flatten();
            Move::of(rebalance, leaving.filter_map(|id| view.bricks.get(id)).map(BrickRecord::to_string).collect())
        }),
    }
}

fn machines(servers: &[Server]) -> impl Iterator<Item = &Host> {
    servers.iter().filter_map(|s| s.machine.as_ref())
}

/// One copy: by the records, by its server, and by its group's primary.
fn copy(
    (view, config): (&ClusterView, &GroupConfig),
    id: BrickId,
    told: Option<&HostBrick>,
    primary: Option<&HostBrick>,
    servers: &[Server],
) -> Brick {
    let record = view.bricks.get(&id);
    let server = record.and_then(|b| servers.iter().find(|s| s.id == b.node));
    let incarnation = told.and_then(|b| b.incarnation);
    let conflict = told.and_then(|b| b.conflict);
    let state = match (server, told) {
        (Some(server), _) if !server.answers => BrickState::Away,
        // It was removed from the members, and its bricks were not.
        (None, _) => BrickState::Away,
        (Some(_), None) => BrickState::Unknown,
        (Some(_), Some(_)) => match incarnation {
            None => BrickState::Stopped,
            Some(_) if conflict.is_some() => BrickState::Stopped,
            Some(incarnation) if config.holds(id, incarnation) => BrickState::InSync,
            Some(_) => BrickState::Healing,
        },
    };
    Brick {
        id,
        name: record.map_or_else(|| format!("{id:016x}"), BrickRecord::to_string),
        host: record.map(|b| server.map_or(&b.host, |s| &s.host).clone()).unwrap_or_default(),
        state,
        complete: config.in_sync.contains(&id),
        why: conflict.map(|conflict| format!("it {}", describe(conflict))).or_else(|| told.and_then(|b| b.why.clone())),
        conflict,
        waiting: state == BrickState::Healing && primary.is_none(),
        server_removed: server.is_none_or(|s| s.replaced),
        rotten: told.filter(|b| b.incarnation.is_some()).map(|b| b.rotten),
        heal: primary.filter(|_| conflict.is_none()).and_then(|p| p.heals.iter().find(|h| h.brick == id)).cloned(),
        disk: told.map(|b| b.disk.clone()),
    }
}
