//! The process of a mount: the real volume client, with applications as its threads.

use crate::checks::the_system_recovers::RECOVERY_MAX;
use crate::checks::{every_task_ends, require};
use crate::os::trace::event;
use crate::os::{self, Host, Process, block_on, chance, ms, random};
use crate::server::network::Network;
use crate::server::{SERVERS, address};
use crate::workload::syscalls::Mount;
use crate::workload::{Application, Workload};
use crate::world::VOLUME;
use brickraft_driver::thread::sleep;
use brickraft_vocabulary::translator::Translator;
use brickraft_volume::{ClientOptions, VolumeClient};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot, watch};

thread_local! {
    /// The directory that new mounts of this run show; empty for the whole volume.
    pub static DIRECTORY: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
}

/// Mounts the volume in the running process; tries until that works or the process is dead.
pub fn open(write_behind: bool) -> Option<Mount> {
    open_source(VOLUME, write_behind)
}

fn open_source(source: &str, write_behind: bool) -> Option<Mount> {
    let began = os::elapsed();
    let mut servers: Vec<String> = (0..SERVERS).map(address).collect();
    while os::current_process().is_alive() {
        servers.rotate_left(random(0..SERVERS));
        let options = ClientOptions { write_behind, ..ClientOptions::default() };
        match VolumeClient::open(Box::new(Network), &servers, &format!("{source}{}", DIRECTORY.get()), options) {
            Ok(client) => return Some(Mount::new(client)),
            Err(e) => require!(os::elapsed() - began < RECOVERY_MAX, "cannot mount {source}: {e}"),
        }
        sleep(ms(200));
    }
    None
}

/// Mounts the volume on `host`, runs `work`, and unmounts it.
pub async fn visit<T: 'static>(host: Host, work: impl FnOnce(&Rc<Mount>) -> T + 'static) -> T {
    let (process, result) = run_visitor(host, VOLUME.to_owned(), work).await;
    every_task_ends::check_exit(process, "a mount").await;
    result
}

/// The same for any volume or snapshot. It does not wait for the process to exit, which takes seconds.
pub async fn visit_source<T: 'static>(host: Host, source: String, work: impl FnOnce(&Rc<Mount>) -> T + 'static) -> T {
    let (process, result) = run_visitor(host, source, work).await;
    brickraft_driver::task::spawn(every_task_ends::check_exit(process, "a mount"));
    result
}

async fn run_visitor<T: 'static>(host: Host, source: String, work: impl FnOnce(&Rc<Mount>) -> T + 'static) -> (Process, T) {
    let (process, (done, result)) = (os::spawn_process(host, "visitor"), oneshot::channel());
    os::spawn_thread(process, "main", move || {
        let Some(mount) = open_source(&source, true).map(Rc::new) else { return };
        let result = work(&mount);
        mount.client.close();
        let _ = done.send(result);
    });
    (process, result.await.expect("nothing kills a visitor"))
}

/// Runs `work` in `count` threads of this process, and waits for them. It gets the thread's number.
pub fn in_threads(mount: &Rc<Mount>, count: usize, work: impl Fn(&Mount, usize) + 'static) {
    let (work, (working, mut ended)) = (Rc::new(work), mpsc::channel::<()>(1));
    for thread in 0..count {
        let (work, mount, working) = (work.clone(), mount.clone(), working.clone());
        os::spawn_thread(os::current_process(), &format!("application{thread}"), move || {
            work(&mount, thread);
            drop((mount, working));
        });
    }
    drop(working);
    block_on(ended.recv());
}

struct Running {
    process: Process,
    /// Dropped to make the applications end.
    stop: watch::Sender<()>,
    unmounted: oneshot::Receiver<()>,
}

/// A place where the volume is mounted for most of a run.
pub struct MountPoint {
    pub index: usize,
    pub host: Host,
    workload: Rc<Workload>,
    running: RefCell<Option<Running>>,
}

impl MountPoint {
    pub fn new(index: usize, host: Host, workload: Rc<Workload>) -> Self {
        Self { index, host, workload, running: RefCell::default() }
    }

    pub fn process(&self) -> Option<Process> {
        self.running.borrow().as_ref().map(|running| running.process)
    }

    /// Mounts the volume and starts the applications, unless they run.
    pub fn start(&self) {
        if self.process().is_some() {
            return;
        }
        let (index, workload, threads, write_behind) = (self.index, self.workload.clone(), random(1..=2), chance(0.9));
        event!("mount {index} starts with {threads} threads, write-behind {write_behind}");
        let process = os::spawn_process(self.host, &format!("mount{index}"));
        let ((stop, mut stopped), (done, unmounted)) = (watch::channel(()), oneshot::channel());
        self.running.replace(Some(Running { process, stop, unmounted }));
        os::spawn_thread(process, "main", move || {
            let volume = workload.model.as_ref().map_or(VOLUME, |model| model.volume.get());
            let Some(mount) = open_source(volume, write_behind).map(Rc::new) else { return };
            let (working, mut ended) = mpsc::channel::<()>(1);
            for thread in 0..threads + usize::from(chance(0.5)) {
                let (mount, workload, working, stopped) = (mount.clone(), workload.clone(), working.clone(), stopped.clone());
                os::spawn_thread(process, &format!("application{thread}"), move || {
                    let go_on = || process.is_alive() && stopped.has_changed().is_ok();
                    if let Some(model) = &workload.model {
                        model.run(&mount, index, go_on);
                    } else if thread == threads {
                        workload.watch(&mount, go_on);
                    } else {
                        Application::new(&workload, &mount, index, thread).run(go_on);
                    }
                    drop(working);
                });
            }
            drop(working);
            let _ = block_on(stopped.changed());
            // In a killed process, closing the client makes the applications' calls return.
            if process.is_alive() {
                block_on(ended.recv());
            }
            mount.client.close();
            let _ = done.send(());
        });
    }

    /// Lets the applications finish, and unmounts.
    pub async fn stop(&self) {
        let Some(Running { process, stop, unmounted }) = self.running.take() else { return };
        drop(stop);
        every_task_ends::check_returns("an unmount", unmounted).await;
        event!("mount {} is unmounted", self.index);
        let exit = every_task_ends::check_exit(process, "a mount");
        // Runs with a model unmount often, and would spend most of their time here.
        if self.workload.model.is_some() { drop(brickraft_driver::task::spawn(exit)) } else { exit.await }
    }

    /// As SIGKILL.
    pub fn kill(&self) {
        self.running.take().into_iter().for_each(|running| os::kill(running.process));
    }
}
