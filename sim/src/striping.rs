//! A directed scenario for one striped file: two mounts take turns at writes, appends, truncations and holes, and compare what they read
//! with a model, while groups come and go. Lossy faults meet striped files in [`crate::workload::files`] and in [`losses`].

mod losses;

use crate::checks::{require, writes_keep_their_order};
use crate::faults::{Fault, episode};
use crate::mount::{open, visit};
use crate::operator;
use crate::os::{chance, net, pick, random, random_ms};
use crate::scenario::check_bricks;
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result, caller};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, Fop, Gfid, Reply, SEEK_DATA, SEEK_HOLE, XATTR_FENCE};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use futures_util::future::join;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

const MIB: usize = 1 << 20;
/// Where striping begins by default.
const STRIPED: usize = 8 * MIB;
const SIZE: usize = 13 * MIB;
/// Everything happens this close to a multiple of the stripe unit.
const NEAR: usize = 6_000;

/// One at a time, these lose nothing and make no call fail.
const FAULTS: &[Fault] = &[Fault::Pause, Fault::SlowDisk, Fault::ChangeGroupCount, Fault::ChangeGroupCount];

/// A mount with the file open.
type User<'a> = (&'a Mount, Descriptor);

fn some_offset() -> usize {
    random(STRIPED / MIB..SIZE / MIB) * MIB + random(0..2 * NEAR) - NEAR
}

fn truncate((mount, file): &User<'_>, model: &mut Vec<u8>, size: usize) -> Result<()> {
    model.resize(size, 0);
    mount.truncate(file, size as u64)
}

/// Without an offset it appends.
fn write((mount, file): &User<'_>, model: &mut Vec<u8>, offset: Option<usize>, len: usize) -> Result<()> {
    let (data, start) = (vec![random(1..=255); len], offset.unwrap_or(model.len()));
    model.resize(model.len().max(start + len), 0);
    model[start..start + len].copy_from_slice(&data);
    mount.write(file, offset.map(|offset| offset as u64), &data)
}

fn change(user @ (mount, file): &User<'_>, model: &mut Vec<u8>) -> Result<()> {
    let (at, len) = (some_offset(), random(1..2 * NEAR));
    match random(0..16) {
        0 => truncate(user, model, 0),
        1 | 2 => truncate(user, model, at),
        3 | 4 => write(user, model, None, len),
        5 | 6 => {
            model.iter_mut().skip(at).take(len).for_each(|byte| *byte = 0);
            let (gfid, mode) = (file.attr.gfid, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE);
            mount.call(&Fop::Fallocate { gfid, offset: at as u64, len: len as u64, mode }, &[]).map(drop)
        }
        _ => write(user, model, Some(at), len),
    }
}

fn compare((mount, file): &User<'_>, model: &[u8], at: usize, len: usize) -> Result<()> {
    let found = mount.read_uncached(file, at as u64, len)?;
    require!(found == model[at.min(model.len())..(at + len).min(model.len())], "the {len} bytes at {at} differ from what was written");
    Ok(())
}

fn compare_holes((mount, file): &User<'_>, model: &[u8], at: usize) -> Result<()> {
    let seek = |whence| match mount.call(&Fop::Lseek { gfid: file.attr.gfid, offset: at as u64, whence }, &[]) {
        Ok((Reply::Offset(found), _)) => Ok(found as usize),
        Err(Errno::ENXIO) => Ok(model.len().max(at)),
        other => other.and(Err(Errno::EIO)),
    };
    let (data, hole) = (seek(SEEK_DATA)?, seek(SEEK_HOLE)?);
    let skips_zeros = model.get(at..data).unwrap_or_default().iter().all(|byte| *byte == 0);
    require!(
        skips_zeros && data.min(hole) == at && model.get(hole).is_none_or(|byte| *byte == 0),
        "from {at}: data at {data}, hole at {hole}"
    );
    Ok(())
}

