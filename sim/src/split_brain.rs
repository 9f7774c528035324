//! A directed scenario for leases: the primary and a mount that only reads are cut off together, while another mount goes on syncing
//! changes with a new primary. Both leases must have ended by then: the old primary's, and the reader's on its cache.
//!
//! Random episodes seldom get here, because most mounts also write, and then wait for the partition to end.

use crate::faults::set_cut;
use crate::mount::visit;
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, pick, random_ms};
use crate::promises::{Promise, suspend};
use crate::server::server_of;
use crate::workload::Workload;
use crate::workload::files::{File, Writer};
use crate::workload::syscalls::Mount;
use crate::world::World;
use brickraft_driver::{task, thread};
use futures_util::future::join3;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;

/// What the writer, the reader and the operator share.
#[derive(Default)]
struct Shared {
    file: OnceCell<Rc<File>>,
    is_over: Cell<bool>,
}

impl Shared {
    fn write(&self, mount: &Mount) {
        let file = self.file.get_or_init(|| File::new(1, "/"));
        let mut writer = Writer::create(mount, file.clone()).expect("nothing has failed yet");
        while !self.is_over.get() {
            writer.chmod(mount);
            writer.fsync(mount);
            thread::sleep(random_ms(200, 1_500));
        }
        writer.close(mount);
    }

    fn read(&self, mount: &Mount) {
        while !self.is_over.get() {
            self.file.get().map(|file| file.verify(mount, false));
            thread::sleep(random_ms(1, 100));
        }
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(1, *pick(&[2, 3])).await;
    let (writer_host, reader_host) = (os::add_host(), os::add_host());
    let shared = Rc::<Shared>::default();
    let partition = async {
        task::sleep(random_ms(4_000, 6_000)).await;
        let primary = operator::some_primary().await.expect("the volume is healthy");
        let minority = [world.servers[server_of(&primary)].host, reader_host];
        let majority = world.servers.iter().map(|server| server.host).filter(|host| !minority.contains(host)).chain([writer_host]);
        let links: Vec<_> = majority.flat_map(|other| minority.map(|host| [(host, other), (other, host)])).flatten().collect();
        event!("{minority:?} are cut off with {primary}");
        suspend(Promise::Delivery);
        set_cut(&links, true);
        task::sleep(random_ms(4_000, 8_000)).await;
        set_cut(&links, false);
        operator::wait_until_healthy().await;
        shared.is_over.set(true);
    };
    let (writing, reading) = (shared.clone(), shared.clone());
    join3(visit(writer_host, move |mount| writing.write(mount)), visit(reader_host, move |mount| reading.read(mount)), partition).await;
}
