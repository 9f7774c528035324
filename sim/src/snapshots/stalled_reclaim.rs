//! A directed scenario: the request that frees a chunk stalls until a restore has brought its data back.

use super::catalog::Catalog;
use crate::checks::the_system_recovers::eventually;
use crate::checks::writes_keep_their_order::{check, check_result};
use crate::mount::visit_source;
use crate::operator::{command, query};
use crate::os::{add_host, ms};
use crate::server::network::RECLAIM_STALL;
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_driver::task::sleep;
use brickraft_management::snapshot_job::{Job, JobRequest, JobState};
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::join;

const MIB: usize = 1 << 20;
const O_RDWR: u32 = 2;

async fn with_file(work: impl FnOnce(&Mount, &mut Descriptor) -> Result<()> + 'static) -> Result<()> {
    visit_source(add_host(), VOLUME.into(), move |mount| {
        let mut file =
            mount.lookup(Gfid::ROOT, "f").map_or_else(|_| mount.create(Gfid::ROOT, "f"), |attr| mount.open(attr.gfid, O_RDWR))?;
        let result = work(mount, &mut file);
        mount.close(file);
        result
    })
    .await
}

async fn restore(name: &str) {
    command(JobRequest::SnapshotRestore { volume: VOLUME.into(), name: name.into() }).await.expect("nothing has failed");
    eventually("the end of the restore", async || {
        let jobs: Vec<Job> = query(&JobRequest::SnapshotJobs { target: Some(VOLUME.into()) }).await?;
        if jobs.iter().any(|job| job.snapshot == name && job.state == JobState::Done) { Ok(()) } else { Err(format!("{jobs:?}")) }
    })
    .await;
    // The bricks thaw a little later.
    sleep(ms(1_000)).await;
}

/// The main function of the operator's process.
pub async fn play() {
    let mut world = World::new(Workload::random(false));
    world.mounts.clear();
    world.keys.stop();
    world.start_volume(2, 2).await;
    let written = with_file(|mount, file| {
        (8..12).try_for_each(|unit| mount.write(file, Some((unit * MIB) as u64), &vec![7; MIB]))?;
        mount.fsync(file)
    });
    check_result(written.await);
    let mut catalog = Catalog::new();
    // The first truncation removes the chunks, and the second trims them. After a deletion a server removes them.
    for size in [Some(0), Some(8 * MIB as u64 + 1_000), None] {
        let (snapshot, (resume, resumed)) = (catalog.take("", |_| Some(Vec::new())).await, tokio::sync::oneshot::channel());
        RECLAIM_STALL.set(Some(resumed));
        let operator = async {
            eventually("the stall", async || RECLAIM_STALL.with_borrow(Option::is_none).then_some(()).ok_or("no request".to_owned())).await;
            restore(&snapshot.name).await;
            drop(resume);
            sleep(ms(1_000)).await;
        };
        let change = with_file(move |mount, file| size.map_or_else(|| mount.unlink(Gfid::ROOT, "f"), |size| mount.truncate(file, size)));
        check_result(join(change, operator).await.0);
        check_result(with_file(|mount, file| check(mount, file, &[vec![0; 8 * MIB], vec![7; 4 * MIB]].concat())).await);
    }
}
