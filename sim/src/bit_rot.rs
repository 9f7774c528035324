//! A directed scenario for hardware that returns wrong bytes. Each file is damaged on one brick at a time, and no reader may notice.
//!
//! The files are damaged while they are in use, and then before heals and rebalances. At last all bricks lose power under a writer.

use crate::checks::no_wrong_byte;
use crate::checks::synced_data_survives::check_found;
use crate::checks::the_system_recovers::eventually;
use crate::faults::{Fault, draw, episode};
use crate::mount::visit;
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, chance, pick, random};
use crate::server::brick_disk::BrickDisk;
use crate::server::network::CORRUPTS;
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_brick::heal::{CALL_BYTES_MAX, HealStore};
use brickraft_brick::store::{SimStore, SumSource, SumStore};
use brickraft_driver::task::sleep;
use brickraft_driver::thread;
use brickraft_management::protocol::Ask;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::join;

const FILES: usize = 8;
/// None of them takes a copy away.
const FAULTS: &[Fault] =
    &[Fault::Crash, Fault::PowerCut, Fault::PowerCutAll, Fault::Isolate, Fault::RestartInTurn, Fault::ChangeGroupCount];
/// What is written while the power fails.
const UNSYNCED: u8 = 0xff;
const O_RDONLY: u32 = 0;
const O_WRONLY: u32 = 1;

#[derive(Clone)]
struct File {
    gfid: Gfid,
    content: Vec<u8>,
}

impl File {
    fn create(mount: &Mount, number: usize) -> Result<Self> {
        let new = mount.create(mount.mkdir(Gfid::ROOT, &format!("d{number}"))?, "file")?;
        let file = Self { gfid: new.attr.gfid, content: vec![number as u8 + 1; *pick(&[100, 5_000, 300_000, 300_000])] };
        mount.close(new);
        file.write(mount, 0, &file.content).map(|()| file)
    }

    fn write(&self, mount: &Mount, offset: usize, data: &[u8]) -> Result<()> {
        let mut file = mount.open(self.gfid, O_WRONLY)?;
        let written = mount.write(&file, Some(offset as u64), data).and_then(|()| mount.fsync(&mut file));
        mount.close(file);
        written
    }

    fn check(&self, mount: &Mount, unsynced: Option<u8>) {
        let read = mount.open(self.gfid, O_RDONLY).and_then(|file| {
            // A file's first read goes to the primary, and later ones to any brick.
            let data = mount.read_uncached(&file, 0, 1).and_then(|_| mount.read_uncached(&file, 0, self.content.len()));
            mount.close(file);
            data
        });
        no_wrong_byte::check(self.gfid, &read, &self.content, unsynced);
    }

    /// Damages the data or the checksum of one copy, and returns where.
    fn damage(&self, disks: &[BrickDisk], may_truncate: bool) -> usize {
        let holders: Vec<_> = disks.iter().filter(|disk| disk.state().store.heal_stat(self.gfid).is_ok()).collect();
        let (store, at, kind) = (&mut pick(&holders).state().store, random(0..self.content.len() as u64), random(0..6));
        event!("{} gets damage {kind} at {at}", self.gfid);
        let damaged = match kind {
            0 => self.flip_sum(store, at / BLOCK_BYTES),
            1 => store.heal_punch(self.gfid, at / BLOCK_BYTES * BLOCK_BYTES, BLOCK_BYTES),
            2 if may_truncate => store.heal_truncate(self.gfid, at),
            _ => store.damage_flip(self.gfid, at, random(0..8)),
        };
        damaged.and_then(|()| store.heal_flush(self.gfid)).expect("the file is there");
        at as usize
    }

    /// In the companion, or anywhere in the header.
    fn flip_sum(&self, store: &mut SimStore, block: u64) -> Result<()> {
        let at = 8 + 4 * block;
        if let [byte] = store.read_companion(self.gfid, at, 1)?[..] {
            return store.write_companion(self.gfid, at, &[byte ^ 1]);
        }
        let mut header = store.header(self.gfid)?.1.expect("it has checksums").to_vec();
        let at = random(0..header.len());
        header[at] ^= 1;
        store.set_header(self.gfid, Some(&header))
    }

