//! A directed scenario for the mounts' caches: threads on two mounts work on a few names, and their requests and replies overtake each
//! other. A thread has a name to itself for one step, so it knows exactly what a lookup must show, while the others' listings fetch that
//! name too. Nothing fails.

use crate::checks::acknowledged_or_error::check_error;
use crate::checks::no_stale_read::check_size;
use crate::mount::{in_threads, visit};
use crate::os::{self, elapsed, net, pick, random, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::World;
use brickraft_driver::thread::sleep;
use brickraft_vocabulary::fop::{Errno, Gfid};
use futures_util::future::join;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const DIRS: usize = 3;
const NAMES: usize = 9;
const THREADS: usize = 4;
/// Mounts get their first leases after about half of it.
const DURATION: Duration = Duration::from_secs(6);
const O_WRONLY: u32 = 1;

/// What the volume must hold.
struct Model {
    dirs: Vec<Gfid>,
    /// The size of the file that has each name. A thread borrows it for its step.
    sizes: [RefCell<Option<u64>>; NAMES],
    /// The kernel lets one thread at a time change a directory's names.
    is_changing_names: Cell<bool>,
}

impl Model {
    fn place(&self, name: usize) -> (Gfid, String) {
        (self.dirs[name % DIRS], format!("f{name}"))
    }

    /// Does nothing while another thread changes names.
    fn change_names(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.is_changing_names.replace(true) {
            return Ok(());
        }
        change().map(|()| self.is_changing_names.set(false))
    }

    fn step(&self, mount: &Mount) -> Result<()> {
        let (name, other) = (random(0..NAMES), random(0..NAMES));
        let Ok(mut size) = self.sizes[name].try_borrow_mut() else { return Ok(()) };
        let (dir, entry) = self.place(name);
        let found = match mount.lookup(dir, &entry) {
            Err(Errno::ENOENT) => None,
            found => Some(found?),
        };
        check_size(&entry, found.as_ref().map(|attr| attr.size), *size);
        match (random(0..10), found) {
            (0..4, _) => mount.list(self.place(other).0).map(drop),
            (_, None) => self.change_names(|| {
                mount.close(mount.create(dir, &entry)?);
                *size = Some(0);
                Ok(())
            }),
            (4, Some(_)) => self.change_names(|| mount.unlink(dir, &entry).map(|()| *size = None)),
            (5, Some(_)) => {
                let Ok(mut replaced) = self.sizes[other].try_borrow_mut() else { return Ok(()) };
                let (new_dir, new_entry) = self.place(other);
                self.change_names(|| mount.rename((dir, &entry), (new_dir, &new_entry), 0).map(|()| *replaced = size.take()))
            }
            (_, Some(attr)) => {
                let file = mount.open(attr.gfid, O_WRONLY)?;
                mount.write(&file, Some(attr.size), b"x")?;
                mount.close(file);
                *size = Some(attr.size + 1);
                Ok(())
            }
        }
    }

    /// Runs threads that pause for up to `pause_ms` between steps.
    fn work(self: &Rc<Self>, mount: &Rc<Mount>, pause_ms: u64, until: Duration) {
        let model = self.clone();
        in_threads(mount, THREADS, move |mount, _| {
            while elapsed() < until && os::current_process().is_alive() {
                model.step(mount).unwrap_or_else(|errno| check_error("a step", errno, mount.since));
                sleep(random_ms(0, pause_ms));
            }
        });
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(1, 2).await;
    let hosts = [os::add_host(), os::add_host()];
    let make_dirs = |mount: &Rc<Mount>| (0..DIRS).map(|dir| mount.mkdir(Gfid::ROOT, &format!("d{dir}"))).collect::<Result<_>>();
    let dirs = visit(hosts[0], make_dirs).await.expect("nothing has failed");
    let model = Rc::new(Model { dirs, sizes: Default::default(), is_changing_names: Cell::new(false) });
    net::set_slow(hosts[0], os::chance(0.3));
    // The less the second mount does, the longer leases last.
    let (until, second_pause_ms) = (elapsed() + DURATION, *pick(&[50, 500, 3_000]));
    let mount = |host, pause_ms| {
        let model = model.clone();
        visit(host, move |mount| model.work(mount, pause_ms, until))
    };
    join(mount(hosts[0], 10), mount(hosts[1], second_pause_ms)).await;
}
