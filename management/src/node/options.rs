//! `volume set` and `reset`, and how a volume's record is changed.

use super::admin::{Admin, PEER_ANSWER};
use super::cluster::{Change, Expect};
use super::volumes::exists;
use crate::protocol::{Ask, ClientStatus, UNKNOWN_REQUEST};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus, volume_key};
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_brick::replica::ReplicaError;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Fop, Gfid, SetAttr};
use brickraft_volume::options::{self, Setting};
use brickraft_volume::record::LEVEL_KEY;
use serde_json::{Value, json};
use std::time::Duration;

/// How often others may be faster before it is given up.
pub(super) const TRIES_MAX: usize = 50;
/// Options of one volume, notes included.
const OPTIONS_MAX: usize = 64;
/// How long the volume's root directory may take to get its owner.
const OWNED: Duration = Duration::from_secs(5);

impl Admin {
    /// Changes the record of a volume. `edit` gets it as it is, and once more if somebody else was faster.
    pub(super) async fn change_volume<T>(&self, name: &str, edit: impl Fn(&mut VolumeRecord) -> Result<T>) -> Result<T> {
        let key = volume_key(name);
        for _ in 0..TRIES_MAX {
            let view = self.cluster.read().await?;
            let before = exists(&view, name)?;
            let mut after = before.clone();
            let result = edit(&mut after)?;
            // Striped files stay when striping is turned off.
            if after.mount_level() < before.mount_level() {
                after.raise_format_level(before.mount_level());
            }
            let expect = [Expect::At(key.clone(), view.revision(&key))];
            if after == *before || self.cluster.commit(&expect, vec![Change::put_volume(&after)]).await? {
                return Ok(result);
            }
        }
        bail!("Volume {name} keeps being changed concurrently; try again")
    }

    pub(super) async fn volume_set(&self, name: &str, typed: &[(String, String)]) -> Result<Value> {
        ensure!(!typed.is_empty(), "no option given");
        let settings = typed.iter().map(|(key, value)| options::read(key, value)).collect::<Result<Vec<_>, _>>()?;
        let already = settings.iter().filter_map(|setting| match setting {
            Setting::Already(key, why) => Some(format!("{key} has no effect: {why}")),
            Setting::Note(..) => None,
        });
        let mut notes: Vec<String> = already.collect();
        let set: Vec<(&String, &String)> =
            settings.iter().filter_map(|s| if let Setting::Note(key, value) = s { Some((key, value)) } else { None }).collect();
        // GlusterFS's word for options of the whole cluster.
        if name == "all" {
            ensure!(set.is_empty(), "options are set per volume; specify its name (brickraft volume list)");
            return Ok(json!({ "warning": note(&notes) }));
        }
        if let Some((key, _)) = set.iter().find(|(key, value)| needs_level_3(key, value)) {
            self.require_level_3(name, key).await?;
        }
        let volume = self
            .change_volume(name, |volume| {
                volume.options.extend(set.iter().map(|&(key, value)| (key.clone(), value.clone())));
                ensure!(volume.configured_options().count() <= OPTIONS_MAX, "Volume {name} would have more than {OPTIONS_MAX} options");
                Ok(volume.clone())
            })
            .await?;
        if set.iter().any(|(key, _)| options::OPTIONS.iter().any(|row| row.key == **key)) {
            notes.extend(self.deaf_servers(&volume).await);
        }
        if set.iter().any(|(key, _)| options::OWNER.contains(&key.as_str())) && volume.status == VolumeStatus::Started {
            notes.extend(self.give_root(&volume).await);
        }
        Ok(json!({ "warning": note(&notes) }))
    }

    pub(super) async fn volume_reset(&self, name: &str, option: Option<&str>) -> Result<Value> {
        self.change_volume(name, |volume| {
            let Some(typed) = option else {
                volume.options.retain(|key, _| key == options::QUOTA || key == LEVEL_KEY);
                return Ok(());
            };
            ensure!(typed != LEVEL_KEY, "the format level cannot be lowered");
            // Notes, and what another release may have set, go by their full names.
            if volume.options.remove(typed).is_none() && !typed.starts_with(options::NOTES) {
                volume.options.remove(options::find(typed)?.key());
            }
            Ok(())
        })
        .await?;
        Ok(json!({}))
    }

    /// What is said of servers of the volume that heed no options, being of an older release.
    async fn deaf_servers(&self, volume: &VolumeRecord) -> Option<String> {
        let view = self.cluster.view();
        let mut deaf = Vec::new();
        for node in view.servers_of(volume.groups.iter().flatten().copied()) {
            let ask = Ask::BrickClients { volume: volume.name.clone() };
            let answer = self.ask_node::<Vec<ClientStatus>>(&view, node, ask, PEER_ANSWER).await;
            let is_older = answer.is_err_and(|e| e.to_string().ends_with(UNKNOWN_REQUEST));
            deaf.extend(view.nodes.get(&node).filter(|_| is_older).map(|n| n.host.as_str()));
        }
        (!deaf.is_empty()).then(|| format!("servers of an older release ignore this until they are upgraded: {}", deaf.join(", ")))
    }

    /// Gives the root directory of a started volume the owner that the options name; what is said when that fails.
    pub(super) async fn give_root(&self, volume: &VolumeRecord) -> Option<String> {
        let (uid, gid) = volume.options().owner();
        if (uid, gid) == (None, None) {
            return None;
        }
        let began = brickraft_driver::now();
        loop {
            match self.ask_for_root(&self.cluster.view(), &volume.name, uid, gid).await {
                Ok(()) => return None,
                Err(_) if brickraft_driver::since(began) < OWNED => task::sleep(Duration::from_millis(100)).await,
                Err(e) => {
                    let again = format!("brickraft volume start {} force", volume.name);
                    return Some(format!("the owner of the volume's root directory could not be set ({e:#}); run `{again}` to retry"));
                }
            }
        }
    }

    async fn ask_for_root(&self, view: &ClusterView, volume: &str, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        let config = view.root_group(volume).context("the volume has no replica group")?;
        let brick = view.bricks.get(&config.primary).context("the group's primary is unknown")?;
        let ask = Ask::RootOwner { volume: volume.to_owned(), uid, gid };
        self.ask_node::<Value>(view, brick.node, ask, PEER_ANSWER).await.map(drop)
    }

    /// Has the primary, which runs here, change the owner of the volume's root directory on all bricks.
    pub(super) async fn root_owner(&self, volume: &str, uid: Option<u32>, gid: Option<u32>) -> Result<Value> {
        let view = self.cluster.view();
        let config = view.root_group(volume).context("the volume has no replica group")?;
        let set = SetAttr { uid, gid, ..SetAttr::default() };
        let (epoch, fop) = (config.epoch, Fop::SetAttr { gfid: Gfid::ROOT, set });
        match async { self.bricks.get(config.primary)?.run(async move |server| server.call(epoch, fop).await).await? }.await {
            Some(Ok(_)) => Ok(json!({})),
            Some(Err(ReplicaError::Errno(e))) => Err(anyhow!("{e}")),
            Some(Err(e)) => Err(anyhow!("the primary: {e}")),
            None => bail!("the primary is not running on this server"),
        }
    }
}

/// Whether a setting enables striping, quotas or confinement.
fn needs_level_3(key: &str, value: &str) -> bool {
    matches!((key, value), (options::SHARD | options::QUOTA, "on")) || (key == options::ALLOW && value.contains('('))
}

/// Joins notes into the `warning` of an answer.
pub(super) fn note(notes: &[String]) -> Option<String> {
    (!notes.is_empty()).then(|| notes.join("\nnote: "))
}