/// A slow link starts the read-ahead in some runs, and then either mount writes to what has been read ahead.
fn stream(users: &[User<'_>; 2], model: &mut Vec<u8>) -> Result<()> {
    const READ_BYTES: usize = MIB / 4;
    (STRIPED..SIZE).step_by(MIB).try_for_each(|at| write(&users[0], model, Some(at + MIB - 1), 1))?;
    let host = crate::os::current_process().host();
    net::set_slow(host, true);
    for at in (STRIPED - MIB..SIZE).step_by(READ_BYTES) {
        if at == STRIPED + 2 * MIB {
            thread::sleep(random_ms(300, 600));
            net::set_slow(host, false);
            write(pick(users), model, Some(at + 100), 100)?;
            // The reader has its lease back before it goes on.
            (0..4).try_for_each(|_| compare(&users[1], model, at, 10))?;
        }
        compare(&users[1], model, at, READ_BYTES)?;
    }
    Ok(())
}

/// The first mount's late write passes the head, which has authorized its handle a moment before.
fn fence([(old, file), new]: &[User<'_>; 2], model: &mut [u8]) -> Result<()> {
    let (gfid, at) = (file.attr.gfid, STRIPED + 5);
    let write = |data| old.client.call_through_as(&caller(), &Fop::Write { gfid, offset: at as u64 }, data, Through { fence: 1, hold: 0 });
    write(&[1])?;
    model[at] = 1;
    new.0.call(&Fop::SetXattr { gfid, name: XATTR_FENCE.into(), value: "2".into(), flags: 0 }, &[])?;
    let late = write(&[2]);
    require!(late == Err(Errno::ESTALE), "a write below the fence got {late:?}");
    compare(new, model, at, 1)
}

fn work(first: &Mount, second: &Mount, is_disturbed: &Cell<bool>) -> Result<()> {
    let (file, mut model) = (first.create(Gfid::ROOT, "striped")?, Vec::new());
    let mut users = [(second, second.open(file.attr.gfid, 0)?), (first, file)];
    (0..5).try_for_each(|_| first.lookup(Gfid::ROOT, "striped").map(drop))?;
    write(&users[0], &mut model, None, 1)?;
    require!(first.lookup(Gfid::ROOT, "striped")?.size == 1, "the kernel's cache has outlived another mount's write");
    stream(&users, &mut model)?;
    fence(&users, &mut model)?;
    is_disturbed.set(true);
    while is_disturbed.get() {
        let user = &mut users[random(0..2)];
        for _ in 0..random(1..6) {
            compare(user, &model, some_offset() - NEAR, 3 * NEAR)?;
            change(user, &mut model)?;
        }
        chance(0.3).then(|| compare_holes(user, &model, some_offset())).transpose()?;
        user.0.fsync(&mut user.1)?;
        thread::sleep(random_ms(0, 600));
    }
    // It stays whole while it is open.
    first.unlink(Gfid::ROOT, "striped")?;
    thread::sleep(random_ms(0, 3_000));
    writes_keep_their_order::check(users[0].0, &users[0].1, &model)?;
    users.into_iter().for_each(|(mount, file)| mount.close(file));
    Ok(())
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(random(2..=3), *pick(&[2, 2, 3])).await;
    if chance(0.25) {
        losses::play(&world).await;
        return check_bricks(&world, &operator::layout().await, &BTreeSet::new()).await;
    }
    let (is_disturbed, is_over) = (Rc::new(Cell::new(false)), Cell::new(false));
    let disturb = async {
        while !is_disturbed.get() && !is_over.get() {
            task::sleep(random_ms(100, 1_000)).await;
        }
        episode(&world, &[*pick(FAULTS)]).await;
        is_disturbed.set(false);
    };
    let flag = is_disturbed.clone();
    let both = move |first: &Rc<Mount>| {
        let second = open(chance(0.8)).expect("nothing kills a visitor");
        writes_keep_their_order::check_result(work(first, &second, &flag));
        second.client.close();
    };
    let users = async {
        visit(crate::os::add_host(), both).await;
        is_over.set(true);
    };
    join(users, disturb).await;
    check_bricks(&world, &operator::layout().await, &BTreeSet::new()).await;
}
