//! A directed scenario for disks that return wrong bytes. Signed files rot or lose their end, each on one brick, and then heals and
//! rebalances copy them under faults. No file may lose its good copies, and a scrub at the end must leave all copies right.

use crate::checks::synced_data_survives::check_found;
use crate::checks::the_system_recovers::eventually;
use crate::faults::{Fault, draw, episode};
use crate::mount::visit;
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, chance, pick, random};
use crate::server::brick_disk::BrickDisk;
use crate::server::server_of;
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_brick::heal::{CALL_BYTES_MAX, HealStore};
use brickraft_driver::task::sleep;
use brickraft_management::protocol::Ask;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;

const FILES: usize = 6;
/// None of them takes a copy away.
const FAULTS: &[Fault] =
    &[Fault::Crash, Fault::PowerCut, Fault::PowerCutAll, Fault::Isolate, Fault::RestartInTurn, Fault::ChangeGroupCount];

fn create(mount: &Mount, number: usize) -> Result<(Gfid, Bytes)> {
    let content = Bytes::from(vec![number as u8 + 1; *pick(&[100, 5_000, 300_000])]);
    let mut file = mount.create(mount.mkdir(Gfid::ROOT, &format!("d{number}"))?, "file")?;
    let gfid = file.attr.gfid;
    mount.write(&file, Some(0), &content)?;
    mount.fsync(&mut file)?;
    mount.close(file);
    Ok((gfid, content))
}

async fn disks(world: &World) -> Vec<BrickDisk> {
    let disk = |brick: &String| world.servers[server_of(brick)].disks().get(brick).expect("each brick has a disk");
    operator::layout().await.iter().flatten().map(disk).collect()
}

/// For each disk that has the file: whether its content is right, and whether it is signed.
fn copies(disks: &[BrickDisk], (gfid, content): &(Gfid, Bytes)) -> Vec<(bool, bool)> {
    let look = |disk: &BrickDisk| {
        let store = &mut disk.state().store;
        Some((store.heal_read(*gfid, 0, CALL_BYTES_MAX).ok()? == content, store.heal_signature(*gfid).ok()?.is_some()))
    };
    disks.iter().filter_map(look).collect()
}

/// Scrubs until all copies are right and signed.
async fn scrub(world: &World, files: &[(Gfid, Bytes)]) {
    eventually("a scrub to repair and sign all copies", async || {
        operator::command(Ask::VolumeScrub { name: VOLUME.to_owned() }).await?;
        sleep(os::ms(1_000)).await;
        let disks = disks(world).await;
        let found: Vec<_> = files.iter().map(|file| copies(&disks, file)).collect();
        if found.iter().flatten().all(|copy| *copy == (true, true)) { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, replica) = (World::new(Workload::random(false)), *pick(&[2, 2, 3]));
    world.start_volume(*pick(&[1, 2]), replica).await;
    // A power cut starts the mounts of the general workload.
    let workload = world.workload.clone();
    visit(os::add_host(), move |mount| workload.prepare(mount)).await.expect("nothing has failed");
    let create_all = |mount: &Mount| (0..FILES).map(|number| create(mount, number)).collect::<Result<Vec<_>>>();
    let files = visit(os::add_host(), move |mount| create_all(mount)).await.expect("nothing has failed");
    scrub(&world, &files).await;
    let all = disks(&world).await;
    for (gfid, content) in &files {
        let holders: Vec<_> = all.iter().filter(|disk| disk.state().store.heal_stat(*gfid).is_ok()).collect();
        let (store, at) = (&mut pick(&holders).state().store, random(0..content.len() as u64));
        event!("{gfid} is damaged at {at}");
        let damaged = if chance(0.7) { store.damage_flip(*gfid, at, random(0..8)) } else { store.heal_truncate(*gfid, at) };
        damaged.and_then(|()| store.heal_flush(*gfid)).expect("the file is there");
    }
    for _ in 0..random(1..=2) {
        episode(&world, &draw(FAULTS)).await;
        let all = disks(&world).await;
        for file in &files {
            let good = copies(&all, file).into_iter().filter(|(is_right, _)| *is_right).count();
            check_found(&format!("a good copy of {}", file.0), good >= replica - 1);
        }
    }
    scrub(&world, &files).await;
}
