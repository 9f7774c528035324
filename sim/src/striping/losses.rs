//! Lost data of a striped file never reads as zeros. A crash leaves a prefix of what was written, and all of it once the file has its
//! mtime or its final name. A chunk that loses synced data is read from another copy, or gives an error.

use super::{MIB, STRIPED, compare, truncate, write};
use crate::checks::writes_keep_their_order::{self, check_result};
use crate::checks::{copies_are_equal, require};
use crate::mount::{open, visit};
use crate::operator;
use crate::os::{self, Host, block_on, chance, net, pick, random, random_ms};
use crate::server::{Server, server_of};
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_brick::store::{BrickStore, OpCtx};
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr, TimeSpec};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use tokio::sync::oneshot;

/// The file is a hole up to [`STRIPED`], and full of this byte from there on.
const BYTE: u8 = 7;
const SYNCED: usize = STRIPED + 1_000;
const COMPLETE: usize = SYNCED + 4 * MIB;
const MTIME: TimeSpec = TimeSpec { sec: 1_000, nsec: 0 };

fn content(size: usize) -> Vec<u8> {
    [vec![0; STRIPED], vec![BYTE; size - STRIPED]].concat()
}

/// The calls of rsync. It calls `disturb` before the data that it does not sync.
fn copy(mount: &Mount, disturb: impl FnOnce()) -> Result<()> {
    let mut file = mount.create(Gfid::ROOT, "part")?;
    mount.write(&file, Some(STRIPED as u64), &[BYTE; SYNCED - STRIPED])?;
    mount.fsync(&mut file)?;
    mount.fsync(&mut mount.open_dir("")?)?;
    let mut pieces = (SYNCED..COMPLETE).step_by(MIB / 2).map(|at| mount.write(&file, Some(at as u64), &vec![BYTE; MIB / 2]));
    pieces.by_ref().take(random(0..7)).collect::<Result<()>>()?;
    disturb();
    pieces.collect::<Result<()>>()?;
    match random(0..4) {
        0 => mount.set_mtime(&file, MTIME),
        1 => mount.rename((Gfid::ROOT, "part"), (Gfid::ROOT, "copy"), 0),
        _ => Ok(()),
    }
}

/// The writer's host dies while one server does not hear it, or together with all servers. Returns whether they died.
async fn crash_while_copying(world: &World) -> bool {
    let (host, deaf): (Host, Option<Host>) = (os::add_host(), chance(0.7).then(|| pick(&world.servers).host));
    let (process, (disturbed, has_begun), (alive, died)) =
        (os::spawn_process(host, "copier"), oneshot::channel(), oneshot::channel::<()>());
    os::spawn_thread(process, "main", move || {
        let mount = std::rc::Rc::new(open(true).expect("it is killed later"));
        let (copier, disturb) = (mount.clone(), move || {
            deaf.into_iter().for_each(|server| net::cut(host, server));
            let _ = disturbed.send(());
        });
        os::spawn_thread(process, "copy", move || _ = copy(&copier, disturb));
        let _ = block_on(died);
        // In a killed process this makes the other thread's calls return.
        mount.client.close();
    });
    require!(has_begun.await.is_ok(), "the copy failed before any fault");
    task::sleep(random_ms(5, 400)).await;
    net::power_off(host);
    os::kill(process);
    drop(alive);
    if deaf.is_none() {
        world.servers.iter().for_each(|server| world.power_off(server.host));
        world.servers.iter().for_each(|server| net::power_on(server.host));
        world.servers.iter().for_each(Server::start);
    }
    // A cut would keep the server from ever learning that the connection is dead.
    deaf.into_iter().for_each(|server| net::mend(host, server));
    net::expire_half_open();
    task::sleep(random_ms(8_000, 9_000)).await;
    operator::wait_until_healthy().await;
    deaf.is_none()
}

