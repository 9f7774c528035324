//! Keeps removed quotas for as long as an earlier snapshot exists, so that a restore brings a deleted directory back with its limits.

use super::records::{Located, ProjectRecords};
use crate::node::context::{Change, Context};
use crate::node::controllers::threads::Assignment;
use crate::records::ClusterView;
use anyhow::Result;
use brickraft_vocabulary::fop::{Errno, if_any};
use brickraft_vocabulary::project::{Project, ProjectId};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::Query;
use brickraft_volume::apply::Source;
use brickraft_volume::maintenance::Maintenance;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Obsolete records that are deleted with each new one.
const DELETIONS_MAX: u64 = 8;

#[derive(Serialize, Deserialize)]
struct FormerQuota {
    /// The newest snapshot when it was removed.
    cut: Cut,
    project: Project,
}

/// The keys of a volume's records are below this one, oldest first.
pub fn directory(volume_id: &str) -> String {
    format!("former-quota/{volume_id}")
}

/// The record to store if a project loses its limits.
pub(super) fn record(view: &ClusterView, volume_id: &str, old: Option<&Project>, new: Option<&Project>) -> Option<Change> {
    let project = old.filter(|old| old.limits().is_some() && new.and_then(Project::limits).is_none())?.clone();
    let cut = view.snapshots_of(volume_id).all().map(|snapshot| snapshot.cut).max()?;
    let key = format!("{}/{:08x}-{:016x}", directory(volume_id), cut.0, ProjectId::of(project.dir).0);
    Some(Change::put(key, &FormerQuota { cut, project }))
}

/// Deletes some of the records that are older than all snapshots.
pub(super) async fn obsolete(cx: &Context, view: &ClusterView, volume_id: &str) -> Result<Vec<Change>> {
    let oldest = view.snapshots_of(volume_id).all().map(|snapshot| snapshot.cut).min();
    let first = cx.cluster.records_below::<FormerQuota>(&directory(volume_id), DELETIONS_MAX).await?;
    Ok(first.into_iter().filter(|(_, former)| Some(former.cut) < oldest).map(|(key, _)| Change::Delete(key)).collect())
}

/// After a restore from the later of two snapshots to the earlier: gives the directories that have come back their last limits.
pub fn reinstate<J: Clone>(assignment: &Assignment<J>, client: &Maintenance, volume_id: &str, cuts: Range<Cut>) -> Result<()> {
    let top = directory(volume_id);
    let records = assignment.call(async move |cluster| cluster.records_below::<FormerQuota>(&top, 0).await)?;
    for (_, FormerQuota { project: former, .. }) in records.into_iter().filter(|(_, former)| cuts.contains(&former.cut)) {
        let states = client.ask(&[cuts.start, cuts.end].map(|cut| Query::Describe(cut, former.dir)))?;
        if states.into_iter().map(|state| Ok(if_any(state)?.is_some())).collect::<Result<Vec<_>, Errno>>()? != [true, false] {
            continue;
        }
        let located = match Located::find(client, former.path.clone(), None) {
            Ok(located) if located.dir == former.dir => located,
            Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => continue,
            Err(e) => return Err(e.into()),
        };
        let (volume_id, limit) = (volume_id.to_owned(), move |project: &mut Project| {
            if project.limits().is_none() {
                (project.bytes, project.objects) = (former.bytes, former.objects);
            }
        });
        assignment.call_with(async move |cx| {
            let has_quotas = cx.cluster.view().volumes.values().any(|volume| volume.id == volume_id && volume.options().has_quotas());
            ProjectRecords::default().edit(&cx, &volume_id, |all| if has_quotas { located.edits(all, limit) } else { Ok(Vec::new()) }).await
        })?;
    }
    Ok(())
}
