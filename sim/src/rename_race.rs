//! A directed scenario for the commit point of a rename: one mount moves a file back and forth between two subtrees, while another
//! renames it within its directory. That takes one step, so it often falls between the first mount's lookup and its lock.

use crate::checks::operations_are_atomic::check_one_name;
use crate::mount::visit;
use crate::os::{self, random};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{Errno, Gfid, RENAME_NOREPLACE};
use futures_util::future::join3;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// A directory and a name.
type Place = (Gfid, &'static str);

fn prepare(mount: &Mount) -> Result<[Gfid; 2]> {
    let dirs = [mount.mkdir(Gfid::ROOT, "a")?, mount.mkdir(Gfid::ROOT, "b")?];
    mount.close(mount.create(dirs[0], "x")?);
    Ok(dirs)
}

/// Renames from each of two places to the other in turn.
fn shuttle(mount: &Mount, mut places: [Place; 2], is_over: &Cell<bool>) {
    while !is_over.get() {
        let renamed = mount.rename(places[0], places[1], RENAME_NOREPLACE);
        assert!(matches!(renamed, Ok(()) | Err(Errno::ENOENT | Errno::EEXIST)), "a rename failed: {renamed:?}");
        places.reverse();
        thread::sleep(Duration::from_micros(random(0..3_000)));
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(2, 2).await;
    let [a, b] = visit(os::add_host(), |mount| prepare(mount)).await.expect("nothing has failed");
    let is_over = Rc::new(Cell::new(false));
    let racer = |places| {
        let is_over = is_over.clone();
        visit(os::add_host(), move |mount| shuttle(mount, places, &is_over))
    };
    let end = async {
        task::sleep(Duration::from_secs(2)).await;
        is_over.set(true);
    };
    join3(racer([(a, "x"), (b, "x")]), racer([(a, "x"), (a, "y")]), end).await;
    let names = visit(os::add_host(), move |mount| Ok::<_, Errno>([mount.list(a)?, mount.list(b)?].concat())).await;
    check_one_name(&names.expect("nothing has failed"));
}
