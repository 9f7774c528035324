//! The Node service. Staging mounts a volume's directory once on the node, and publishing bind-mounts that for a pod.

use crate::id::VolumeId;
use crate::pb::access_mode::Mode;
use crate::pool::Client;
use crate::request::{Access, Secret, mount_point, require};
use crate::stage::{self, Stage};
use crate::{Context, Driver, fs_group, host, ignore_missing, pb, stats};
use brickraft_fs::fuse::{Mount, MountFlags, Mounted, detach, mounts};
use rustix::mount::{UnmountFlags, unmount};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::{Code, Result, Status};

/// How long unstaging waits for the mount's process to deliver deferred writes and exit. It stays while another namespace has the mount.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(15);
/// The pause before mounts that could not be upgraded are tried again.
const UPGRADE_RETRY: Duration = Duration::from_secs(60);

/// The topmost mount on `point`.
fn mounted_on(point: &Path) -> Result<Option<Mounted>> {
    Ok(mounts()?.into_iter().rfind(|mount| mount.point == point))
}

fn is_volume(mount: &Mounted, id: &str) -> bool {
    mount.kind == Mount::TYPE && mount.source.rsplit_once(":/").is_some_and(|(_, mounted)| mounted == id)
}

fn occupied(mount: &Mounted) -> Status {
    Status::already_exists(format!("{} has a mount of another volume, or with other options ({})", mount.point.display(), mount.source))
}

/// Unmounts the volume `id` from `point`. False if something else is mounted there, which stays.
fn unmount_volume(point: &Path, id: &str) -> Result<bool> {
    while let Some(mount) = mounted_on(point)? {
        if !is_volume(&mount, id) {
            return Ok(false);
        }
        unmount(point, UnmountFlags::NOFOLLOW).context(format_args!("unmount {}", point.display()))?;
    }
    Ok(true)
}

fn make_mount_point(point: &Path) -> Result<()> {
    if point.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(Status::invalid_argument(format!("{} is not a directory", point.display())));
    }
    Ok(fs::create_dir_all(point).context(format_args!("create {}", point.display()))?)
}

