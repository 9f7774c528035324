//! `volume create`, `start`, `stop`, `delete`, `info`, and what a mount asks.

use super::access::who_may_mount;
use super::admin::{Admin, PEER_ANSWER, check_brick_path};
use super::cluster::{Change, Expect, is_refusal};
use super::options::{TRIES_MAX, note};
use super::primaries::first_configs;
use crate::protocol::{Ask, BrickName, BrickStatus, ClientStatus, VolumeInfo, VolumeView};
use crate::records::{BrickRecord, BucketTable, ClusterView, VolumeRecord, VolumeStatus, brick_key, group_key, node_key, volume_key};
use anyhow::{Context, Result, bail, ensure};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::options::SHARD;
pub(super) use brickraft_volume::record::GROUPS_MAX;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// GlusterFS's bound.
const NAME_BYTES_MAX: usize = 255;
/// Copies of one file at most.
pub(super) const REPLICA_MAX: usize = 16;

pub(crate) fn check_name(name: &str) -> Result<()> {
    ensure!(!name.is_empty(), "volume name must not be empty");
    ensure!(name.len() <= NAME_BYTES_MAX, "Volume name exceeds {NAME_BYTES_MAX} characters");
    ensure!(
        name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_'),
        "Volume name should not contain \"{name}\": only letters, digits, - and _"
    );
    ensure!(!name.starts_with('-') && name != "all", "Volume name should not be \"{name}\"");
    Ok(())
}

/// Reads `HOST:/DIR`.
pub(crate) fn split_brick(brick: &str) -> Result<(&str, String)> {
    let split = brick.split_once(":/").filter(|(host, _)| !host.is_empty());
    let (host, path) = split.with_context(|| format!("Wrong brick type: {brick}, use <HOSTNAME>:<export-dir-abs-path>"))?;
    let path = format!("/{}", path.trim_end_matches('/'));
    check_brick_path(&path)?;
    Ok((host, path))
}

/// How many volumes are named to who asked for one that does not exist.
const NAMED_MAX: usize = 10;

pub(super) fn exists<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeRecord> {
    view.check_supported(name)?;
    view.volumes.get(name).with_context(|| {
        let names: Vec<&str> = view.volumes.keys().map(String::as_str).take(NAMED_MAX).collect();
        match view.volumes.len() {
            0 => format!("Volume {name} does not exist; there is none yet (brickraft volume create)"),
            n if n > NAMED_MAX => {
                format!("Volume {name} does not exist; there are {} and others (brickraft volume list)", names.join(", "))
            }
            1 => format!("Volume {name} does not exist; there is {}", names.join(", ")),
            _ => format!("Volume {name} does not exist; there are {}", names.join(", ")),
        }
    })
}

pub(super) fn not_started(name: &str) -> String {
    format!("Volume {name} is not started (brickraft volume start {name})")
}

/// GlusterFS's words.
pub(super) const SAME_SERVER: &str = "Multiple bricks of a replicate volume are present on the same server. This setup is not optimal. \
     Bricks should be on different nodes to have best fault tolerant configuration. \
     Use 'force' at the end of the command if you want to override this behavior.";

/// Whether no server has two copies of one of the groups.
pub(super) fn apart<'a>(bricks: impl IntoIterator<Item = &'a BrickRecord> + Clone, groups: usize) -> bool {
    let of = |group| bricks.clone().into_iter().filter(move |b| b.group == group).map(|b| b.node);
    (0..groups).all(|group| of(group).collect::<BTreeSet<_>>().len() == of(group).count())
}

/// How long `volume start` waits for bricks that are on their way.
const START: Duration = Duration::from_secs(8);
/// How many of those that do not come up it names.
const LATE_NAMED_MAX: usize = 10;

pub(super) fn brick_names(view: &ClusterView, ids: impl IntoIterator<Item = BrickId>) -> Vec<BrickName> {
    let name = |id| view.bricks.get(&id).map_or_else(|| format!("{id:016x}"), ToString::to_string);
    ids.into_iter().map(|id| BrickName { id, name: name(id) }).collect()
}

