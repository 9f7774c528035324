//! A directed scenario for mounts that outlive their process. One application keeps its descriptors while the client is handed over or
//! killed, again and again. Its lock and its unlinked file must survive, and an fsync that succeeds must cover all of its writes.

use crate::checks::{nothing_is_left_over, require};
use crate::mount::{open, visit};
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, Host, Process, block_on, chance, ms, pick, random, random_ms};
use crate::scenario::wait_for_bricks;
use crate::server::network::Network;
use crate::server::{Server, server_of};
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::journal::{Saved, Store};
use brickraft_vocabulary::translator::Translator;
use brickraft_volume::{ClientOptions, VolumeClient};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// The journal's storage. The threads of a killed process run on in the simulator, and must not write.
#[derive(Clone, Debug, Default)]
struct Memory(Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>);

impl Store for Memory {
    fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        let mut rows = self.0.lock().expect("no panic holds it");
        match value {
            _ if !os::current_process().is_alive() => {}
            Some(value) => drop(rows.insert(key.to_vec(), value.to_vec())),
            None => drop(rows.remove(key)),
        }
    }
}

/// What the kernel and the application know.
#[derive(Clone)]
struct Application {
    dirs: [Gfid; 2],
    log: Descriptor,
    unlinked: Descriptor,
    locked: Descriptor,
    /// It is locked and unlocked all the time.
    toggled: Descriptor,
    hold: u64,
    /// The offsets in `log` that were written since the last fsync. Each byte is written once, as 1.
    unsynced: std::ops::Range<u64>,
    /// A crash or a power cut has happened since the last fsync.
    may_fail: bool,
}

impl Application {
    fn start(mount: &Mount) -> Result<Self> {
        let dirs = [mount.mkdir(Gfid::ROOT, "a")?, mount.mkdir(Gfid::ROOT, "b")?];
        let create = |dir, name| mount.create(dir, name).and_then(|mut file| mount.fsync(&mut file).map(|()| file));
        let (log, unlinked) = (create(dirs[0], "log")?, create(dirs[1], "unlinked")?);
        let (locked, toggled) = (create(dirs[1], "locked")?, create(dirs[1], "toggled")?);
        mount.close(create(dirs[0], "moved")?);
        mount.unlink(dirs[1], "unlinked")?;
        Ok(Self { hold: mount.lock(&locked, 1)?, dirs, log, unlinked, locked, toggled, unsynced: 0..0, may_fail: false })
    }

    fn step(&mut self, mount: &Mount) -> Result<()> {
        match random(0..30) {
            0 => self.fsync(mount),
            1 => mount.write_locked(&self.locked, self.hold, 0),
            2 => mount.lock(&self.toggled, 2).map(|_| mount.unlock(&self.toggled, 2)),
            3 => mount.open(self.unlinked.attr.gfid, 0).map(|file| mount.close(file)),
            4 => {
                let (from, began) = (random(0..2), os::elapsed());
                let renamed = mount.rename((self.dirs[from], "moved"), (self.dirs[1 - from], "moved"), 0);
                require!(os::elapsed() < began + ms(30_000), "a rename waited for an intent of the previous process");
                renamed.or_else(|e| if e == Errno::ENOENT { Ok(()) } else { Err(e) })
            }
            _ => mount.write(&self.log, Some(self.unsynced.end), &[1]).map(|()| self.unsynced.end += 1),
        }
    }

    fn fsync(&mut self, mount: &Mount) -> Result<()> {
        let (start, len) = (self.unsynced.start, self.unsynced.end - self.unsynced.start);
        match mount.fsync(&mut self.log) {
            Ok(()) => {
                require!(mount.read_at(&self.log, start, len as u32)? == vec![1; len as usize], "fsync hid a loss in {:?}", self.unsynced)
            }
            Err(e) => require!(e == Errno::EIO && self.may_fail, "fsync failed without a reason: {e}"),
        }
        (self.unsynced.start, self.may_fail) = (self.unsynced.end, false);
        Ok(())
    }

    fn descriptors(&self) -> [&Descriptor; 4] {
        [&self.log, &self.unlinked, &self.locked, &self.toggled]
    }
}

/// One process of the mount. Dropping it kills it.
struct Life {
    process: Process,
    mount: Rc<Mount>,
    _alive: oneshot::Sender<()>,
}

impl Life {
    async fn begin(host: Host, start: impl FnOnce() -> Mount + 'static) -> Self {
        let (process, (started, mount), (alive, ended)) = (os::spawn_process(host, "mount"), oneshot::channel(), oneshot::channel());
        os::spawn_thread(process, "main", move || {
            let mount = Rc::new(start());
            let _ = started.send(mount.clone());
            let _ = block_on(ended);
            // This makes the calls in a killed process return.
            mount.client.close();
        });
        Self { process, mount: mount.await.expect("it starts"), _alive: alive }
    }

    /// Starts `work` in a thread of the process. It must not fail while that lives.
    fn run<T: 'static>(&self, work: impl FnOnce(&Mount) -> Result<T> + 'static) -> oneshot::Receiver<T> {
        let (mount, (done, result)) = (self.mount.clone(), oneshot::channel());
        os::spawn_thread(self.process, "application", move || match work(&mount) {
            Ok(value) => drop(done.send(value)),
            Err(e) => require!(false, "a call failed: {e}"),
        });
        result
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        os::kill(self.process);
    }
}

