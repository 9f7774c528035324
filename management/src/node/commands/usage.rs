//! Gathers the size and free space of a volume's groups for all its mounts, so that `df` need not ask every group.

use crate::node::context::{Context, PEER_ALIVE, exists};
use crate::protocol::{Ask, BrickDetail, DiskDetail};
use anyhow::Result;
use brickraft_brick::replica::BrickId;
use brickraft_vocabulary::fop::StatFs;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Older figures are gathered again.
const AGE_MAX: Duration = Duration::from_secs(5);
const BLOCK_BYTES: u32 = 4096;

/// Requests that arrive while the servers are being asked wait for the lock, and share the answers.
#[derive(Default)]
pub struct UsageCache(tokio::sync::Mutex<Usage>);

#[derive(Default)]
struct Usage {
    /// By volume.
    gathered: BTreeMap<String, Instant>,
    /// A brick that does not answer keeps its last figures.
    bricks: BTreeMap<BrickId, StatFs>,
}

fn figures(disk: &DiskDetail) -> StatFs {
    let [blocks, free] = [disk.total_bytes, disk.free_bytes].map(|bytes| bytes / u64::from(BLOCK_BYTES));
    let (files, ffree) = (disk.total_inodes, disk.free_inodes);
    StatFs { blocks, bfree: free, bavail: free, files, ffree, bsize: BLOCK_BYTES, frsize: BLOCK_BYTES, namelen: 255 }
}

impl UsageCache {
    /// For each group, the in-sync brick with the least free space.
    pub async fn volume_usage(&self, cx: &Context, name: &str) -> Result<Vec<StatFs>> {
        let mut usage = self.0.lock().await;
        let view = cx.cluster.view();
        let volume = exists(&view, name)?;
        usage.gathered.retain(|_, at| brickraft_driver::since(*at) < AGE_MAX);
        if !usage.gathered.contains_key(name) {
            let ask = Ask::BrickDetail { volume: name.to_owned() };
            let answers = cx.ask_servers::<Vec<BrickDetail>>(&view, volume.groups.concat(), &ask, PEER_ALIVE).await;
            let bricks = answers.into_iter().flat_map(|(_, bricks)| bricks.unwrap_or_default());
            usage.bricks.retain(|brick, _| view.bricks.contains_key(brick));
            usage.bricks.extend(bricks.filter_map(|brick| Some((brick.id, figures(&brick.disk.ok()?)))));
            usage.gathered.insert(name.to_owned(), brickraft_driver::now());
        }
        let fullest =
            |group| view.group(name, group)?.in_sync.iter().filter_map(|brick| usage.bricks.get(brick)).min_by_key(|disk| disk.bavail);
        Ok(volume.group_numbers().filter_map(fullest).copied().collect())
    }
}
