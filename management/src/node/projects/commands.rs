//! `volume quota`, at the leader.

use crate::node::admin::Admin;
use crate::node::volumes::exists;
use crate::quota::{LIMIT_MAX, Limit, Quota, QuotaCommand, Resource};
use crate::records::VolumeRecord;
use anyhow::{Error, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::project::{Project, ProjectId, normalize};
use brickraft_vocabulary::wire::ALONE;
use brickraft_volume::options::QUOTA;
use brickraft_volume::path_error;
use std::collections::BTreeSet;

fn set_limit(project: &mut Project, resource: Resource, limit: Option<Limit>) {
    match resource {
        Resource::Bytes => project.bytes = limit,
        Resource::Objects => project.objects = limit,
    }
}

impl Admin {
    pub(super) async fn volume_quota(&self, name: &str, command: QuotaCommand) -> Result<Vec<Quota>> {
        let volume = &exists(&self.cluster.view(), name)?.clone();
        match command {
            QuotaCommand::Enable if volume.options().has_quotas() => {}
            QuotaCommand::Enable => {
                self.require_level_3(name, "a quota").await?;
                self.change_volume(name, |volume| Ok(volume.options.insert(QUOTA.into(), "on".into()))).await?;
                // By then each mount has renewed its leases and heard of it, or defers nothing.
                task::sleep(ALONE).await;
            }
            QuotaCommand::Disable => {
                let unlimited =
                    |(id, project): (ProjectId, &Project)| (id, Some(Project { bytes: None, objects: None, ..project.clone() }));
                self.edit_projects(&volume.id, |projects| Ok(projects.iter().map(unlimited).collect())).await?;
                self.change_volume(name, |volume| Ok(volume.options.remove(QUOTA))).await?;
            }
            _ if !volume.options().has_quotas() => bail!("Quota is disabled on volume {name} (brickraft volume quota {name} enable)"),
            QuotaCommand::Set { path, resource, limit } => {
                ensure!((1..=LIMIT_MAX).contains(&limit.hard), "the limit must be from 1 to {LIMIT_MAX}");
                ensure!(limit.soft_percent <= Some(100), "the soft limit must be from 0% to 100%");
                let path = normalize(&path).map_err(Error::msg)?;
                let (dir, _) = self.make_project(volume, &path, |project| set_limit(project, resource, Some(limit))).await?;
                return Ok(self.quotas(volume, Some(&[ProjectId::of(dir)].into())));
            }
            QuotaCommand::Remove { path, resource } => return self.remove_limit(volume, &path, resource).await,
            QuotaCommand::List { paths } => {
                let mut listed = BTreeSet::new();
                for path in &paths {
                    listed.extend(self.find_project(volume, path).await?);
                }
                return Ok(self.quotas(volume, (!paths.is_empty()).then_some(&listed)));
            }
        }
        Ok(Vec::new())
    }

    async fn remove_limit(&self, volume: &VolumeRecord, path: &str, resource: Resource) -> Result<Vec<Quota>> {
        let Some(id) = self.find_project(volume, path).await? else { return Ok(Vec::new()) };
        let before = self.quotas(volume, Some(&[id].into()));
        self.edit_projects(&volume.id, |projects| {
            let mut project = projects.get(id).cloned();
            project.iter_mut().for_each(|project| set_limit(project, resource, None));
            Ok(vec![(id, project)])
        })
        .await?;
        Ok(before.into_iter().filter(|quota| quota.gauge(resource).is_some()).collect())
    }

    /// The project that is recorded with this path, or whose directory was renamed to it.
    async fn find_project(&self, volume: &VolumeRecord, path: &str) -> Result<Option<ProjectId>> {
        let path = normalize(path).map_err(Error::msg)?;
        if let Some(id) = self.cluster.view().projects_of(&volume.id).at(&path) {
            return Ok(Some(id));
        }
        let found = match self.locate(volume, &path).await? {
            Ok(found) => found,
            Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
            Err(e) => bail!(path_error(&volume.name, &path, e)),
        };
        self.edit_projects(&volume.id, |projects| projects.on(found.dir).map_or(Ok(Vec::new()), |_| found.edits(projects, |_| {}))).await?;
        Ok(self.cluster.view().projects_of(&volume.id).on(found.dir))
    }
}
