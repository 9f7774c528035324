//! A directed scenario for server sessions: a mount caches files of several groups and falls idle. Something fails, and another mount
//! changes some of the files. The first must need only one connection for each server, and then see the changes.

use crate::checks::no_stale_read::check_version;
use crate::checks::require;
use crate::checks::the_system_recovers::eventually;
use crate::faults::{Fault, episode};
use crate::mount::{MountPoint, visit};
use crate::operator::{self, wait_until_healthy};
use crate::os::{self, Process, chance, ms, net, pick, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Mount, Result};
use crate::world::{VOLUME, World};
use brickraft_driver::{task, thread};
use brickraft_management::protocol::{Ask, ClientStatus};
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::join;
use std::cell::Cell;
use std::rc::Rc;

const FAULTS: &[Fault] = {
    use Fault::*;
    &[Crash, CrashAll, Pause, Isolate, CutLinks, Reset, HungDisk, OldBrick, RestartInTurn, ReplaceBrick, ChangeGroupCount]
};
const FILES: usize = 12;
const O_WRONLY: u32 = 1;
/// The threads that only a group in use has.
const GROUP_THREADS: [&str; 3] = ["notices", "write-behind", "lease-renewal"];

/// A file, and its length after the last synced append.
type File = (Gfid, Cell<u64>);

fn create(mount: &Mount, number: usize) -> Result<File> {
    let mut file = mount.create(mount.mkdir(Gfid::ROOT, &format!("d{number}"))?, "f")?;
    let gfid = file.attr.gfid;
    mount.write(&file, None, b"x")?;
    mount.fsync(&mut file)?;
    mount.close(file);
    Ok((gfid, Cell::new(1)))
}

fn append_to_some(mount: &Mount, files: &[File]) -> Result<()> {
    for (gfid, length) in files.iter().filter(|_| chance(0.3)) {
        let mut file = mount.open(*gfid, O_WRONLY)?;
        (0..4).try_for_each(|_| mount.write(&file, None, b"x"))?;
        mount.fsync(&mut file)?;
        length.set(length.get() + 4);
        mount.close(file);
    }
    Ok(())
}

/// Looks at each file often enough to get a lease on it.
fn check(mount: &Mount, files: &[File]) -> Result<()> {
    for (gfid, length) in files.iter().cycle().take(8 * FILES) {
        check_version("the file's size", mount.fstat(*gfid)?.size, length.get());
        thread::sleep(random_ms(0, 10));
    }
    Ok(())
}

async fn wait_until_suspended(mount: Process) {
    eventually("one connection for each server", async || {
        let (servers, connections, threads) = (operator::primaries_by_server().await.len(), net::connections(mount, &[]), mount.threads());
        let has_group_threads = threads.iter().any(|(name, _)| GROUP_THREADS.contains(&name.as_str()));
        if connections <= servers && !has_group_threads { Ok(()) } else { Err(format!("{connections} for {servers} servers; {threads:?}")) }
    })
    .await;
}

/// The main function of the operator's process.
pub async fn play() {
    let mut world = World::new(Workload::random(false));
    // On a server's host, a reboot would start the random workload.
    world.mounts = vec![MountPoint::new(0, os::add_host(), world.workload.clone())];
    world.start_volume(*pick(&[1, 3, 8]), *pick(&[2, 3])).await;
    let other = os::add_host();
    let files: Result<Rc<[File]>> = visit(other, |mount| (0..FILES).map(|number| create(mount, number)).collect()).await;
    let files = files.expect("nothing has failed");
    // The mount sets this when it falls idle, and goes on when it is cleared.
    let idle = Rc::new(Cell::new(None));
    let (own, resting) = (files.clone(), idle.clone());
    let user = visit(world.mounts[0].host, move |mount| {
        let work = || check(mount, &own).and_then(|()| append_to_some(mount, &own)).and_then(|()| check(mount, &own));
        create(mount, FILES).and_then(|_| work()).expect("nothing has failed");
        resting.set(Some(os::current_process()));
        while resting.get().is_some() {
            thread::sleep(ms(100));
        }
        work().expect("no call may fail");
        // This use may race with the next suspension.
        thread::sleep(random_ms(20_000, 26_000));
        work().expect("no call may fail");
    });
    let disturb = async {
        let mount = eventually("the mount to fall idle", async || idle.get().ok_or_else(String::new)).await;
        task::sleep(ms(20_000)).await;
        wait_until_suspended(mount).await;
        let clients = operator::query::<Vec<ClientStatus>>(&Ask::VolumeClients { name: VOLUME.into() }).await;
        require!(clients.as_ref().is_ok_and(|clients| clients.len() == 1), "one mount is listed as {clients:?}");
        episode(&world, &[*pick(FAULTS)]).await;
        wait_until_healthy().await;
        visit(other, move |mount| append_to_some(mount, &files)).await.expect("no call may fail");
        if chance(0.5) {
            wait_until_suspended(mount).await;
        }
        idle.set(None);
    };
    join(user, disturb).await;
}
