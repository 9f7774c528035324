//! Sends the records of projects and the options of quotas with each round. The labels travel with their objects.

use super::side::Side;
use crate::geo::Offer;
use crate::records::{ClusterView, VolumeRecord, project_key};
use anyhow::{Result, ensure};
use brickraft_vocabulary::project::{PATH_BYTES_MAX, PROJECTS_MAX, Phase, Project, ProjectId, Projects};
use brickraft_volume::options::{self, QUOTA, SOFT_LIMIT};
use std::collections::BTreeMap;

const OPTIONS: [&str; 2] = [QUOTA, SOFT_LIMIT];

/// When a project's record was last changed.
pub fn revision(view: &ClusterView, volume_id: &str) -> u64 {
    view.projects_of(volume_id).iter().map(|(id, _)| view.revision(&project_key(volume_id, id))).max().unwrap_or(0)
}

/// A record that has changed after `revision` may be ahead of the snapshot's labels, so a promoted target labels that project again.
pub fn add_to(offer: &mut Offer, side: &Side, revision: u64) -> Result<()> {
    let view = side.cx.cluster.view();
    let sent = |(id, project): (ProjectId, &Project)| {
        let is_ahead =
            project.phase == Phase::Ready && id != ProjectId::ROOT && view.revision(&project_key(&side.volume_id, id)) > revision;
        Project { phase: if is_ahead { Phase::Labelling } else { project.phase }, ..project.clone() }
    };
    offer.projects = view.projects_of(&side.volume_id).iter().map(sent).collect();
    offer.options.clone_from(&side.volume(&view)?.options);
    offer.options.retain(|key, _| OPTIONS.contains(&key.as_str()));
    Ok(())
}

/// Refuses what no source would send.
pub fn check(Offer { projects, options, .. }: &Offer) -> Result<()> {
    ensure!(projects.len() <= PROJECTS_MAX && projects.iter().all(|project| project.path.len() <= PATH_BYTES_MAX), "invalid projects");
    for (key, value) in options {
        ensure!(OPTIONS.contains(&key.as_str()), "the option {key} cannot be replicated");
        options::read(key, value)?;
    }
    Ok(())
}

pub async fn install_projects(side: &Side, offer: &Offer) -> Result<()> {
    let sent: BTreeMap<_, _> = offer.projects.iter().map(|project| (ProjectId::of(project.dir), project)).collect();
    let plan = |ours: &Projects| {
        let view = side.cx.cluster.view();
        side.session(&view)?;
        let snapshots = view.snapshots_of(&side.volume_id);
        let gone = ours.iter().filter(|(id, _)| !sent.contains_key(id)).map(|(id, old)| {
            (id, snapshots.needs_project(id).then(|| Project { is_displaced: true, bytes: None, objects: None, ..old.clone() }))
        });
        let changed = sent.iter().filter(|(id, new)| ours.get(**id) != Some(new)).map(|(id, new)| (*id, Some((*new).clone())));
        Ok(gone.chain(changed).collect())
    };
    side.projects.edit(&side.cx, &side.volume_id, plan).await
}

pub fn install_options(volume: &mut VolumeRecord, offer: &Offer) {
    volume.options.retain(|key, _| !OPTIONS.contains(&key.as_str()));
    volume.options.extend(offer.options.clone());
}