/// The application and the journal, which outlive the processes.
struct Survivors {
    application: Rc<RefCell<Application>>,
    memory: Memory,
    is_supervised: bool,
}

impl Survivors {
    /// Lets the application work, and ends the process by a crash or a handover.
    async fn use_up(&mut self, life: Life) {
        let (shared, crashes) = (self.application.clone(), self.is_supervised && chance(0.7));
        let mut working = life.run(move |mount| {
            let mut own = shared.borrow().clone();
            for _ in 0..random(20..200) {
                own.step(mount)?;
                if !os::current_process().is_alive() {
                    break;
                }
                shared.replace(own.clone());
                thread::sleep(random_ms(0, 3));
            }
            Ok(())
        });
        if crashes {
            let _ = task::timeout(random_ms(0, *pick(&[5, 300, 3_000])), &mut working).await;
            self.application.borrow_mut().may_fail = true;
            return event!("the mount crashes");
        }
        let _ = working.await;
        if !self.is_supervised {
            self.memory = Memory::default();
            life.mount.client.journal().set_store(Some(Box::new(self.memory.clone())));
        }
        let _ = life.run(|mount| Ok(mount.client.hand_over(ms(20_000))?)).await;
        event!("the mount is handed over");
    }

    async fn resume(&self, host: Host) -> Life {
        let saved = Saved::new(self.memory.0.lock().expect("no panic holds it").clone());
        let store = self.is_supervised.then(|| Box::new(self.memory.clone()) as Box<dyn Store>);
        let files = self.application.borrow().descriptors().map(|file| file.attr.gfid);
        let client =
            move || VolumeClient::resume(Box::new(Network), ClientOptions::default(), &saved, store, &files).expect("a valid journal");
        Life::begin(host, move || Mount::new(client())).await
    }
}

/// What another mount gets when it tries to lock `file`.
async fn rival_lock(file: &Descriptor) -> Result<u64> {
    let gfid = file.attr.gfid;
    visit(os::add_host(), move |mount| mount.lock(&mount.open(gfid, 0)?, 9)).await
}

/// Closes everything. The lock and the unlinked file must go while the mount stays.
async fn check_release(world: &World, life: &Life, application: Application) {
    let locked = application.locked.clone();
    require!(rival_lock(&locked).await == Err(Errno::EAGAIN), "the lock was lost");
    let closed = life.run(move |mount| {
        thread::sleep(ms(3_000));
        mount.read_at(&application.unlinked, 0, 1)?;
        let names = application.dirs.map(|dir| mount.lookup(dir, "moved").is_ok());
        require!(names[0] != names[1], "a rename was left half done: {names:?}");
        mount.unlock(&application.locked, 1);
        application.descriptors().into_iter().for_each(|file| mount.close(file.clone()));
        Ok(())
    });
    let _ = closed.await;
    require!(rival_lock(&locked).await.is_ok(), "the lock was not released");
    let layout = operator::layout().await;
    wait_for_bricks(world, &layout, |store| nothing_is_left_over::keeps_orphans(store) || nothing_is_left_over::keeps_intents(store)).await;
    for brick in layout.iter().flatten() {
        nothing_is_left_over::check_brick(brick, &mut world.servers[server_of(brick)].disks().get(brick).expect("a disk").state().store);
    }
}

/// The main function of the operator's process.
pub async fn play() {
    let (world, host) = (World::new(Workload::random(false)), os::add_host());
    world.start_volume(*pick(&[1, 3]), 2).await;
    // With a second mount there are leases on objects instead of the exclusive one.
    let neighbour = Life::begin(os::add_host(), || open(true).expect("it lives")).await;
    let _ = neighbour
        .run(|mount| {
            if chance(0.5) {
                mount.list(Gfid::ROOT).map(drop)
            } else {
                mount.client.close();
                Ok(())
            }
        })
        .await;

    let (mut life, memory, is_supervised) = (Life::begin(host, || open(true).expect("it lives")).await, Memory::default(), chance(0.7));
    life.mount.client.journal().set_store(is_supervised.then(|| Box::new(memory.clone()) as Box<dyn Store>));
    let started = life.run(|mount| {
        mount.client.save();
        Application::start(mount)
    });
    let Ok(application) = started.await else { return };
    let mut survivors = Survivors { application: Rc::new(RefCell::new(application)), memory, is_supervised };
    let (lives, failover, loses_power) = (random(2..=6), random(0..12), chance(0.25));
    for number in 1..=lives {
        survivors.use_up(life).await;
        if loses_power && number == lives {
            event!("all servers lose power");
            world.servers.iter().for_each(|server| server.kill(true));
            survivors.application.borrow_mut().may_fail = true;
        } else if number == failover {
            event!("a server dies");
            pick(&world.servers).kill(false);
        }
        task::sleep(random_ms(0, 200)).await;
        life = survivors.resume(host).await;
    }
    world.servers.iter().for_each(Server::start);
    operator::wait_until_healthy().await;
    let mut application = survivors.application.borrow().clone();
    if let Ok(application) = life.run(move |mount| application.fsync(mount).map(|()| application)).await
        && !loses_power
    {
        check_release(&world, &life, application).await;
    }
}
