//! A directed scenario for object leases. Three mounts keep creating files in one directory, so that none can keep its listing. Now and
//! then one of them appends to a shared file, removes one of its links, or changes the directory's mode. Each of these is a counter, and
//! no mount may see a counter behind a change that has returned.

use crate::checks::no_stale_read::check_version;
use crate::faults::{Fault, episode};
use crate::mount::{in_threads, visit};
use crate::os::{chance, pick, random, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::rc::Rc;

/// One at a time, these let no call fail.
const FAULTS: &[Fault] = {
    use Fault::*;
    &[Pause, Isolate, CutLinks, Reset, SlowLinks, SlowDisk, ChangeGroupCount]
};
const DIR: &str = "busy";
const FILE: &str = "shared";
/// The file's other names at the start.
const LINKS: u32 = 20;
const O_RDWR: u32 = 2;

/// The changes that have returned.
#[derive(Clone, Copy, Default)]
struct Counters {
    appends: u32,
    unlinks: u32,
    mode: u32,
}

#[derive(Default)]
struct Model {
    counters: Cell<Counters>,
    /// The next thread that sees this makes a change.
    is_due: Cell<bool>,
    is_changing: Cell<bool>,
    is_over: Cell<bool>,
}

fn build(mount: &Mount) -> Result<()> {
    let dir = mount.mkdir(Gfid::ROOT, DIR)?;
    let file = mount.create(dir, FILE)?;
    (0..LINKS).try_for_each(|number| mount.link(file.attr.gfid, dir, &format!("link{number}")))?;
    mount.close(file);
    mount.chmod(&mount.open_dir(DIR)?, 0)
}

fn change(mount: &Mount, (dir, file): (&mut Descriptor, &mut Descriptor), mut counters: Counters) -> Result<Counters> {
    match random(0..4) {
        0 if counters.unlinks < LINKS => {
            mount.unlink(dir.attr.gfid, &format!("link{}", counters.unlinks))?;
            counters.unlinks += 1;
        }
        1 if counters.mode < 0o777 => {
            counters.mode += 1;
            mount.chmod(dir, counters.mode)?;
        }
        _ => {
            mount.write(file, None, b"+")?;
            counters.appends += 1;
        }
    }
    // A mount that is cut off may deliver a deferred change late.
    mount.fsync(file).and(mount.fsync(dir)).and(Ok(counters))
}

fn check(mount: &Mount, (dir, file): (&Descriptor, &Descriptor), before: Counters) -> Result<()> {
    let dir = if chance(0.5) { mount.walk_to(Gfid::ROOT, DIR)? } else { mount.permissions(dir.attr.gfid)? };
    check_version("the directory's mode", dir.mode.into(), before.mode.into());
    let attr = if chance(0.2) { mount.walk_to(dir.gfid, FILE)? } else { mount.fstat(file.attr.gfid)? };
    check_version("the file's size", attr.size, before.appends.into());
    check_version("the file's removed links", (LINKS + 1 - attr.nlink).into(), before.unlinks.into());
    if chance(0.2) {
        check_version("the file's content", mount.read(file)?.len() as u64, before.appends.into());
    }
    Ok(())
}

fn work(mount: &Mount, model: &Model) -> Result<()> {
    let mut dir = mount.open_dir(DIR)?;
    let mut file = mount.open(mount.lookup(dir.attr.gfid, FILE)?.gfid, O_RDWR)?;
    while !model.is_over.get() {
        if model.is_due.take() && !model.is_changing.replace(true) {
            model.counters.set(change(mount, (&mut dir, &mut file), model.counters.get())?);
            model.is_changing.set(false);
        } else if !model.is_changing.get() && chance(0.2) {
            mount.close(mount.create(dir.attr.gfid, &random(0..u64::MAX).to_string())?);
        }
        check(mount, (&dir, &file), model.counters.get())?;
        thread::sleep(random_ms(1, 40));
    }
    mount.close(file);
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(*pick(&[1, 2]), *pick(&[2, 3])).await;
    visit(world.mounts[0].host, |mount| build(mount)).await.expect("nothing has failed");
    let model = Rc::<Model>::default();
    let mounts = world.mounts.iter().cycle().take(3).map(|point| {
        let model = model.clone();
        visit(point.host, |mount| in_threads(mount, random(1..=2), move |mount, _| work(mount, &model).expect("no call may fail")))
    });
    let order_changes = async {
        while !model.is_over.get() {
            task::sleep(random_ms(100, 500)).await;
            model.is_due.set(true);
        }
    };
    let disturb = async {
        task::sleep(random_ms(3_000, 5_000)).await;
        episode(&world, &[*pick(FAULTS)]).await;
        task::sleep(random_ms(1_000, 2_000)).await;
        model.is_over.set(true);
    };
    join(join_all(mounts), join(order_changes, disturb)).await;
}