/// Checks what the crash has left, extends it, and completes the copy.
fn resume(mount: &Mount, disks_lost_power: bool) -> Result<()> {
    let renamed = mount.lookup(Gfid::ROOT, "copy");
    let attr = renamed.clone().or_else(|_| mount.lookup(Gfid::ROOT, "part"))?;
    let (size, looks_complete) = (attr.size as usize, renamed.is_ok() || attr.mtime == MTIME);
    require!(size >= if looks_complete { COMPLETE } else { SYNCED }, "the crash has left only {attr:?}");
    let (user, mut model) = ((mount, mount.open(attr.gfid, 0)?), content(size));
    if disks_lost_power && !looks_complete {
        // A simulated disk may keep the size of a chunk without its unsynced sectors, as ext4 may with data=writeback.
        for at in (SYNCED..size).step_by(MIB) {
            let found = mount.read_at(&user.1, at as u64, MIB.min(size - at) as u32)?;
            require!(found.iter().all(|byte| [0, BYTE].contains(byte)), "bytes from {at} on were never written");
            model[at..at + found.len()].copy_from_slice(&found);
        }
    }
    (STRIPED..size).step_by(MIB).try_for_each(|at| compare(&user, &model, at, MIB.min(size - at)))?;
    write(&user, &mut model, chance(0.5).then_some(size), 10)?;
    writes_keep_their_order::check(mount, &user.1, &model)?;
    truncate(&user, &mut model, 0)?;
    (STRIPED..COMPLETE).step_by(MIB).try_for_each(|at| mount.write(&user.1, Some(at as u64), &vec![BYTE; MIB.min(COMPLETE - at)]))?;
    mount.close(user.1);
    if renamed.is_ok() { Ok(()) } else { mount.rename((Gfid::ROOT, "part"), (Gfid::ROOT, "copy"), 0) }
}

/// Cuts the chunks on these bricks short, as a repair of their file systems might. Returns whether there were any.
fn cut_chunks(world: &World, bricks: &[String]) -> bool {
    let mut has_cut = false;
    for disk in bricks.iter().filter_map(|brick| world.servers[server_of(brick)].disks().get(brick)) {
        let store = &mut disk.state().store;
        for (gfid, object) in
            copies_are_equal::objects(store).into_iter().filter(|(gfid, object)| is_chunk(*gfid) && object.attr.size > 512)
        {
            let set = SetAttr { size: Some(512), ..SetAttr::default() };
            has_cut |= store.apply(&Fop::SetAttr { gfid, set }, &OpCtx { time: object.attr.mtime }).is_ok();
        }
    }
    has_cut
}

fn read_damaged(mount: &Mount, is_lost: bool) -> Result<()> {
    let (user, model) = ((mount, mount.open(mount.lookup(Gfid::ROOT, "copy")?.gfid, 0)?), content(COMPLETE));
    require!(user.1.attr.size == COMPLETE as u64, "damage has shortened {:?}", user.1.attr);
    // These must not turn the loss into a hole.
    let writes: Vec<_> = (1..=4).map(|unit| mount.write(&user.1, Some((STRIPED + unit * MIB - 1) as u64), &[BYTE])).collect();
    let reads: Vec<_> = (STRIPED..COMPLETE).step_by(MIB).map(|at| compare(&user, &model, at, MIB)).collect();
    let errors = [&writes, &reads].map(|results| results.iter().find_map(|result| result.err()));
    require!(errors == [is_lost.then_some(Errno::EIO); 2], "with short chunks, writes got {writes:?} and reads {reads:?}");
    mount.close(user.1);
    mount.unlink(Gfid::ROOT, "copy")
}

/// Needs a healthy volume of several groups, and leaves no file in it.
pub(super) async fn play(world: &World) {
    let disks_lost_power = crash_while_copying(world).await;
    visit(os::add_host(), move |mount| check_result(resume(mount, disks_lost_power))).await;
    let group = pick(&operator::layout().await).clone();
    let victims = if chance(0.5) { &group[..] } else { &group[..1] };
    let is_lost = cut_chunks(world, victims) && victims.len() == group.len();
    visit(os::add_host(), move |mount| check_result(read_damaged(mount, is_lost))).await;
}
