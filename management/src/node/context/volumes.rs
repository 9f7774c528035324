//! Finds volumes in the records, with the errors that users see.

use crate::protocol::{BrickName, VolumeView};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result, ensure};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::rebalance::RebalanceState;
use brickraft_volume::record::GEO_KEY;
use serde::{Deserialize, Serialize};

/// Volumes that the error for an unknown volume lists.
const NAMED_MAX: usize = 10;

/// What a mount knows of a volume, except for the pool's servers.
pub fn view_without_servers(view: &ClusterView, name: &str) -> Result<VolumeView> {
    let volume = exists(view, name)?.clone();
    let group = |g: usize| match &volume.groups[g][..] {
        // It was taken away.
        [] => Ok(GroupConfig::default()),
        _ => view.group(name, g).cloned().with_context(|| format!("volume {name}: its group {g} is not known yet; try again")),
    };
    let groups = (0..volume.groups.len()).map(group).collect::<Result<_>>()?;
    let bricks = volume.groups.iter().flatten().filter_map(|&b| view.brick_address(b).map(|a| (b, a.to_owned()))).collect();
    Ok(VolumeView { volume, groups, bricks, servers: Vec::new() })
}

pub fn exists<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeRecord> {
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

pub fn not_started(name: &str) -> String {
    format!("Volume {name} is not started (brickraft volume start {name})")
}

pub fn brick_names(view: &ClusterView, ids: impl IntoIterator<Item = BrickId>) -> Vec<BrickName> {
    let name = |id| view.bricks.get(&id).map_or_else(|| format!("{id:016x}"), ToString::to_string);
    ids.into_iter().map(|id| BrickName { id, name: name(id) }).collect()
}

pub fn select(view: &ClusterView, name: Option<&str>) -> Result<Vec<VolumeRecord>> {
    match name {
        None | Some("all") => Ok(view.volumes.values().cloned().collect()),
        Some(name) => Ok(vec![exists(view, name)?.clone()]),
    }
}

pub fn started<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeRecord> {
    Some(exists(view, name)?).filter(|volume| volume.status == VolumeStatus::Started).with_context(|| not_started(name))
}

/// Refuses a change that only a geo-replication target's source may make.
pub fn check_not_replica(VolumeRecord { name, options, .. }: &VolumeRecord) -> Result<()> {
    ensure!(
        !options.contains_key(GEO_KEY),
        "geo-replication keeps volume {name} read-only (brickraft volume geo-replication {name} status)"
    );
    Ok(())
}

pub fn is_rebalancing(volume: &VolumeRecord) -> bool {
    volume.rebalance.as_ref().is_some_and(|r| r.state == RebalanceState::Running)
}

/// An answer about a mount or a brick, with its level. Servers before 0.4.0 report none.
#[derive(Serialize, Deserialize)]
pub struct WithLevel<T> {
    #[serde(flatten)]
    pub answer: T,
    pub format_level: Option<FormatLevel>,
}
