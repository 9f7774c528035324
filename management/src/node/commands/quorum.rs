//! `cluster.quorum-count` in `volume set` and `status`. Primaries enforce it.

use crate::node::context::brick_names;
use crate::racks::plan::started_groups;
use crate::records::{ClusterView, VolumeRecord};
use crate::survey::{Finding, Kind, Remedy, Severity};
use anyhow::{Result, ensure};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::options::{QUORUM_COUNT, QUORUM_TYPE};

/// Checks a volume whose quorum options have just been set. Returns a note if its count has no effect.
pub fn check_options(volume: &VolumeRecord) -> Result<Option<String>> {
    let (name, copies) = (&volume.name, volume.replica);
    let count = volume.options.get(QUORUM_COUNT).and_then(|count| count.parse().ok()).unwrap_or(1);
    ensure!(count <= copies, "{QUORUM_COUNT} {count} is more than the replica count of volume {name} ({copies})");
    // After a failover, a primary of an earlier release would ignore it.
    ensure!(
        count == 1 || volume.format_level() >= FormatLevel::V4,
        "{QUORUM_COUNT} needs format level 4 (brickraft volume upgrade {name})"
    );
    Ok((count != volume.quorum()).then(|| format!("{QUORUM_COUNT} has no effect until {QUORUM_TYPE} is fixed")))
}

/// One finding for each replica group that refuses changes.
pub fn findings(view: &ClusterView) -> Vec<Finding> {
    let refusing = started_groups(view).filter(|(volume, group)| group.in_sync.len() < volume.quorum());
    let findings = refusing.map(|(volume, group)| {
        let (name, needed, good) = (&volume.name, volume.quorum(), group.in_sync.len());
        let bricks = brick_names(view, group.members.clone()).into_iter().map(|brick| brick.name).collect::<Vec<_>>().join(", ");
        let what = format!("{name}: writes are refused on {bricks}: {good} in sync, and {QUORUM_COUNT} is {needed}");
        let lower = Remedy::anywhere(format!("brickraft volume set {name} {QUORUM_COUNT} {good}")).when("fewer copies are acceptable");
        Finding { severity: Severity::Danger, kind: Kind::FewerCopies, what, volumes: vec![name.clone()], remedies: vec![lower] }
    });
    findings.collect()
}
