//! Reads the files of this server's bricks again in the background, so that bits that rot are found while there is another copy.
//! What is read, and what a sum means, is the brick's affair (`fs/brick/src/heal/scrub/patrol.rs`).

use super::admin::PEER_ANSWER;
use super::bricks::Bricks;
use crate::protocol::{Ask, ask_async};
use brickraft_brick::heal::scrub::{Next, Pace, Reading};
use brickraft_brick::replica::{AdminRequest, BrickId};
use brickraft_vocabulary::fop::{Errno, Gfid};
use serde_json::Value;
use std::rc::Rc;
use std::time::Duration;

/// To look for the next file and to open it costs about as much as reading so many bytes.
const FILE_BYTES: u64 = 64 << 10;
/// Between two questions to the brick: a volume's options may have changed meanwhile.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// So that a brick's thread has time for others.
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// How the files of a brick's volume are gone over, and how many bytes a second; `None`: not now.
fn pace(bricks: &Bricks, id: BrickId) -> Option<(Pace, u64)> {
    let view = bricks.view();
    let scrub = view.bricks.get(&id).and_then(|b| view.volumes.get(&b.volume))?.options().scrub()?;
    Some((Pace { rest: scrub.rest, every: scrub.every }, scrub.rate))
}

/// Goes over a brick's files for as long as it runs.
pub(super) async fn run(bricks: Rc<Bricks>, id: BrickId) {
    let hasher = match bricks.hasher() {
        Ok(hasher) => hasher,
        Err(e) => return tracing::error!(%e, "cannot start the scrubber thread; file contents will not be verified"),
    };
    loop {
        let Some((pace, rate)) = pace(&bricks, id) else {
            tokio::time::sleep(PAUSE_MAX).await;
            continue;
        };
        let next = bricks.with_core(id, |core, now, wall| match core.next_to_read(now, wall, pace) {
            Next::File(job) => Ok((job, core.store().open_to_read(job.gfid))),
            Next::At(at) => Err(at.since(now)),
        });
        let (job, file) = match next {
            None => return,
            Some(Err(pause)) => {
                tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
                continue;
            }
            Some(Ok(found)) => found,
        };
        let read = match file {
            // Only what the disk says counts against the file.
            Ok(file) => {
                hasher.hash(file, Reading { rate, sync: job.signs() }).await.map_err(|e| e.raw_os_error().map_or(Errno::ENOSYS, Errno))
            }
            Err(e) => Err(e),
        };
        if let Ok((_, bytes)) = read {
            bricks.with_meter(id, |meter, _| meter.counts.scrub_bytes += bytes);
        }
        if bricks.with_core(id, |core, now, _| core.was_read(now, &job, read)) == Some(true) {
            tell_primary(&bricks, id, job.gfid).await;
        }
        tokio::time::sleep(Duration::from_secs_f64(FILE_BYTES as f64 / rate as f64)).await;
    }
}

/// Where that fails, the file is read again after a while, and told again.
async fn tell_primary(bricks: &Bricks, id: BrickId, gfid: Gfid) {
    let view = bricks.view();
    let group = view.bricks.get(&id).and_then(|b| view.group(&b.volume, b.group));
    let Some((primary, address)) = group.and_then(|config| Some((config.primary, view.brick_address(config.primary)?))) else {
        return;
    };
    let ask = Ask::BrickAdmin { brick: primary, request: AdminRequest::Mend(gfid) };
    if let Err(e) = ask_async::<Value>(address, &ask, PEER_ANSWER).await {
        tracing::warn!(%gfid, %e, "cannot report a damaged file to the primary yet");
    }
}
