//! Decides whether a snapshot may be taken, and what it covers.

use super::records::new_id;
use crate::node::context::claims::{check_is_wanted, check_snapshot};
use crate::node::context::failure::Permanent;
use crate::node::context::{clock_s, started};
use crate::node::controllers::walks::Slot;
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{
    DESCRIPTION_BYTES_MAX, INTERNAL_SNAPSHOTS_MAX, NewSnapshot, STILL_LABELLING, SnapshotRecord, SnapshotState, VOLUME_SNAPSHOTS_MAX,
};
use crate::snapshot_policy::Limits;
use anyhow::{Result, bail, ensure};
use brickraft_vocabulary::fop::{Gfid, NAME_BYTES_MAX};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{Phase, ProjectId};
use brickraft_vocabulary::snapshot::Cut;

pub fn check_syntax(new: &NewSnapshot) -> Result<()> {
    let NewSnapshot { name, description, .. } = new;
    ensure!(
        (1..=NAME_BYTES_MAX).contains(&name.len()),
        "a snapshot's name must have 1 to {NAME_BYTES_MAX} characters, including its timestamp"
    );
    ensure!(
        name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) && !name.starts_with(['-', '.']),
        "{name:?} is not a valid snapshot name: use letters, digits and _, and after the first character also - and ."
    );
    ensure!(!matches!(name.as_str(), "all" | "volume"), "a snapshot cannot be named {name:?}, which is a keyword of `snapshot delete`");
    let is_text = |text: &String, bytes_max| text.len() <= bytes_max && !text.chars().any(char::is_control);
    ensure!(is_text(description, DESCRIPTION_BYTES_MAX), "the description must be one line of at most {DESCRIPTION_BYTES_MAX} bytes");
    ensure!(new.id.iter().chain(&new.hold).all(|text| is_text(text, DESCRIPTION_BYTES_MAX)), "the snapshot's UUID or hold is invalid");
    Ok(())
}

/// The volume, if snapshots of it can be taken.
pub fn check_volume<'a>(view: &'a ClusterView, name: &str) -> Result<&'a VolumeRecord> {
    let volume = started(view, name)?;
    // An undo would give GlusterFS bricks with hidden files and wrong link counts.
    if let Some(migration) = view.migrations.get(name) {
        bail!(migration.advice(name));
    }
    let (level, needed) = (volume.format_level(), FormatLevel::V4);
    ensure!(
        level >= needed,
        "a snapshot needs format level {needed}, and volume {name} has level {level} (brickraft volume upgrade {name})"
    );
    Ok(volume)
}

/// Whether a snapshot that has the name already is what a repeated request asks for.
pub fn check_same(new: &NewSnapshot, old: &SnapshotRecord) -> Result<()> {
    let is_same = (&new.path, new.origin) == (&old.path, old.origin) && new.id.as_ref().is_none_or(|id| *id == old.id);
    ensure!(is_same && !new.is_exclusive, "Snapshot {} already exists in volume {}; choose another name", old.name, old.volume);
    Ok(())
}

/// The projects that a snapshot of this directory has to list.
pub fn projects(view: &ClusterView, volume: &VolumeRecord, SnapshotRecord { dir, path, .. }: &SnapshotRecord) -> Result<Vec<ProjectId>> {
    let (all, top, name) = (view.projects_of(&volume.id), ProjectId::of(*dir), &volume.name);
    if *dir == Gfid::ROOT {
        return Ok(Vec::new());
    }
    ensure!(all.get(top).is_some_and(|project| project.phase == Phase::Ready), "the files in {path} {STILL_LABELLING}; try again later");
    let below = all.iter().filter(|(_, project)| project.parent != ProjectId::ROOT && all.ancestry(project.parent).any(|id| id == top));
    let mut nested: Vec<ProjectId> = below.map(|(id, _)| id).chain([top]).collect();
    nested.sort_unstable();
    if let Some(object) = nested.iter().find_map(|id| Slot::of_skipped(view, volume, *id).load::<Vec<String>>(view).into_iter().next()) {
        let remedy = format!("correct that and run `brickraft volume check {name}`, or snapshot the volume");
        bail!(Permanent(anyhow::anyhow!("a snapshot of {path} would not cover {object}; {remedy}")));
    }
    Ok(nested)
}

/// The first record of a snapshot that is taken together with `batch`.
pub fn record(view: &ClusterView, volume: &VolumeRecord, batch: &[SnapshotRecord], new: &NewSnapshot, cut: Cut) -> Result<SnapshotRecord> {
    ensure!(new.dir.is_some() || new.path == "/", "Snapshot {} was deleted meanwhile; try again", new.name);
    let (name, snapshots) = (&volume.name, view.snapshots_of(&volume.id));
    let mut record = SnapshotRecord::new(name, new.clone(), cut, (new_id(), clock_s().cast_signed()));
    let others = || snapshots.all().filter(|other| other.state == SnapshotState::Ready).chain(batch);
    let advice = format!("delete some (brickraft volume snapshot list {name})");
    let total_max = VOLUME_SNAPSHOTS_MAX + if new.origin.is_internal() { INTERNAL_SNAPSHOTS_MAX } else { 0 };
    ensure!(others().count() < total_max, "volume {name} and its directories have reached the limit of {total_max} snapshots; {advice}");
    let (limit, scope) = (Limits::of(view, &volume.id).hard_limit, record.path.trim_end_matches('/'));
    let in_scope = others().filter(|other| other.dir == record.dir && !other.origin.is_internal()).count();
    ensure!(new.origin.is_internal() || in_scope < limit, "{name}{scope} has reached the limit of {limit} snapshots; {advice}");
    check_snapshot(view, volume, &record)?;
    check_is_wanted(view, volume, &record)?;
    record.projects = projects(view, volume, &record)?;
    Ok(record)
}