    /// For each disk that has the file: whether its content is right.
    fn copies(&self, disks: &[BrickDisk]) -> Vec<bool> {
        disks.iter().filter_map(|disk| Some(disk.state().store.heal_read(self.gfid, 0, CALL_BYTES_MAX).ok()? == self.content)).collect()
    }
}

async fn disks(world: &World) -> Vec<BrickDisk> {
    operator::layout().await.iter().flatten().map(|brick| world.disk(brick)).collect()
}

/// Scrubs until all copies are right, and waits until their regions are closed.
async fn scrub(world: &World, files: &[File]) {
    eventually("a scrub to repair all copies", async || {
        operator::command(Ask::VolumeScrub { name: VOLUME.to_owned() }).await?;
        sleep(os::ms(2_000)).await;
        let disks = disks(world).await;
        let found: Vec<_> = files.iter().map(|file| file.copies(&disks)).collect();
        if found.iter().flatten().all(|is_right| *is_right) { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    sleep(os::ms(8_000)).await;
}

async fn check_all(files: &[File], unsynced: Option<u8>) {
    let files = files.to_vec();
    visit(os::add_host(), move |mount| files.iter().for_each(|file| file.check(mount, unsynced))).await;
}

/// Creates the files over links that corrupt data.
fn create_all(mount: &Mount) -> Result<Vec<File>> {
    CORRUPTS.set(true);
    let files = (0..FILES).map(|number| File::create(mount, number).inspect(|file| file.check(mount, None))).collect();
    CORRUPTS.set(false);
    files
}

fn damage_in_use(mount: &Mount, mut file: File, disks: &[BrickDisk]) -> Result<File> {
    thread::sleep(os::ms(200));
    let at = file.damage(disks, false).saturating_sub(random(0..3));
    if chance(0.5) {
        file.content[at] = 0x80;
        file.write(mount, at, &[0x80])?;
    }
    file.check(mount, None);
    Ok(file)
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, replica) = (World::new(Workload::random(false)), *pick(&[2, 2, 3]));
    world.start_volume(*pick(&[1, 2]), replica).await;
    let option = Ask::VolumeSet { name: VOLUME.to_owned(), options: vec![("features.expiry-time".into(), "4".into())] };
    operator::command(option).await.expect("a valid option");
    // A power cut starts the mounts of the general workload.
    let workload = world.workload.clone();
    visit(os::add_host(), move |mount| workload.prepare(mount)).await.expect("nothing has failed");
    let files = visit(os::add_host(), |mount| create_all(mount)).await.expect("corrupted requests are repeated");
    scrub(&world, &files).await;

    let all = disks(&world).await;
    let damage_all = move |mount: &Mount| files.into_iter().map(|file| damage_in_use(mount, file, &all)).collect::<Result<Vec<_>>>();
    let files = visit(os::add_host(), move |mount| damage_all(mount)).await.expect("a good copy is in sync");
    scrub(&world, &files).await;

    let all = disks(&world).await;
    files.iter().for_each(|file| _ = file.damage(&all, true));
    episode(&world, &draw(FAULTS)).await;
    let all = disks(&world).await;
    for file in &files {
        check_found(
            &format!("a good copy of {}", file.gfid),
            file.copies(&all).into_iter().filter(|is_right| *is_right).count() >= replica - 1,
        );
    }
    check_all(&files, None).await;
    scrub(&world, &files).await;

    let written = files.clone();
    let writer = visit(os::add_host(), move |mount| {
        for file in written {
            let _ = file.write(mount, 1, &vec![UNSYNCED; file.content.len() / 2]);
            thread::sleep(os::ms(150));
        }
    });
    let power_cut = async {
        sleep(os::random_ms(500, 1_500)).await;
        episode(&world, &[Fault::PowerCutAll]).await;
    };
    join(writer, power_cut).await;
    check_all(&files, Some(UNSYNCED)).await;
}
