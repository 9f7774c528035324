//! From examined bricks and the store's records to the records that the volume should have.

use super::group::{Candidate, Group, last_change};
use super::label::without_progress;
use super::placement::reconcile;
use super::{Action, BrickReport, Examined, Label, Report};
use crate::records::{BrickRecord, BucketTable, ClusterView, NodeRecord, VolumeRecord, VolumeStatus};
use anyhow::{Context, Result, bail, ensure};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::level::UnsupportedLevel;
use brickraft_volume::rebalance::{Rebalance, RebalanceState};
use std::collections::BTreeMap;

/// A directory that the administrator, the store or a label names.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    /// `HOST:/DIR`.
    pub name: String,
    /// The server that has it now; `None` if that is not in the cluster.
    pub node: Option<NodeId>,
    pub host: String,
    pub path: String,
    /// The brick that the records expect there; `None` if the administrator named it.
    pub expected: Option<BrickId>,
    /// The administrator named it as a source.
    pub chosen: bool,
    /// What is there, or why that is not known.
    pub disk: Result<Examined, String>,
}

/// The records that a volume should have.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub report: Report,
    pub volume: VolumeRecord,
    pub bricks: Vec<BrickRecord>,
    /// Only those that change.
    pub configs: BTreeMap<usize, GroupConfig>,
    /// Servers of bricks that the store does not know, so that `peer probe` and `peer replace` can give them successors.
    pub servers: Vec<NodeRecord>,
    /// Bricks that must give up changes.
    pub overwritten: Vec<BrickId>,
    /// The store's session of geo-replication is from before the volume changed its role.
    pub ends_session: bool,
}

/// The bricks of one volume, and what the store has of it.
struct Evidence<'a> {
    name: &'a str,
    view: &'a ClusterView,
    found: &'a [Found],
    disks: Vec<(&'a Found, &'a Examined)>,
}

/// Decides what the records of volume `name` should be.
///
/// # Errors
/// No copy was found, or the directories do not belong together.
pub(crate) fn plan(name: &str, view: &ClusterView, found: &[Found]) -> Result<Recovery> {
    view.check_supported(name)?;
    for Found { name, disk, .. } in found {
        // Such a brick is not missing, and may have the newest data.
        if let Some(why) = disk.as_ref().err().filter(|why| UnsupportedLevel::is_in(why)) {
            bail!("{name}: {why}");
        }
    }
    let evidence = Evidence::new(name, view, found)?;
    let stored = view.volumes.get(name);
    let outdated = stored.is_none() || evidence.disks.iter().any(|(_, disk)| evidence.is_ahead(disk));
    let mut base = evidence.newest_record(outdated)?;
    for level in evidence.labels().into_iter().map(|label| &label.volume).chain(stored).filter_map(VolumeRecord::recorded_level) {
        base.raise_format_level(level.supported()?);
    }
    let mut recovery = Recovery {
        report: Report::default(),
        volume: base.clone(),
        bricks: Vec::new(),
        configs: BTreeMap::new(),
        servers: Vec::new(),
        overwritten: Vec::new(),
        ends_session: view.geo.contains_key(&base.id) && stored.is_some_and(|old| old.geo_state().is_some() != base.geo_state().is_some()),
    };
    let mut gates = BTreeMap::new();
    for number in base.group_numbers() {
        gates.extend(evidence.plan_group(&base, number, &mut recovery)?.map(|gate| (number, gate)));
    }
    if outdated || !recovery.configs.is_empty() {
        evidence.plan_placement(&gates, &mut recovery);
    }
    let Recovery { report, volume, bricks, configs, ends_session, .. } = &mut recovery;
    if *ends_session {
        let state = if volume.geo_state().is_some() { "read-only" } else { "writable" };
        report.notes.push(format!(
            "its role in geo-replication has changed since the store's records were saved. It stays {state}, and its session ends; \
             docs/geo-replication.md says how to connect the sites again"
        ));
    }
    volume.replica = volume.groups.iter().map(Vec::len).max().unwrap_or(1);
    let is_right = |brick: &BrickRecord| view.bricks.get(&brick.id) == Some(brick);
    report.changes = stored != Some(volume) || !configs.is_empty() || !bricks.iter().all(is_right);
    if report.changes && volume.status != VolumeStatus::Started {
        volume.status = VolumeStatus::Started;
        report.notes.push("the volume will be started".into());
    }
    if stored.into_iter().flat_map(VolumeRecord::configured_options).ne(volume.configured_options()) {
        let options: Vec<String> = volume.configured_options().map(|(name, value)| format!("{name} {value}")).collect();
        report.notes.push(format!("options, from the bricks: {}", if options.is_empty() { "none".into() } else { options.join(", ") }));
    }
    Ok(recovery)
}

