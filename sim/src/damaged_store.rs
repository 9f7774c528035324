//! The disk under one member at a time rots or loses its log, amid other faults. The member refills itself, and no client notices.

use crate::checks::require;
use crate::checks::the_system_recovers::eventually;
use crate::faults::{Fault, draw, episode};
use crate::os::trace::event;
use crate::os::{ms, pick, random, random_ms};
use crate::scenario::check_store;
use crate::server::Server;
use crate::server::repair::{ENABLED, REFILLS};
use crate::workload::Workload;
use crate::world::World;
use brickraft_driver::task::sleep;
use brickraft_engine::kv::Damage;
use futures_util::future::join;
use std::rc::Rc;

const FAULTS: &[Fault] = {
    use Fault::*;
    &[Crash, CrashAll, PowerCut, PowerCutAll, Pause, Isolate, CutLinks, Reset, SlowLinks, StalledLog]
};

/// Restarts each server whose member has found damage, as its process would by itself.
async fn supervise(world: &World) {
    loop {
        sleep(ms(100)).await;
        for server in &world.servers {
            let Some(member) = server.member() else { continue };
            require!(member.store().alarms().is_empty(), "an alarm was raised, although no member differs");
            if let Some(damage) = member.store().damage() {
                require!(matches!(damage, Damage::Unreadable(_)), "server {} was outvoted: {damage}", server.index);
                event!("server {} restarts: {damage}", server.index);
                restart(server);
            }
        }
    }
}

fn restart(server: &Rc<Server>) {
    if server.process().is_some() {
        server.kill(false);
        server.start();
    }
}

/// Returns whether only a refill can mend it.
async fn damage(server: &Rc<Server>) -> bool {
    sleep(random_ms(0, 3_000)).await;
    let (kind, was_running) = (random(0..4), server.process().is_some());
    event!("damage of kind {kind} to server {}", server.index);
    if kind < 2 {
        server.data_dir.borrow().rot_store(*pick(&[1, 3, 30]));
        return false;
    }
    // A running member never reads its log.
    server.kill(false);
    server.data_dir.borrow().spoil_log(kind == 2);
    if was_running {
        server.start();
    }
    true
}

async fn run(world: &World) {
    world.start_volume(1, 2).await;
    for _ in 0..random(1..=3) {
        sleep(random_ms(0, 12_000)).await;
        let (victim, refills) = (pick(&world.servers), REFILLS.get());
        let (needs_refill, ()) = join(damage(victim), episode(world, &draw(FAULTS))).await;
        // A scrub comes meanwhile.
        sleep(ms(5_000)).await;
        let is_serving = async || victim.member().ok_or("it is down")?.read_index().await.map(drop).map_err(|e| e.to_string());
        eventually("the damaged member to serve", is_serving).await;
        require!(!needs_refill || REFILLS.get() > refills, "server {} runs without its log", victim.index);
        let scrubbed = victim.member().expect("it runs").store().scrub();
        require!(scrubbed.is_ok(), "server {} has kept its damage: {scrubbed:?}", victim.index);
    }
    world.keys.stop();
    check_store(world).await;
}

/// The main function of the operator's process.
pub async fn play() {
    ENABLED.set(true);
    let mut world = World::new(Workload::renames());
    world.mounts.clear();
    tokio::select! {
        biased;
        () = run(&world) => {}
        () = supervise(&world) => {}
    }
}