impl Driver {
    pub(crate) fn node_get_capabilities(&self, _: pb::Empty) -> Result<pb::NodeGetCapabilitiesResponse> {
        use pb::node_rpc::Type;
        let all =
            [Type::StageUnstageVolume, Type::GetVolumeStats, Type::VolumeCondition, Type::SingleNodeMultiWriter, Type::VolumeMountGroup];
        let capabilities = all.map(|kind| pb::NodeCapability { rpc: Some(pb::NodeRpc { r#type: kind.into() }) }).into();
        Ok(pb::NodeGetCapabilitiesResponse { capabilities })
    }

    pub(crate) fn node_get_info(&self, _: pb::Empty) -> Result<pb::NodeGetInfoResponse> {
        Ok(pb::NodeGetInfoResponse { node_id: self.config.node_id.clone() })
    }

    pub(crate) fn node_stage_volume(&self, request: pb::NodeStageVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let point = mount_point("staging_target_path", &request.staging_target_path)?;
        let access = Access::parse(request.volume_capability.as_ref())?;
        let secret = Secret::parse(&request.secrets)?;
        let id = VolumeId::parse(&self.config.pools, &request.volume_id)?;
        let _busy = self.volumes.acquire(&id.text)?;
        let stage = Stage::lock(&self.config.state_dir, point)?;
        let mounted = mounted_on(&stage.point)?;
        match &mounted {
            Some(mount) if is_volume(mount, &id.text) && stage.read(stage::OPTIONS).is_none_or(|saved| saved == access.options) => {}
            Some(mount) => return Err(occupied(mount)),
            None => make_mount_point(&stage.point)?,
        }
        let credential = match &secret {
            Some(secret) => Some(secret.text.clone()),
            None => self.config.credential.as_ref().map(fs::read_to_string).transpose().context("read the driver's credential")?,
        };
        stage.write(stage::CREDENTIAL, credential.as_deref())?;
        stage.write(stage::OPTIONS, Some(&access.options))?;
        if mounted.is_none()
            && let Err(failure) = stage.mount(&self.host, &id)
        {
            stage.clear()?;
            // The command has one exit code for all failures, so ask whether the directory is missing.
            let lookup = Client::open(id.pool, self.credential(&secret)).and_then(|pool| pool.require(&id));
            return Err(lookup.err().filter(|e| e.code() == Code::NotFound).unwrap_or(failure));
        }
        self.live_mount(&stage, &id).map(|_| pb::Empty {})
    }

    /// The mount on a staging path. A dead one is replaced, because kubelet does not stage again while any pod has the volume.
    fn live_mount(&self, stage: &Stage, id: &VolumeId<'_>) -> Result<Mounted> {
        let not_staged = || Status::failed_precondition(format!("{} is not staged on {}", id.text, stage.point.display()));
        match mounted_on(&stage.point)? {
            Some(mount) if !is_volume(&mount, &id.text) => return Err(not_staged()),
            Some(mount) if !stage.is_dead() => return Ok(mount),
            Some(_) => detach(&stage.point).context("detach the dead mount")?,
            None => {}
        }
        stage.mount(&self.host, id)?;
        mounted_on(&stage.point)?.ok_or_else(not_staged)
    }

    pub(crate) fn node_unstage_volume(&self, request: pb::NodeUnstageVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let point = mount_point("staging_target_path", &request.staging_target_path)?;
        let _busy = self.volumes.acquire(&request.volume_id)?;
        let stage = Stage::lock(&self.config.state_dir, point)?;
        if let Some(mount) = mounted_on(&stage.point)?.filter(|mount| is_volume(mount, &request.volume_id)) {
            stage.note_unmount(mount.device)?;
        }
        if unmount_volume(&stage.point, &request.volume_id)? {
            let deadline = Instant::now() + EXIT_WAIT_MAX;
            while host::is_served(&stage.point) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(50));
            }
            if stage.is_writing() {
                let id = &request.volume_id;
                return Err(Status::unavailable(format!(
                    "{id} is unmounted, but its last changes still wait for the servers; retry later"
                )));
            }
            stage.clear()?;
        }
        Ok(pb::Empty {})
    }

    pub(crate) fn node_publish_volume(&self, request: pb::NodePublishVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let target = mount_point("target_path", &request.target_path)?;
        let access = Access::parse(request.volume_capability.as_ref())?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is required; stage the volume first"));
        }
        let id = VolumeId::parse(&self.config.pools, &request.volume_id)?;
        let _busy = self.volumes.acquire(&id.text)?;
        let stage = Stage::lock(&self.config.state_dir, mount_point("staging_target_path", &request.staging_target_path)?)?;
        let staged = self.live_mount(&stage, &id)?;
        let mut flags = staged.flags;
        access.options.split(',').filter_map(MountFlags::word).for_each(|set| set(&mut flags));
        flags.read_only |=
            request.readonly || staged.read_only || matches!(access.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        match mounted_on(&target)? {
            Some(mount) if !is_volume(&mount, &id.text) || mount.flags.read_only != flags.read_only => return Err(occupied(&mount)),
            Some(mount) if mount.device == staged.device => return Ok(pb::Empty {}),
            Some(_) => detach(&target).context("detach the dead mount")?,
            None => {}
        }
        if let Some(writer) = stage.read(stage::WRITER)
            && mounted_on(Path::new(&writer))?.is_some_and(|mount| is_volume(&mount, &id.text))
        {
            return Err(Status::failed_precondition(format!("{} allows one pod, and is published on {writer}", id.text)));
        }
        stage.write(stage::WRITER, target.to_str().filter(|_| access.mode == Mode::SingleNodeSingleWriter))?;
        if let Some(gid) = access.group.filter(|_| !flags.read_only) {
            fs_group::apply(&stage.point, gid).context(format_args!("give {} to the group {gid}", id.text))?;
        }
        make_mount_point(&target)?;
        stage.bind(&target, flags)?;
        Ok(pb::Empty {})
    }

    pub(crate) fn node_unpublish_volume(&self, request: pb::NodeUnpublishVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let target = mount_point("target_path", &request.target_path)?;
        let _busy = self.volumes.acquire(&request.volume_id)?;
        if unmount_volume(&target, &request.volume_id)? {
            ignore_missing(fs::remove_dir(&target)).context(format_args!("remove {}", target.display()))?;
        }
        Ok(pb::Empty {})
    }

    pub(crate) fn node_get_volume_stats(&self, request: pb::NodeGetVolumeStatsRequest) -> Result<pb::NodeGetVolumeStatsResponse> {
        let pb::NodeGetVolumeStatsRequest { volume_id, volume_path } = request;
        require("volume_id", &volume_id)?;
        require("volume_path", &volume_path)?;
        let not_found = || Status::not_found(format!("{volume_id} is not mounted on {volume_path}"));
        let point = mount_point("volume_path", &volume_path).map_err(|_| not_found())?;
        mounted_on(&point)?.filter(|mount| is_volume(mount, &volume_id)).ok_or_else(not_found)?;
        Ok(stats::read(&self.probes, point))
    }

    /// Hands the staged mounts over to a newly installed program, and returns when all run it.
    pub(crate) fn upgrade_mounts(&self) {
        if !self.host.is_upgrade_pending() {
            return;
        }
        let mut pending = mounts().unwrap_or_default();
        loop {
            pending.retain(|Mounted { point, .. }| {
                self.upgrade(point)
                    .inspect_err(|e| tracing::warn!("{} still runs the old program: {}", point.display(), e.message()))
                    .is_err()
            });
            if pending.is_empty() && self.host.finish_upgrade().is_ok() {
                return;
            }
            std::thread::sleep(UPGRADE_RETRY);
        }
    }

    fn upgrade(&self, point: &Path) -> Result<()> {
        if !stage::state_of(&self.config.state_dir, point).exists() || !host::is_served(point) {
            return Ok(());
        }
        host::run(self.host.command().arg("remount").arg(point))?.map_err(Status::unavailable)
    }
}
