//! Reads a brick's files again in the background, so that bit rot is found while there is another copy. The brick decides what is read
//! and what a checksum means (`fs/brick/src/heal/scrub/patrol.rs`).

use super::environment::Environment;
use super::handle::Shared;
use crate::node::context::Subject;
use crate::node::context::failure::Permanent;
use crate::node::context::{PEER_ANSWER, Progress, Worker, ask_over};
use crate::protocol::Ask;
use crate::records::ClusterView;
use anyhow::Result;
use brickraft_brick::heal::scrub::{Hasher, Job, Next, Pace, Reading};
use brickraft_brick::replica::{AdminRequest, BrickId};
use brickraft_driver::task::sleep;
use brickraft_server::BrickServer;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Errno, Gfid};
use serde_json::Value;
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Finding and opening the next file costs about as much as reading this many bytes.
const FILE_BYTES: u64 = 64 << 10;
/// The longest pause, since the volume's options may change.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The shortest pause, so that the brick's thread has time for mounts.
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// The schedule of the brick's volume, and its rate in bytes per second; `None` if scrubbing is off.
fn pace(view: &ClusterView, id: BrickId) -> Option<(Pace, u64)> {
    let scrub = view.volumes.get(&view.bricks.get(&id)?.volume)?.options().scrub()?;
    Some((Pace { rest: scrub.rest, every: scrub.every }, scrub.rate))
}

fn without_hasher(e: &std::io::Error) -> Permanent {
    Permanent(anyhow::anyhow!("file contents are not verified; restart the server: start the scrubber thread: {e}"))
}

/// Scrubs a brick for as long as it is open.
pub(super) struct Scrubber {
    pub env: Environment,
    pub id: BrickId,
    pub shared: Arc<Shared>,
    pub server: Rc<BrickServer>,
}

impl Worker for Scrubber {
    const NAME: &'static str = "scrubber";
    const INTERVAL: Duration = PAUSE_MAX;

    fn subject(&self) -> Subject {
        Subject::Brick(self.id)
    }

    async fn work(&mut self) -> Result<Progress> {
        let Self { env, id, server, .. } = self;
        let Some((pace, rate)) = pace(&env.view(), *id) else { return Ok(Progress::Idle) };
        for gfid in server.with_core(|core, _, _| core.take_unverified()).unwrap_or_default() {
            report_damage(env, *id, gfid).await;
        }
        env.hasher.get().map(|started| started.as_ref().map_err(without_hasher)).transpose()?;
        let job = match server.with_core(|core, now, wall| (core.next_to_read(now, wall, pace), now)) {
            None => return Ok(Progress::Done),
            Some((Next::File(job), _)) => job,
            Some((Next::At(at), now)) => return Ok(Progress::Throttled(at.since(now).clamp(PAUSE_MIN, PAUSE_MAX))),
        };
        if server.with_core(|core, _, _| core.files().file_to_scrub(job.gfid)).flatten().is_none() {
            return Ok(Progress::Done);
        }
        let hasher = env.hasher.get_or_init(Hasher::start).as_ref().map_err(without_hasher)?.clone();
        if job.needs_content_sum() && self.is_unlike_signature(&hasher, &job, rate).await {
            report_damage(&self.env, self.id, job.gfid).await;
        } else {
            self.verify_blocks(&hasher, job.gfid).await;
        }
        Ok(Progress::Throttled(Duration::from_secs_f64(FILE_BYTES as f64 / rate as f64)))
    }
}

impl Scrubber {
    fn open(&self, gfid: Gfid) -> Result<File, Errno> {
        self.server.with_core(|core, _, _| core.files().file_to_scrub(gfid)).flatten().unwrap_or(Err(Errno::ENOENT))
    }

    fn count(&self, bytes: u64) {
        self.shared.meter().iter_mut().for_each(|meter| meter.counts.scrub_bytes += bytes);
    }

    /// Signs a file, or verifies its signature.
    async fn is_unlike_signature(&self, hasher: &Hasher, job: &Job, rate: u64) -> bool {
        let read = match self.open(job.gfid) {
            // Only an error of the disk counts against the file.
            Ok(file) => {
                hasher.hash(file, Reading { rate, sync: job.signs() }).await.map_err(|e| e.raw_os_error().map_or(Errno::ENOSYS, Errno))
            }
            Err(e) => Err(e),
        };
        self.count(read.map_or(0, |(_, bytes)| bytes));
        self.server.with_core(|core, now, _| core.was_read(now, job, read)) == Some(true)
    }

    /// The brick compares the checksums, and has what differs repaired. What the file gains meanwhile is left to the next round.
    async fn verify_blocks(&self, hasher: &Hasher, gfid: Gfid) -> Option<()> {
        let mut first = self.server.with_core(|core, _, _| core.blocks_read(gfid, 0, &[]))??;
        let file = self.open(gfid).ok()?;
        let size = file.metadata().ok()?.len();
        while first * BLOCK_BYTES < size {
            let sums = hasher.block_sums(file.try_clone().ok()?, first).await.ok().filter(|sums| !sums.is_empty())?;
            let next = self.server.with_core(|core, _, _| core.blocks_read(gfid, first, &sums))?;
            let (bytes, (_, rate)) = (sums.len() as u64 * BLOCK_BYTES, pace(&self.env.view(), self.id)?);
            self.count(bytes);
            if bytes > FILE_BYTES {
                sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
            }
            first = next?;
        }
        Some(())
    }
}

/// Tells the primary. If that fails, the file is read and reported again later.
async fn report_damage(env: &Environment, id: BrickId, gfid: Gfid) {
    let view = env.view();
    let group = view.bricks.get(&id).and_then(|b| view.group(&b.volume, b.group));
    let Some((primary, address)) = group.and_then(|config| Some((config.primary, view.brick_address(config.primary)?))) else {
        return;
    };
    let ask = Ask::BrickAdmin { brick: primary, request: AdminRequest::Mend(gfid) };
    if let Err(e) = ask_over::<Value>(&*env.network, address, &ask, PEER_ANSWER).await {
        tracing::warn!(%gfid, %e, "cannot report a suspect object to the primary yet");
    }
}
