//! `volume heal NAME split-brain source-brick`.

use super::placement::find_brick;
use crate::node::bricks::Bricks;
use crate::node::context::{Context, PEER_ANSWER, started};
use crate::split_brain::{Remaining, SourceRequest};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::BrickId;

pub async fn answer(cx: &Context, bricks: &Bricks, request: SourceRequest) -> Result<Remaining> {
    match request {
        SourceRequest::VolumeChooseSource { name, source, path } => {
            let view = cx.cluster.read().await?;
            let volume = started(&view, &name)?;
            let source = find_brick(cx, &view, volume, &source).await?;
            let group = volume.group_numbers().filter_map(|g| view.group(&name, g)).find(|group| group.members.contains(&source.id));
            let group = group.context("the record of a replica group is missing")?;
            ensure!(group.in_sync.contains(&source.id), "{source} is out of sync; wait for its heal, or choose another brick");
            let primary = view.bricks.get(&group.primary).context("the group's primary is not known")?;
            if primary.node == cx.node {
                return choose(bricks, primary.id, source.id, path).await;
            }
            let request = SourceRequest::BrickChooseSource { primary: primary.id, source: source.id, path };
            cx.ask_json(&view, primary.node, &request, PEER_ANSWER).await.with_context(|| format!("{primary} (primary)"))
        }
        SourceRequest::BrickChooseSource { primary, source, path } => choose(bricks, primary, source, path).await,
        _ => bail!("this request is not supported yet"),
    }
}

async fn choose(bricks: &Bricks, primary: BrickId, source: BrickId, path: Option<String>) -> Result<Remaining> {
    // The brick itself knows such a file only by its gfid.
    let searched = bricks.get(primary).and_then(|brick| brick.lost_paths().gfid_of(path.as_deref()?));
    let path = searched.map(|gfid| format!("<gfid:{gfid}>")).or(path);
    let answer = bricks.run(primary, async move |server| server.choose_source(source, path.as_deref())).await;
    let mut remaining = Remaining::default();
    (remaining.objects, remaining.epoch) = answer.flatten().context("its replica group is changing; try again")?;
    Ok(remaining)
}