impl<'a> Evidence<'a> {
    fn new(name: &'a str, view: &'a ClusterView, found: &'a [Found]) -> Result<Self> {
        let all = || found.iter().filter_map(|found| Some((found, found.disk.as_ref().ok()?)));
        let id = view.volumes.get(name).map(|volume| &volume.id).or_else(|| all().next().map(|(_, disk)| &disk.volume));
        let mut disks: Vec<(&Found, &Examined)> = Vec::new();
        for (at, disk) in all() {
            let other_name = disk.label.as_ref().map(|label| &label.volume.name).filter(|labelled| *labelled != name);
            let other_name = other_name.or_else(|| view.volumes.values().find(|v| v.id == disk.volume && v.name != name).map(|v| &v.name));
            if Some(&disk.volume) != id || other_name.is_some() {
                let other = other_name.map_or_else(|| format!("another volume (id {})", disk.volume), |other| format!("volume {other}"));
                let is_namesake = other_name.is_none() && disk.label.is_some() && view.volumes.contains_key(name);
                let advice = format!(
                    "; if {name} was deleted and created again after the backup, stop and delete the old {name} first. Its files stay on disk"
                );
                ensure!(
                    at.expected.is_some(),
                    "{} is a brick of {other}, not of {name}{}",
                    at.name,
                    if is_namesake { &advice } else { "" }
                );
                continue;
            }
            if let Some((first, _)) = disks.iter().find(|(_, first)| first.brick == disk.brick) {
                bail!("{} and {} are copies of the same brick; move the one that you do not want out of the way", first.name, at.name);
            }
            disks.push((at, disk));
        }
        if !disks.iter().any(|(_, disk)| disk.has_data()) {
            let why = |found: &Found| {
                format!("\n  {}: {}", found.name, found.disk.as_ref().err().map_or("holds no data of this volume", |why| why))
            };
            bail!(
                "no copy of volume {name} was found. Name a brick on a server of this cluster: brickraft volume recover {name} HOST:/DIR{}",
                found.iter().map(why).collect::<String>()
            );
        }
        Ok(Self { name, view, found, disks })
    }

    fn is_ahead(&self, disk: &Examined) -> bool {
        let stored = self.view.volumes.get(self.name).map_or(0, |volume| volume.buckets.version);
        self.view.bricks.get(&disk.brick).is_some_and(|record| disk.is_ahead_of(record, self.view))
            || disk.label.as_ref().is_some_and(|label| label.volume.buckets.version > stored)
    }

