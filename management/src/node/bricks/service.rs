//! Answers the requests about this server's bricks. Commands reach a brick only through these, on whichever server it is.

use super::Bricks;
use super::profile::brick_profile;
use crate::names::check_brick_path;
use crate::node::context::{LocalService, WithLevel, retry, value};
use crate::node::security::Clients;
use crate::pool::SPARE_VOLUME;
use crate::protocol::{Ask, BrickDetail};
use crate::recovery::Examined;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_brick::replica::{BrickId, Conflict, ReplicaError};
use brickraft_brick::store::BrickMeta;
use brickraft_driver::LocalFuture;
use brickraft_server::BrickServer;
use brickraft_vocabulary::fop::{Fop, Gfid, SetAttr};
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// A disk that takes longer to answer is reported as hung; less than `PEER_ANSWER`.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a disk may take to be examined, and a brick to start. Less than `PEER_ANSWER`.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(7);

pub struct BrickService {
    pub bricks: Rc<Bricks>,
    pub clients: Rc<Clients>,
    pub port: u16,
}

impl LocalService for BrickService {
    fn answer(&self, ask: Ask) -> LocalFuture<'_, Result<Value>> {
        let bricks = &*self.bricks;
        Box::pin(async move {
            match ask {
                Ask::BrickPrepare { volume, brick, path, force } => {
                    let meta = brick_meta(&volume, brick, &path)?;
                    let on_root = bricks.disks().change(Path::new(&path), move |disks, path| disks.create(path, meta, force)).await?;
                    Ok(json!({ "on_root": on_root, "groups": true }))
                }
                Ask::BrickRelease { volume, brick, path } => {
                    let meta = brick_meta(&volume, brick, &path)?;
                    bricks.disks().change(Path::new(&path), move |disks, path| disks.release(path, meta)).await.map(|()| json!({}))
                }
                Ask::BrickTake { volume, brick, only, path, force } => {
                    let meta = brick_meta(&volume, brick, &path)?;
                    value(bricks.disks().change(Path::new(&path), move |disks, path| disks.take(path, meta, only, force)).await?)
                }
                Ask::BrickExamine { path } => value(brick_examine(bricks, &path).await?),
                Ask::BrickDiscard { brick, epoch } => value(brick_discard(bricks, brick, epoch).await?),
                Ask::BrickLeave { brick } => value(bricks.run(brick, async |server| server.step_down().await).await.unwrap_or(false)),
                Ask::BrickAdmin { brick, request } => {
                    let info = bricks.run(brick, async move |server| server.admin(request).await).await;
                    let mut info = info.flatten().context("the brick is not running on this server")?;
                    bricks.get(brick).inspect(|brick| brick.lost_paths().complete(&mut info.damage));
                    value(info)
                }
                Ask::BrickClients { volume } => value(self.clients.list(&volume)),
                Ask::BrickDetail { volume } => value(brick_detail(bricks, &volume).await),
                Ask::RootOwner { volume, uid, gid } => root_owner(bricks, &volume, uid, gid).await,
                Ask::BrickStatus => value(bricks.report(self.port).await),
                Ask::BrickProfile { volume, what } => value(brick_profile(bricks, &volume, what).await),
                _ => bail!("not a request for a brick"),
            }
        })
    }
}

/// The identity of a new brick at `path`.
fn brick_meta(volume: &str, brick: BrickId, path: &str) -> Result<BrickMeta> {
    check_brick_path(path)?;
    let volume = u128::from_str_radix(volume, 16).map_err(|_| anyhow!("{volume} is not a volume ID"))?;
    Ok(BrickMeta { volume, brick, ..BrickMeta::default() })
}

/// The file systems of this server's bricks of a volume, or of its spares.
async fn brick_detail(bricks: &Bricks, volume: &str) -> Vec<BrickDetail> {
    let view = bricks.cluster.view();
    let of_volume = view.bricks.values().filter(|b| b.node == bricks.env.node && b.volume == volume);
    let spares = view.pool.spares.iter().filter(|s| s.node == bricks.env.node && volume == SPARE_VOLUME);
    let all = of_volume.map(|b| (b.id, b.to_string(), &b.path)).chain(spares.map(|s| (s.id, s.to_string(), &s.path)));
    let details = all.map(async |(id, name, path)| {
        let disk = bricks.env.disks.query(Path::new(path), DETAIL_TIMEOUT, |disks, path| disks.detail(path)).await;
        let disk = disk.unwrap_or_else(|| Err(format!("its disk has not responded for {} s", DETAIL_TIMEOUT.as_secs())));
        BrickDetail { id, name, disk }
    });
    join_all(details).await
}

/// Reads what a directory says about itself, without waiting for a hung disk on this thread.
async fn brick_examine(bricks: &Bricks, path: &str) -> Result<WithLevel<Examined>> {
    check_brick_path(path)?;
    let examined = bricks.env.disks.query(Path::new(path), EXAMINE_TIMEOUT, |disks, path| disks.examine(path)).await;
    let disk = examined.with_context(|| format!("its disk has not answered for {} s", EXAMINE_TIMEOUT.as_secs()))??;
    bricks.refresh().await;
    let conflict = bricks.get(disk.brick).and_then(|brick| brick.status()?.ok()?.conflict);
    let format_level = bricks.get(disk.brick).map(|brick| brick.format_level());
    Ok(WithLevel { answer: Examined { outdated: conflict == Some(Conflict::Outdated), ..disk }, format_level })
}

/// Lets a brick that is out of sync in `epoch` give up the changes that only it has.
async fn brick_discard(bricks: &Bricks, brick: BrickId, epoch: u64) -> Result<()> {
    let discard = async move |server: Rc<BrickServer>| {
        server.with_core(|core, _, _| (core.group().epoch >= epoch).then(|| core.discard_history())).flatten()
    };
    let attempt = async || bricks.run(brick, discard).await.flatten().context("the brick is not running");
    ensure!(retry(EXAMINE_TIMEOUT, Duration::from_millis(50), attempt).await?, "the brick is in sync, or its disk cannot be written");
    Ok(())
}

/// Has the primary, which runs here, change the owner of the volume's root directory on all bricks.
async fn root_owner(bricks: &Bricks, volume: &str, uid: Option<u32>, gid: Option<u32>) -> Result<Value> {
    let view = bricks.cluster.view();
    let config = view.root_group(volume).context("the volume has no replica group")?;
    let set = SetAttr { uid, gid, ..SetAttr::default() };
    let (epoch, fop) = (config.epoch, Fop::SetAttr { gfid: Gfid::ROOT, set });
    match bricks.run(config.primary, async move |server| server.call(epoch, fop).await).await.flatten() {
        Some(Ok(_)) => Ok(json!({})),
        Some(Err(ReplicaError::Errno(e))) => Err(anyhow!("{e}")),
        Some(Err(e)) => Err(anyhow!("the primary: {e}")),
        None => bail!("the primary is not running on this server"),
    }
}
