//! A directed scenario for the time that a failover takes: one mount writes and syncs while the server of one brick fails.
//!
//! Simulated time does not depend on the load of the machine, so the promised bounds can be checked exactly.

use crate::checks::failover_is_quick::{self, Failure};
use crate::faults::set_cut;
use crate::mount::visit;
use crate::operator;
use crate::os::trace::event;
use crate::os::{self, elapsed, ms, pick, random_ms};
use crate::server::server_of;
use crate::workload::Workload;
use crate::workload::files::{File, Writer};
use crate::workload::syscalls::Mount;
use crate::world::World;
use brickraft_driver::{task, thread};
use futures_util::future::join;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Writes and syncs until it is over. Returns the longest time that this took.
fn write(mount: &Mount, is_over: &Cell<bool>) -> Duration {
    let mut writer = Writer::create(mount, File::new(1, "/")).expect("nothing has failed yet");
    let mut longest = Duration::ZERO;
    while !is_over.get() {
        let began = elapsed();
        writer.chmod(mount);
        writer.fsync(mount);
        longest = longest.max(elapsed() - began);
        thread::sleep(random_ms(10, 100));
    }
    writer.close(mount);
    longest
}

/// The main function of the operator's process.
pub async fn play() {
    let world = World::new(Workload::random(false));
    world.start_volume(1, *pick(&[2, 3])).await;
    let (host, is_over) = (os::add_host(), Rc::new(Cell::new(false)));
    let failure = *pick(&[Failure::Killed, Failure::PowerCut, Failure::CutOff]);
    let victim = &world.servers[server_of(pick::<String>(&operator::layout().await[0]))];
    let fail = async {
        task::sleep(random_ms(2_000, 4_000)).await;
        let led_the_store = victim.member().map(|member| member.last_status()).is_some_and(|status| status.leader == Some(status.id));
        event!("{failure:?}: server {}", victim.index);
        let others = world.servers.iter().map(|server| server.host).chain([host]).filter(|other| *other != victim.host);
        let links: Vec<_> = others.flat_map(|other| [(victim.host, other), (other, victim.host)]).collect();
        match failure {
            Failure::Killed => victim.kill(false),
            Failure::PowerCut => world.power_off(victim.host),
            Failure::CutOff => set_cut(&links, true),
        }
        task::sleep(ms(4_000)).await;
        is_over.set(true);
        led_the_store
    };
    let writing = is_over.clone();
    let (stall, led_the_store) = join(visit(host, move |mount| write(mount, &writing)), fail).await;
    failover_is_quick::check(failure, led_the_store, stall);
}