    /// The newest first.
    fn labels(&self) -> Vec<&'a Label> {
        let mut labels: Vec<_> = self.disks.iter().filter_map(|(_, disk)| Some((disk.label.as_ref()?, *disk))).collect();
        // A brick that runs under restored records has put them into its label again, with a new date.
        let is_unspoiled = |disk: &Examined| self.is_ahead(disk) || !self.view.bricks.contains_key(&disk.brick);
        labels.sort_by_cached_key(|(label, disk)| {
            std::cmp::Reverse((label.volume.buckets.version, is_unspoiled(disk), !label.has_successors(), label.written))
        });
        labels.into_iter().map(|(label, _)| label).collect()
    }

    fn newest_record(&self, outdated: bool) -> Result<VolumeRecord> {
        let stored = self.view.volumes.get(self.name);
        let is_newer = |label: &&&Label| outdated && stored.is_none_or(|stored| label.volume.buckets.version >= stored.buckets.version);
        if let Some(volume) = self.labels().first().filter(is_newer).map(|label| &label.volume).or(stored) {
            return Ok(volume.clone());
        }
        ensure!(
            !self.disks.iter().any(|(_, disk)| disk.distributed),
            "these bricks were last used by a release before 0.3.0 and do not record the layout of their replica groups: restore a \
             snapshot of the store, or copy the files off with `brickraft brick export`"
        );
        Ok(VolumeRecord {
            id: self.disks[0].1.volume.clone(),
            name: self.name.to_owned(),
            replica: self.disks.len(),
            status: VolumeStatus::Stopped,
            groups: vec![self.disks.iter().map(|(_, disk)| disk.brick).collect()],
            buckets: BucketTable::single(),
            options: BTreeMap::new(),
            apart: false,
            check: None,
            workers: BTreeMap::new(),
            rebalance: None,
        })
    }

    fn group_of(&self, base: &VolumeRecord, disk: &Examined) -> Option<usize> {
        let listed = base.groups.iter().position(|group| group.contains(&disk.brick));
        let listed = listed.or_else(|| Some(self.view.bricks.get(&disk.brick)?.group));
        listed.or_else(|| disk.label.as_ref()?.group_of(disk.brick)).or_else(|| (base.is_plain() && !disk.distributed).then_some(0))
    }

    /// Adds a group to the plan. Returns the gate of the copy that it continues from.
    fn plan_group(&self, base: &'a VolumeRecord, number: usize, recovery: &mut Recovery) -> Result<Option<Gate>> {
        let of_group = self.disks.iter().filter(|(_, disk)| disk.has_data() && self.group_of(base, disk) == Some(number));
        let candidates: Vec<_> = of_group.map(|(at, disk)| Candidate { name: &at.name, disk, chosen: at.chosen }).collect();
        let chosen: Vec<&str> = candidates.iter().filter(|c| c.chosen).map(|c| c.name).collect();
        ensure!(chosen.len() <= 1, "{} are copies of each other; name only one of them as source-brick", chosen.join(" and "));
        let group = Group { number, members: &base.groups[number], config: self.view.group(self.name, number), candidates };
        let decision = group.decide();
        let members = decision.as_ref().map_or(group.members, |decision| &decision.members).to_vec();
        let mut missing = Vec::new();
        for &brick in &members {
            let (record, found) = self.brick(brick, number, recovery)?;
            let action = group.action(decision.as_ref(), brick);
            missing.extend((action == Action::Missing).then(|| record.to_string()));
            recovery.report.bricks.push(BrickReport { name: record.to_string(), group: number, found, action });
            recovery.bricks.push(BrickRecord { reset: record.reset && action != Action::Source, ..record });
        }
        match &decision {
            Some(decision) => {
                recovery.report.losses.extend(group.losses(decision, &missing));
                recovery.configs.extend(decision.config.clone().map(|config| (number, config)));
                recovery.overwritten.extend(decision.overwritten.iter().map(|c| c.disk.brick));
            }
            None if group.candidates.is_empty() => {
                let (name, bricks) = (self.name, missing.join(" "));
                recovery.report.notes.push(format!(
                    "no copy of {bricks} was found, so their files stay unavailable. If they are lost for good: \
                     brickraft volume remove-brick {name} {bricks} force"
                ));
                if group.config.is_none_or(|config| config.members != members) {
                    // No disk has this incarnation, so an empty one cannot take the group.
                    let config = GroupConfig::initial(&members, members.iter().map(|brick| (*brick, u64::MAX)).collect());
                    recovery.configs.insert(number, GroupConfig { epoch: group.config.map_or(0, |old| old.epoch) + 1, ..config });
                }
            }
            None => recovery.report.diverged.push(group.candidates.iter().map(|c| c.name.to_owned()).collect()),
        }
        recovery.volume.groups[number] = members;
        Ok(decision.and_then(|decision| decision.source.disk.gate()))
    }

    /// A member's record, at the place where it was found, and what was found.
    fn brick(&self, id: BrickId, group: usize, recovery: &mut Recovery) -> Result<(BrickRecord, String)> {
        let labels = self.labels();
        let known = self.view.bricks.get(&id).or_else(|| labels.iter().flat_map(|label| &label.bricks).find(|brick| brick.id == id));
        let disk = self.disks.iter().find(|(_, disk)| disk.brick == id);
        let at = disk.map(|(at, _)| *at).or_else(|| self.found.iter().find(|found| found.expected == Some(id)));
        let unknown = || format!("neither the store nor the bricks say where brick {id:016x} is; name it: HOST:/DIR");
        let node = at.and_then(|at| at.node).or_else(|| known.map(|known| known.node)).with_context(unknown)?;
        let place = disk.map(|(at, _)| (&at.host, &at.path)).or_else(|| known.map(|known| (&known.host, &known.path)));
        let (host, path) = place.map(|(host, path)| (host.clone(), path.clone())).with_context(unknown)?;
        if !self.view.nodes.contains_key(&node) && recovery.servers.iter().all(|server| server.id != node) {
            recovery.servers.extend(labels.iter().flat_map(|label| &label.servers).find(|server| server.id == node).cloned());
        }
        let found = match (disk, at.map(|at| &at.disk)) {
            (Some((_, disk)), _) if disk.has_data() => last_change(disk),
            (Some(_), _) => "empty".into(),
            (None, Some(Err(why))) => why.clone(),
            (None, _) => "another brick is in its place".into(),
        };
        let (on_root, reset) = known.map_or((false, false), |known| (known.on_root, known.reset));
        Ok((BrickRecord { id, volume: self.name.to_owned(), group, node, host, path, on_root, reset }, found))
    }

    /// Corrects the table by the gates of the groups' sources, and has the gates rewritten where they disagree with it.
    fn plan_placement(&self, gates: &BTreeMap<usize, Gate>, recovery: &mut Recovery) {
        let Some(term) = self.disks.iter().filter_map(|(_, disk)| disk.gate()).map(|gate| gate.term).max() else { return };
        let Recovery { report, volume, .. } = recovery;
        let placement = reconcile(&volume.buckets, gates);
        volume.apart |= self.labels().iter().any(|label| label.volume.apart);
        volume.buckets = placement.table;
        let stored = self.view.volumes.get(self.name);
        if stored.is_some_and(|stored| stored.buckets != volume.buckets) {
            report.notes.push("files were moved between groups since the store's records were saved; the bricks' placement is used".into());
        }
        let mut rebalance = Rebalance::begin(None, Vec::new());
        let before = volume.rebalance.as_ref().map_or(Rebalance { state: RebalanceState::Stopped, ..rebalance.clone() }, without_progress);
        // A new term ends any mover that still runs, and marks all present gates as older than the records.
        rebalance = Rebalance { term: term.max(before.term) + 1, began: rebalance.began, ..before };
        if !placement.unclaimed.is_empty() && rebalance.salvage.is_none() {
            let spans: Vec<String> = placement.unclaimed.iter().map(ToString::to_string).collect();
            report.losses.push(format!("none of these bricks holds the buckets {}: the files in them are lost", spans.join(", ")));
        }
        if !placement.unclaimed.is_empty() || (placement.needs_gates && rebalance.state != RebalanceState::Running) {
            rebalance.salvage(placement.unclaimed.iter().map(|span| (span.first, span.last)));
        }
        if rebalance.state != RebalanceState::Running {
            rebalance.end(rebalance.state);
        }
        volume.rebalance = Some(rebalance);
    }
}
