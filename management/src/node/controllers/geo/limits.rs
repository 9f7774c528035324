//! Compares what the file systems of the two volumes can hold.

use crate::geo::GeoRequest;
use crate::node::bricks::Bricks;
use crate::node::context::{Context, PEER_ANSWER, Worker, retry};
use crate::records::VolumeRecord;
use anyhow::{Context as _, Result};
use brickraft_brick::replica::BrickId;
use brickraft_brick::store::Limits;
use futures_util::future::try_join_all;

pub async fn of_primary(bricks: &Bricks, brick: BrickId) -> Result<Limits> {
    let limits = bricks.run(brick, async |server| server.with_core(|core, _, _| Some(core.snapshots()?.limits()))?).await;
    limits.flatten().context("a group has no primary")
}

/// The different limits of a volume's groups.
pub async fn of_volume(cx: &Context, volume: &VolumeRecord) -> Result<Vec<Limits>> {
    let ask = async |group| {
        let view = cx.cluster.view();
        let brick = view.group(&volume.name, group).and_then(|group| view.bricks.get(&group.primary)).context("a group has no primary")?;
        cx.ask_json::<Limits>(&view, brick.node, &GeoRequest::GeoLimits { brick: brick.id }, PEER_ANSWER).await
    };
    let all = volume.group_numbers().map(async |group| retry(PEER_ANSWER, super::Side::INTERVAL, async || ask(group).await).await);
    let mut all = try_join_all(all).await.with_context(|| format!("read the limits of volume {}", volume.name))?;
    all.dedup();
    Ok(all)
}

/// What some group of the source can hold, and some group of the target cannot.
pub fn shortfalls(source: &[Limits], target: &[Limits]) -> Vec<String> {
    let compare = |what: &str, of: fn(&Limits) -> u64| {
        let (needed, available) = (source.iter().map(of).max()?, target.iter().map(of).min()?);
        (available < needed).then(|| format!("{what}: {available} instead of {needed}"))
    };
    let all = [
        compare("bytes in a name", |limits| limits.name_bytes),
        compare("bytes in a symbolic link", |limits| limits.symlink_bytes),
        compare("bytes in a file", |limits| limits.file_bytes),
        compare("hard links", |limits| limits.links),
        compare("bytes in an extended attribute", |limits| limits.xattr_bytes),
        compare("bytes in all extended attributes", |limits| limits.xattrs_bytes),
        compare("seconds before 1970", |limits| limits.time_min.min(0).unsigned_abs()),
        compare("seconds after 1970", |limits| limits.time_max.unsigned_abs()),
        compare("timestamps per second", |limits| 1_000_000_000 / u64::from(limits.time_step_ns.max(1))),
    ];
    all.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_targets_weakest_group_must_hold_what_the_sources_strongest_can() {
        let [few, many] = [10, 20].map(|links| Limits { links, ..Limits::NONE });
        assert_eq!(shortfalls(&[few, many], &[many, few]), ["hard links: 10 instead of 20"]);
        assert!(shortfalls(&[few], &[many, few]).is_empty());
    }
}
