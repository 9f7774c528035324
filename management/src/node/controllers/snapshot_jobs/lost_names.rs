//! A directory that has lost names on its only good brick is listed without them, so a job cannot notice that by reading.

use crate::node::context::{Context, exists};
use anyhow::Result;
use brickraft_brick::replica::AdminRequest;
use brickraft_brick::store::{NO_GOOD_COPY, no_good_copy::OF_METADATA};
use futures_util::future::try_join_all;
use std::path::Path;

/// The paths at or below `top` whose names or attributes the volume's bricks have found damaged.
pub(super) async fn below(cx: &Context, volume: &str, top: &str) -> Result<Vec<String>> {
    let view = cx.cluster.read().await?;
    let answers = exists(&view, volume)?.group_numbers().map(|group| cx.ask_primary(&view, volume, group, AdminRequest::Info));
    let (groups, prefix) = (try_join_all(answers).await?, format!("{NO_GOOD_COPY}{OF_METADATA}: "));
    let paths = groups.iter().flat_map(|group| &group.damage).filter_map(|line| line.strip_prefix(&prefix));
    Ok(paths.filter(|path| Path::new(path).starts_with(top)).map(str::to_owned).collect())
}