impl Admin {
    pub(super) async fn volume_create(
        &self,
        name: &str,
        replica: usize,
        bricks: &[String],
        force: bool,
        level: Option<FormatLevel>,
    ) -> Result<Value> {
        check_name(name)?;
        ensure!(!bricks.is_empty(), "volume create: {name}: no bricks named");
        ensure!((1..=REPLICA_MAX).contains(&replica), "replica count should be from 1 to {REPLICA_MAX}");
        ensure!(
            bricks.len().is_multiple_of(replica),
            "number of bricks is not a multiple of replica count ({} bricks, replica {replica})",
            bricks.len()
        );
        let groups = bricks.len() / replica;
        ensure!(groups <= GROUPS_MAX, "{groups} replica groups are too many for a volume: at most {GROUPS_MAX}");
        let view = self.cluster.read().await?;
        ensure!(!view.volumes.contains_key(name), "Volume {name} already exists (brickraft volume info {name})");
        view.check_supported(name)?;
        let volume_id = format!("{:032x}", brickraft_driver::random::<u128>());
        let mut records = self.place(&view, name, bricks).await?;
        // As GlusterFS has it: neighbours are copies of each other.
        records.iter_mut().enumerate().for_each(|(at, brick)| brick.group = at / replica);
        ensure!(force || apart(&records, groups), SAME_SERVER);
        let nodes: BTreeSet<NodeId> = records.iter().map(|b| b.node).collect();
        let (level, why_lower) = self.initial_level(&view, level).await?;
        let reason = why_lower.as_ref().map(|why| format!(", but {why}")).unwrap_or_default();
        ensure!(groups == 1 || level >= FormatLevel::V2, "several replica groups need format level 2{reason}");
        let prepared = self.prepare(&view, &volume_id, records, force, level).await?;
        let ids: Vec<Vec<BrickId>> = prepared.chunks(replica).map(|group| group.iter().map(|b| b.id).collect()).collect();
        let mut volume = VolumeRecord {
            id: volume_id.clone(),
            name: name.to_owned(),
            replica,
            status: VolumeStatus::Created,
            groups: ids,
            buckets: BucketTable::equal(groups),
            options: (groups > 1 && level >= FormatLevel::V3).then(|| (SHARD.to_owned(), "on".to_owned())).into_iter().collect(),
            apart: groups > 1,
            check: None,
            workers: BTreeMap::new(),
            rebalance: None,
        };
        volume.raise_format_level(level);
        let mut changes = vec![Change::put_volume(&volume)];
        changes.extend(first_configs(&view, &volume, &prepared).iter().map(|(group, config)| Change::put(group_key(name, *group), config)));
        changes.extend(prepared.iter().map(|b| Change::put(brick_key(b.id), b)));
        // Its servers may have been detached meanwhile.
        let known = nodes.iter().map(|&node| node_key(node)).filter(|key| view.revision(key) != 0);
        let mut expect: Vec<Expect> = known.map(|key| Expect::At(key.clone(), view.revision(&key))).collect();
        expect.push(Expect::Absent(volume_key(name)));
        let committed = self.cluster.commit(&expect, changes).await;
        if is_refusal(&committed) || matches!(committed, Ok(false)) {
            self.release(&view, &volume_id, &prepared).await;
        }
        if !committed? {
            let other = self.cluster.read().await?.volumes.contains_key(name);
            ensure!(!other, "Volume {name} already exists (brickraft volume info {name})");
            bail!("the pool has changed meanwhile; look at `brickraft peer status`, and try again");
        }
        let warning = (replica == 2 && view.nodes.len() == 2).then_some(
            "with two servers, losing either stops writes; probe a third server (it needs no bricks) before you rely on this volume",
        );
        let notes: Vec<String> = [warning.map(String::from), why_lower].into_iter().flatten().collect();
        Ok(json!({ "warning": note(&notes), "mounts": who_may_mount(volume.options()) }))
    }

