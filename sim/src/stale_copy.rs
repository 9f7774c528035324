//! A directed scenario for direct reads: several threads of a mount read at once, so they use all copies. A secondary is cut off from the
//! other servers but not from the mount. It keeps answering in its old epoch while the files are overwritten.
//!
//! Random episodes seldom get here, because their mounts have too few readers to keep a primary busy.

use crate::checks::no_stale_read::check_version;
use crate::faults::set_cut;
use crate::mount::{in_threads, visit};
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, chance, pick, random, random_ms};
use crate::server::server_of;
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{Gfid, TimeSpec};
use futures_util::future::join3;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Each has a reader of its own.
const FILES: usize = 4;
/// The readers begin together this often.
const PERIOD_MS: u64 = 50;
const O_RDONLY: u32 = 0;
const O_WRONLY: u32 = 1;

/// What the writer, the readers and the operator share.
struct Shared {
    /// Each file, and the last version of it that was synced.
    files: Vec<(Gfid, Cell<u64>)>,
    is_over: Cell<bool>,
}

/// Overwrites a file so that neither its size nor its mtime tells one version from another.
fn store(mount: &Mount, gfid: Gfid, version: u64) -> Result<()> {
    let mut file = mount.open(gfid, O_WRONLY)?;
    mount.write(&file, Some(0), &version.to_le_bytes())?;
    mount.set_mtime(&file, TimeSpec::default())?;
    mount.fsync(&mut file).map(|()| mount.close(file))
}

fn load(mount: &Mount, gfid: Gfid) -> Result<u64> {
    let file = mount.open(gfid, O_RDONLY)?;
    let content = mount.read(&file)?;
    mount.close(file);
    Ok(u64::from_le_bytes(content[..].try_into().expect("every version has eight bytes")))
}

impl Shared {
    fn create(mount: &Mount) -> Result<Self> {
        let create = |number| {
            let file = mount.create(Gfid::ROOT, &format!("f{number}"))?;
            let gfid = file.attr.gfid;
            mount.close(file);
            store(mount, gfid, 0).map(|()| (gfid, Cell::new(0)))
        };
        Ok(Self { files: (0..FILES).map(create).collect::<Result<_>>()?, is_over: Cell::new(false) })
    }

    fn write(&self, mount: &Mount) {
        while !self.is_over.get() {
            let (gfid, synced) = &self.files[random(0..FILES)];
            store(mount, *gfid, synced.get() + 1).expect("a majority and the primary can be reached");
            synced.set(synced.get() + 1);
            thread::sleep(random_ms(100, 700));
        }
    }

    fn read(&self, mount: &Mount, number: usize) {
        let (gfid, synced) = &self.files[number];
        while !self.is_over.get() {
            let floor = synced.get();
            check_version(&format!("f{number}"), load(mount, *gfid).expect("the primary can be reached"), floor);
            thread::sleep(Duration::from_millis(PERIOD_MS - os::elapsed().as_millis() as u64 % PERIOD_MS));
        }
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(1, *pick(&[2, 3])).await;
    let (reader_host, writer_host) = (os::add_host(), os::add_host());
    let shared = Rc::new(visit(writer_host, |mount| Shared::create(mount)).await.expect("nothing has failed"));
    let partition = async {
        task::sleep(random_ms(4_000, 5_000)).await;
        let secondary = operator::some_brick("in sync").await.expect("the volume is healthy");
        let victim = world.servers[server_of(&secondary)].host;
        let others = world.servers.iter().map(|server| server.host).filter(|host| *host != victim);
        let links: Vec<_> = others.flat_map(|other| [(victim, other), (other, victim)]).collect();
        event!("{secondary} is cut off from the other servers");
        set_cut(&links, true);
        task::sleep(random_ms(6_000, 9_000)).await;
        set_cut(&links, false);
        operator::wait_until_healthy().await;
        shared.is_over.set(true);
    };
    // The writer is one more thread of the readers' mount, or has a mount of its own.
    let (reading, writing, has_own_mount) = (shared.clone(), shared.clone(), chance(0.5));
    let readers = visit(reader_host, move |mount| {
        let threads = FILES + usize::from(!has_own_mount);
        in_threads(mount, threads, move |mount, number| if number < FILES { reading.read(mount, number) } else { reading.write(mount) });
    });
    let writer = visit(writer_host, move |mount| has_own_mount.then(|| writing.write(mount)));
    join3(readers, writer, partition).await;
}
