//! A directed scenario for the data path: one mount writes faster than the servers confirm, so its requests are pipelined, and with
//! three copies they go along a chain. The writes overlap or append, so the file shows if one is lost, repeated or out of order.

use crate::checks::writes_keep_their_order;
use crate::faults::{Fault, episode};
use crate::mount::visit;
use crate::os::{chance, net, pick, random, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::join;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// One at a time, these leave a brick running that has all acknowledged writes. So no call may fail.
const FAULTS: &[Fault] = {
    use Fault::*;
    &[Pause, Isolate, CutLinks, SlowLinks, SlowDisk, ChangeGroupCount]
};

/// Writes a new file in one burst, and reads it back.
fn burst(mount: &Mount, dir: Gfid, beginning: &Notify) -> Result<()> {
    let (file, mut expected) = (mount.create(dir, "stream")?, Vec::new());
    beginning.notify_waiters();
    for value in 1..=random(3..=7) {
        let data = vec![value; random(400 << 10..=700 << 10)];
        let offset = (!chance(0.2)).then(|| if chance(0.2) { expected.len() } else { random(0..=expected.len().min(100 << 10)) });
        mount.write(&file, offset.map(|offset| offset as u64), &data)?;
        let start = offset.unwrap_or(expected.len());
        expected.resize(expected.len().max(start + data.len()), 0);
        expected[start..start + data.len()].copy_from_slice(&data);
    }
    writes_keep_their_order::check(mount, &file, &expected)?;
    mount.close(file);
    mount.unlink(dir, "stream")
}

fn write(mount: &Mount, beginning: &Notify, is_over: &Cell<bool>) -> Result<()> {
    let dir = mount.mkdir(Gfid::ROOT, "streams")?;
    while !is_over.get() {
        burst(mount, dir, beginning)?;
        thread::sleep(random_ms(20, 500));
    }
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(1, *pick(&[2, 3, 3])).await;
    let (beginning, is_over) = (Rc::new(Notify::new()), Rc::new(Cell::new(false)));
    let disturb = async {
        task::sleep(random_ms(1_500, 2_500)).await;
        // A burst takes a few milliseconds, and an episode begins with questions to the servers. So few faults would hit one.
        for _ in 0..random(0..4) {
            beginning.notified().await;
            task::sleep(Duration::from_micros(random(0..3_000))).await;
            net::reset(if chance(0.5) { world.mounts[0].host } else { pick(&world.servers).host }, 0.7);
        }
        if chance(0.25) {
            beginning.notified().await;
            task::sleep(Duration::from_micros(random(0..3_000))).await;
            pick(&world.servers).kill(false);
            task::sleep(random_ms(500, 4_000)).await;
        } else {
            episode(&world, &[*pick(FAULTS)]).await;
        }
        is_over.set(true);
    };
    let (begins, writing) = (beginning.clone(), is_over.clone());
    let (written, ()) = join(visit(world.mounts[0].host, move |mount| write(mount, &begins, &writing)), disturb).await;
    writes_keep_their_order::check_result(written);
}
