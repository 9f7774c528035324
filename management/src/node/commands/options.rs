//! `volume set` and `reset`, and how a volume's record is changed.

use super::levels::require_level_3;
use super::quorum;
use super::quota::prepare_allow;
use crate::node::context::{Context, PEER_ANSWER, retry};
use crate::protocol::{Ask, ClientStatus, UNKNOWN_REQUEST};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result, ensure};
use brickraft_volume::options::{self, Setting};
use brickraft_volume::record::{GEO_KEY, LEVEL_KEY};
use serde_json::{Value, json};
use std::time::Duration;

/// Options of one volume, notes included.
const OPTIONS_MAX: usize = 64;
/// How long the volume's root directory may take to get its owner.
const OWNED: Duration = Duration::from_secs(5);
/// What earlier releases accepted in `volume set all`, before these options had an effect.
const ACCEPTED_FOR_ALL: [(&str, &str); 4] =
    [(options::QUORUM_TYPE, "auto"), (options::QUOTA, "off"), (options::SHARD, "off"), (options::USS, "off")];

pub async fn volume_set(cx: &Context, name: &str, typed: &[(String, String)]) -> Result<Value> {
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
        for (key, value) in set {
            let is_accepted = ACCEPTED_FOR_ALL.contains(&(key.as_str(), value.as_str()));
            ensure!(is_accepted, "options are set per volume; specify its name (brickraft volume list)");
            notes.push(format!("{key} has no effect: it is set per volume (brickraft volume set NAME {key} {value})"));
        }
        return Ok(json!({ "warning": note(&notes) }));
    }
    if let Some((key, _)) = set.iter().find(|(key, value)| needs_level_3(key, value)) {
        require_level_3(cx, name, key).await?;
    }
    if let Some((_, value)) = set.iter().rfind(|(key, _)| *key == options::ALLOW) {
        notes.extend(Box::pin(prepare_allow(cx, name, value)).await?);
    }
    let edit = |volume: &mut VolumeRecord| {
        volume.options.extend(set.iter().map(|&(key, value)| (key.clone(), value.clone())));
        ensure!(volume.configured_options().count() <= OPTIONS_MAX, "Volume {name} would have more than {OPTIONS_MAX} options");
        let sets_quorum =
            set.iter().any(|(key, value)| *key == options::QUORUM_COUNT || (*key == options::QUORUM_TYPE && *value == "fixed"));
        Ok((volume.clone(), if sets_quorum { quorum::check_options(volume)? } else { None }))
    };
    let (volume, quorum_note) = cx.cluster.change_volume(name, edit).await?;
    notes.extend(quorum_note);
    if set.iter().any(|(key, _)| options::OPTIONS.iter().any(|row| row.key == **key)) {
        notes.extend(old_servers_note(cx, &volume).await);
    }
    if set.iter().any(|(key, _)| options::OWNER.contains(&key.as_str())) && volume.status == VolumeStatus::Started {
        notes.extend(apply_root_owner(cx, &volume).await);
    }
    Ok(json!({ "warning": note(&notes) }))
}

pub async fn volume_reset(cx: &Context, name: &str, option: Option<&str>) -> Result<Value> {
    if option.is_none_or(|typed| options::find(typed).is_ok_and(|found| found.key() == options::ALLOW)) {
        Box::pin(prepare_allow(cx, name, "*")).await?;
    }
    let edit = |volume: &mut VolumeRecord| {
        let Some(typed) = option else {
            volume.options.retain(|key, _| [options::QUOTA, LEVEL_KEY, GEO_KEY].contains(&key.as_str()));
            return Ok(());
        };
        ensure!(typed != LEVEL_KEY, "the format level cannot be lowered");
        ensure!(typed != GEO_KEY, "{GEO_KEY} is not an option (brickraft volume geo-replication {name} status)");
        // Notes, and what another release may have set, go by their full names.
        if volume.options.remove(typed).is_none() && !typed.starts_with(options::NOTES) {
            volume.options.remove(options::find(typed)?.key());
        }
        Ok(())
    };
    cx.cluster.change_volume(name, edit).await?;
    Ok(json!({}))
}

/// A warning about the volume's servers that are too old to apply options.
async fn old_servers_note(cx: &Context, volume: &VolumeRecord) -> Option<String> {
    let view = cx.cluster.view();
    let mut deaf = Vec::new();
    for node in view.servers_of(volume.groups.concat()) {
        let ask = Ask::BrickClients { volume: volume.name.clone() };
        let answer = cx.ask_node::<Vec<ClientStatus>>(&view, node, ask, PEER_ANSWER).await;
        let is_older = answer.is_err_and(|e| e.to_string().ends_with(UNKNOWN_REQUEST));
        deaf.extend(view.nodes.get(&node).filter(|_| is_older).map(|n| n.host.as_str()));
    }
    (!deaf.is_empty()).then(|| format!("servers of an older release ignore this until they are upgraded: {}", deaf.join(", ")))
}

/// Gives the root directory of a started volume the owner that the options name. Returns a warning if that fails.
pub async fn apply_root_owner(cx: &Context, volume: &VolumeRecord) -> Option<String> {
    let (uid, gid) = volume.options().owner();
    if (uid, gid) == (None, None) {
        return None;
    }
    let (name, pause) = (&volume.name, Duration::from_millis(100));
    let e = retry(OWNED, pause, async || ask_for_root(cx, &cx.cluster.view(), name, uid, gid).await).await.err()?;
    Some(format!("the owner of the volume's root directory could not be set ({e:#}); run `brickraft volume start {name} force` to retry"))
}

async fn ask_for_root(cx: &Context, view: &ClusterView, volume: &str, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
    let config = view.root_group(volume).context("the volume has no replica group")?;
    let brick = view.bricks.get(&config.primary).context("the group's primary is unknown")?;
    let ask = Ask::RootOwner { volume: volume.to_owned(), uid, gid };
    cx.ask_node::<Value>(view, brick.node, ask, PEER_ANSWER).await.map(drop)
}

/// Whether a setting enables striping, quotas or confinement.
fn needs_level_3(key: &str, value: &str) -> bool {
    matches!((key, value), (options::SHARD | options::QUOTA, "on")) || (key == options::ALLOW && value.contains('('))
}

/// Joins notes into the `warning` of an answer.
pub fn note(notes: &[String]) -> Option<String> {
    (!notes.is_empty()).then(|| notes.join("\nnote: "))
}
