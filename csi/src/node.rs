//! The Node service. Staging mounts a volume's directory once on the node, and publishing bind-mounts that for a pod.

use crate::id::VolumeId;
use crate::pb::access_mode::Mode;
use crate::pool::Client;
use crate::request::{Access, MULTI_WRITER, Secret, mount_point, require};
use crate::stage::{self, Stage};
use crate::{Context, Driver, ignore_missing, pb, stats};
use brickraft_fs::fuse::{Mount, MountFlags, Mounted, detach, mounts};
use brickraft_fs::wire::FEATURES;
use brickraft_management::protocol::Ask;
use brickraft_management::speaker::Speaker;
use rustix::mount::{UnmountFlags, unmount};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::{Code, Result, Status};

/// How long unstaging waits for the mount's process to deliver deferred writes and exit. It stays while another namespace has the mount.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(15);
/// Between two checks of the logs and of the credential file.
const TEND_INTERVAL: Duration = Duration::from_secs(1);

/// The topmost mount on `point`.
fn mounted_on(point: &Path) -> Result<Option<Mounted>> {
    Ok(mounts()?.into_iter().rfind(|mount| mount.point == point))
}

fn volume_id(mount: &Mounted) -> Option<&str> {
    mount.source.rsplit_once(":/").map(|(_, id)| id).filter(|_| mount.kind == Mount::TYPE)
}

fn is_volume(mount: &Mounted, id: &str) -> bool {
    volume_id(mount) == Some(id)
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
        // Without VOLUME_MOUNT_GROUP kubelet applies fsGroup. Only it knows the pod's fsGroupChangePolicy.
        let all = [Type::StageUnstageVolume, Type::GetVolumeStats, Type::VolumeCondition, Type::SingleNodeMultiWriter];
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
            Some(mount) if is_volume(mount, &id.text) && stage.files.read(stage::OPTIONS).is_none_or(|saved| saved == access.options) => {}
            Some(mount) => return Err(occupied(mount)),
            None => make_mount_point(&stage.point)?,
        }
        if mounted.is_some() {
            self.rotate_credential(&stage, &id, secret.as_ref())?;
        } else {
            self.credentials.set(&stage.files, secret.as_ref())?;
        }
        let has_one_writer = matches!(access.mode, Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter)
            && request.volume_context.get(MULTI_WRITER).is_none_or(|value| value != "true");
        // These characters would end a mount option.
        stage.files.write(stage::SINGLE_WRITER, has_one_writer.then(|| self.config.node_id.replace([',', '"', '\\'], "_")).as_deref())?;
        stage.files.write(stage::OPTIONS, Some(&access.options))?;
        if mounted.is_none()
            && let Err(failure) = stage.mount(&self.host, &id)
        {
            stage.clear(&self.credentials)?;
            // The command has one exit code for all failures, so ask whether the directory is missing.
            let lookup = Client::open(id.pool, self.credential(&secret)).and_then(|pool| pool.require(&id));
            return Err(lookup.err().filter(|e| e.code() == Code::NotFound).unwrap_or(failure));
        }
        self.follow_log(&self.live_mount(&stage, &id)?);
        Ok(pb::Empty {})
    }

    /// Replaces the credential of a running mount. The servers must accept the new one first, because other pods depend on it.
    fn rotate_credential(&self, stage: &Stage, id: &VolumeId<'_>, secret: Option<&Secret>) -> Result<()> {
        let is_new = |secret: &&Secret| stage.files.read(stage::CREDENTIAL).is_some_and(|saved| saved != secret.text);
        let Some(secret) = secret.filter(is_new) else { return Ok(()) };
        id.pool
            .first_to_answer(&Speaker::With(secret.credential.clone()), Ask::VolumeView { name: id.text.clone(), features: FEATURES })?;
        Ok(self.credentials.set(&stage.files, Some(secret))?)
    }

    /// The mount on a staging path. A dead one is replaced, because kubelet does not stage again while any pod has the volume.
    fn live_mount(&self, stage: &Stage, id: &VolumeId<'_>) -> Result<Mounted> {
        let not_staged = || Status::failed_precondition(format!("{} is not staged on {}", id.text, stage.point.display()));
        match mounted_on(&stage.point)? {
            Some(mount) if !is_volume(&mount, &id.text) => return Err(not_staged()),
            Some(mount) if !stage.is_dead(&self.host) => return Ok(mount),
            Some(_) => detach(&stage.point).context("detach the dead mount")?,
            None => {}
        }
        stage.mount(&self.host, id)?;
        mounted_on(&stage.point)?.inspect(|mount| self.follow_log(mount)).ok_or_else(not_staged)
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
            while self.host.process_of(&stage.point).is_some() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(50));
            }
            if stage.is_writing(&self.host) {
                let id = &request.volume_id;
                return Err(Status::unavailable(format!(
                    "{id} is unmounted, but its last changes still wait for the servers; retry later"
                )));
            }
            stage.clear(&self.credentials)?;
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
        let secret = Secret::parse(&request.secrets)?;
        let _busy = (self.volumes.acquire(&id.text)?, self.targets.acquire(&target.to_string_lossy())?);
        let stage = Stage::lock(&self.config.state_dir, mount_point("staging_target_path", &request.staging_target_path)?)?;
        self.rotate_credential(&stage, &id, secret.as_ref())?;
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
        if let Some(writer) = stage.files.read(stage::WRITER)
            && mounted_on(Path::new(&writer))?.is_some_and(|mount| is_volume(&mount, &id.text))
        {
            return Err(Status::failed_precondition(format!("{} allows one pod, and is published on {writer}", id.text)));
        }
        stage.files.write(stage::WRITER, target.to_str().filter(|_| access.mode == Mode::SingleNodeSingleWriter))?;
        make_mount_point(&target)?;
        stage.bind(&target, flags)?;
        Ok(pb::Empty {})
    }

    pub(crate) fn node_unpublish_volume(&self, request: pb::NodeUnpublishVolumeRequest) -> Result<pb::Empty> {
        require("volume_id", &request.volume_id)?;
        let target = mount_point("target_path", &request.target_path)?;
        let _busy = self.targets.acquire(&target.to_string_lossy())?;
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
        let mount = mounted_on(&point)?.filter(|mount| is_volume(mount, &volume_id)).ok_or_else(not_found)?;
        // A probe that hangs keeps its mount point busy, which must not stop a pod from ending.
        let staged = stage::mounts(&self.config.state_dir)?.into_iter().find(|staged| staged.device == mount.device);
        Ok(stats::read(&self.probes, &staged.unwrap_or(mount).point))
    }

    fn follow_log(&self, mount: &Mounted) {
        if let Some((id, process)) = volume_id(mount).zip(self.host.process_of(&mount.point))
            && let Err(e) = self.logs.follow(id, stage::state_of(&self.config.state_dir, &mount.point), process.pid)
        {
            tracing::warn!("cannot show the log of {id}: {e}");
        }
    }

    /// Copies the mounts' logs and keeps their credentials current, for as long as the driver runs.
    pub(crate) fn tend_mounts(&self) {
        stage::mounts(&self.config.state_dir).iter().flatten().for_each(|mount| self.follow_log(mount));
        let mut has_failed = false;
        loop {
            self.logs.copy();
            let refreshed = self.credentials.refresh();
            if let (Err(e), false) = (&refreshed, has_failed) {
                tracing::warn!("the mounts keep their credentials: {e}");
            }
            has_failed = refreshed.is_err();
            std::thread::sleep(TEND_INTERVAL);
        }
    }
}