    /// Reads `HOST:/DIR` and finds the servers.
    pub(super) async fn place(&self, view: &ClusterView, name: &str, bricks: &[String]) -> Result<Vec<BrickRecord>> {
        let mut records: Vec<BrickRecord> = Vec::new();
        for brick in bricks {
            let (host, path) = split_brick(brick)?;
            let node = self.find_node(view, host).await?;
            ensure!(!records.iter().any(|b| b.node == node && b.path == path), "Found duplicate exports {brick}");
            if let Some(used) = view.bricks.values().find(|b| b.node == node && b.path == path) {
                bail!("{brick} is already part of a volume ({})", used.volume);
            }
            records.push(BrickRecord {
                id: brickraft_driver::random::<u64>().max(1),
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
    pub(super) async fn prepare(
        &self,
        view: &ClusterView,
        volume: &str,
        records: Vec<BrickRecord>,
        force: bool,
        level: FormatLevel,
    ) -> Result<Vec<BrickRecord>> {
        for (node, brick) in records.iter().rev().map(|brick| (brick.node, brick)).collect::<BTreeMap<_, _>>() {
            self.check_server_level(view, node, level).await.with_context(|| brick.to_string())?;
        }
        let mut prepared = Vec::new();
        for record in records {
            let ask = Ask::BrickPrepare { volume: volume.to_owned(), brick: record.id, path: record.path.clone(), force };
            match self.ask_node::<Value>(view, record.node, ask, PEER_ANSWER).await {
                Ok(made) => prepared.push(BrickRecord { on_root: made["on_root"].as_bool().unwrap_or(false), ..record }),
                Err(e) => {
                    self.release(view, volume, &prepared).await;
                    return Err(e.context(record.to_string()));
                }
            }
        }
        Ok(prepared)
    }

    /// Gives directories back; what does not answer is left as it is, and says so when it is used again.
    pub(super) async fn release(&self, view: &ClusterView, volume: &str, bricks: &[BrickRecord]) {
        for b in bricks {
            let ask = Ask::BrickRelease { volume: volume.to_owned(), brick: b.id, path: b.path.clone() };
            if let Err(e) = self.ask_node::<Value>(view, b.node, ask, PEER_ANSWER).await {
                tracing::warn!(brick = %b, %e, "the brick's directory still carries the volume's mark");
            }
        }
    }

    pub(super) async fn volume_start(&self, name: &str, force: bool) -> Result<Value> {
        let start = |volume: &mut VolumeRecord| {
            ensure!(volume.status != VolumeStatus::Started || force, "Volume {name} already started");
            volume.status = VolumeStatus::Started;
            Ok(volume.clone())
        };
        let volume = self.change_volume(name, start).await?;
        let warning = match self.late_bricks(name).await {
            None => self.give_root(&volume).await,
            late => late,
        };
        Ok(json!({ "warning": warning }))
    }

    /// Waits until the bricks of a volume that was just started have every copy in sync; what is said of those that do not get there.
    async fn late_bricks(&self, name: &str) -> Option<String> {
        let asked = brickraft_driver::now();
        loop {
            let status = self.volume_status(Some(name)).await.unwrap_or_default();
            let bricks = status.first().map_or(&[][..], |v| v.bricks.as_slice());
            let is_late = |b: &&BrickStatus| !b.online || !matches!(b.state.as_str(), "primary" | "in sync");
            let late: Vec<&BrickStatus> = bricks.iter().filter(is_late).collect();
            if late.is_empty() && !bricks.is_empty() {
                return None;
            }
            // One that failed is tried again, but not soon.
            if brickraft_driver::since(asked) >= START || (!late.is_empty() && late.iter().all(|b| b.error.is_some())) {
                let state = |b: &&BrickStatus| match &b.error {
                    Some(why) => format!("{} is not up: {why}", b.name),
                    None => format!("{} is {}", b.name, if b.online { &b.state } else { "not up" }),
                };
                let rest = (late.len() > LATE_NAMED_MAX).then(|| format!("and {} more", late.len() - LATE_NAMED_MAX));
                let states: Vec<String> = late.iter().take(LATE_NAMED_MAX).map(state).chain(rest).collect();
                return Some(format!("{} (brickraft volume status {name})", states.join("; ")));
            }
            task::sleep(Duration::from_millis(100)).await;
        }
    }

    pub(super) async fn volume_stop(&self, name: &str) -> Result<Value> {
        let clients = self.volume_clients(name).await.unwrap_or_default();
        let stop = |volume: &mut VolumeRecord| {
            ensure!(volume.status == VolumeStatus::Started, "Volume {name} is not in the started state");
            volume.status = VolumeStatus::Stopped;
            Ok(())
        };
        self.change_volume(name, stop).await?;
        let hosts = ClientStatus::hosts(&clients);
        let warning = hosts.map(|hosts| format!("it is mounted on {hosts}: calls fail there until it is started again"));
        Ok(json!({ "warning": warning }))
    }

    pub(super) async fn volume_delete(&self, name: &str) -> Result<Value> {
        // Another administrator may start it meanwhile, or set an option.
        for _ in 0..TRIES_MAX {
            let view = self.cluster.read().await?;
            if let Some((id, bricks)) = self.forget_volume(&view, name).await? {
                self.release(&view, &id, &bricks).await;
                return Ok(json!({}));
            }
        }
        bail!("Volume {name} is being changed by others all the time; try again")
    }

    /// Removes the records of a stopped volume; its id and its bricks, or `None` when somebody has changed it meanwhile.
    async fn forget_volume(&self, view: &ClusterView, name: &str) -> Result<Option<(String, Vec<BrickRecord>)>> {
        let volume = exists(view, name)?;
        ensure!(
            volume.status != VolumeStatus::Started,
            "Volume {name} has been started. Volume needs to be stopped before deletion (brickraft volume stop {name})"
        );
        let bricks: Vec<BrickRecord> = view.bricks.values().filter(|b| b.volume == name).cloned().collect();
        let mut changes = vec![Change::Delete(volume_key(name))];
        changes.extend((0..volume.groups.len()).map(|g| Change::Delete(group_key(name, g))));
        changes.extend(bricks.iter().map(|b| Change::Delete(brick_key(b.id))));
        let expect = [Expect::At(volume_key(name), view.revision(&volume_key(name)))];
        Ok(self.cluster.commit(&expect, changes).await?.then(|| (volume.id.clone(), bricks)))
    }

    pub(super) fn select(view: &ClusterView, name: Option<&str>) -> Result<Vec<VolumeRecord>> {
        match name {
            None | Some("all") => Ok(view.volumes.values().cloned().collect()),
            Some(name) => Ok(vec![exists(view, name)?.clone()]),
        }
    }

    pub(super) async fn volume_info(&self, name: Option<&str>) -> Result<Vec<VolumeInfo>> {
        let view = self.cluster.read().await?;
        let volumes = Self::select(&view, name)?.into_iter();
        Ok(volumes.map(|volume| VolumeInfo { bricks: brick_names(&view, volume.groups.iter().flatten().copied()), volume }).collect())
    }

    /// Waits until a mount that knows `epoch` of `group` has something to learn, or its watch ends.
    pub(super) async fn wait_for_epoch(&self, name: &str, group: usize, epoch: u64) {
        let mut views = self.cluster.changes();
        let changed = views.wait_for(|view| {
            let is_started = view.volumes.get(name).is_some_and(|volume| volume.status == VolumeStatus::Started);
            !is_started || view.group(name, group).is_none_or(|config| config.epoch > epoch)
        });
        let _ = brickraft_driver::task::timeout(brickraft_volume::network::WATCH, changed).await;
    }

    /// From what this server last saw: a mount asks exactly when the majority may be away, and bricks refuse old epochs.
    pub(super) fn volume_view(&self, name: &str) -> Result<VolumeView> {
        let view = self.cluster.view();
        let volume = exists(&view, name)?.clone();
        let group = |g: usize| match &volume.groups[g][..] {
            // It was taken away.
            [] => Ok(GroupConfig::default()),
            _ => view.group(name, g).cloned().with_context(|| format!("volume {name}: its group {g} is not known yet; try again")),
        };
        let groups = (0..volume.groups.len()).map(group).collect::<Result<_>>()?;
        let bricks = volume.groups.iter().flatten().filter_map(|&b| view.brick_address(b).map(|a| (b, a.to_owned()))).collect();
        Ok(VolumeView { volume, groups, bricks, servers: self.pool(&view).map(|n| n.address.clone()).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_are_refused() {
        for good in ["rep", "a-b_c9", "0"] {
            check_name(good).expect(good);
        }
        for bad in ["", "a/b", "a b", "ü", "-x", "all", "a:b", &"x".repeat(256)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
