//! A directed scenario for racks and spares. A disk and then a voter are lost, and the store's leader fails during each replacement.
//! Maintenance and the outage of a rack replace nothing.

use crate::checks::require;
use crate::checks::the_system_recovers::eventually;
use crate::large_pool::{start_pool, write_file};
use crate::mount::visit;
use crate::operator::{self, layout, wait_until_healthy};
use crate::os::{self, chance, ms, net, random_ms};
use crate::server::member::Speed;
use crate::server::network::ask;
use crate::server::{Server, address, brick_name, ip};
use brickraft_brick::store::BrickStore;
use brickraft_driver::task::sleep;
use brickraft_engine::raft::Membership;
use brickraft_management::pool::{PoolReport, PoolRequest};
use std::rc::Rc;
use std::time::Duration;

/// Each server's rack. The first has four of the initial seven votes.
const RACKS: &str = "aaaabbbccc";
/// Longer than a replacement takes, with the delays of 4 s.
const LONG_ENOUGH: Duration = ms(9_000);

async fn send(request: PoolRequest) -> PoolReport {
    eventually("a pool command", async || ask(&address(0), &request, LONG_ENOUGH).await.map_err(|e| e.to_string())).await
}

async fn wait_for_members(server: &Server, condition: impl Fn(&Membership) -> bool) {
    let members = || server.member().map(|member| member.last_status().membership).unwrap_or_default();
    eventually("the voters to change", async || if condition(&members()) { Ok(()) } else { Err(format!("{:?}", members())) }).await;
}

/// Crashes or isolates the leader about when the directory of the spare on `server` changes, and waits for the replacement.
async fn disturb_replacement(servers: &[Rc<Server>], server: usize) {
    let spare = brick_name(server, 0);
    let volume = || servers[server].disks().get(&spare).map(|disk| disk.state().store.meta().volume);
    let (before, began) = (volume(), os::elapsed());
    while volume() == before {
        require!(os::elapsed() - began < 4 * LONG_ENOUGH, "{spare} is not used");
        sleep(ms(1)).await;
    }
    sleep(random_ms(0, 10)).await;
    if let Some(leader) = servers.iter().find(|server| server.member().is_some_and(|member| member.last_status().is_leader())) {
        let links = || servers.iter().filter(|s| s.id != leader.id).flat_map(|s| [(s.host, leader.host), (leader.host, s.host)]);
        if chance(0.5) {
            leader.kill(true)
        } else {
            links().for_each(|(from, to)| net::cut(from, to))
        }
        sleep(random_ms(500, 2_500)).await;
        links().for_each(|(from, to)| net::mend(from, to));
        leader.start();
    }
    wait_until_healthy().await;
    require!(layout().await[0].contains(&spare), "{spare} has not become a brick");
}

/// The main function of the operator's process.
pub async fn play() {
    let ((servers, _), client) = (start_pool(RACKS.len()).await, os::add_host());
    let (host, brick) = (|server: usize| ip(servers[server].host).to_string(), |server| brick_name(server, 0));
    operator::create_on(servers.len(), vec![brick(3), brick(4)], 2).await;
    for (server, rack) in RACKS.chars().enumerate() {
        send(PoolRequest::PeerSetRack { host: host(server), rack: Some(rack.into()) }).await;
    }
    for option in ["failed-disk-delay", "silent-server-delay", "detach-voter-delay"] {
        send(PoolRequest::PoolSet { option: option.into(), seconds: 4 }).await;
    }
    for server in [5, 7] {
        send(PoolRequest::SpareAdd { spare: brick(server), force: false }).await;
    }
    wait_for_members(&servers[0], |members| members.voters.len() == 9).await;
    wait_until_healthy().await;
    let file = visit(client, |mount| write_file(mount, 1)).await;

    let set_speed = |speed| servers[3].disks().get(&brick(3)).expect("the old brick is kept").state().speed = speed;
    set_speed(Speed::Hung);
    if chance(0.5) {
        // The brick has left its group by then, and hangs while it is opened.
        sleep(ms(3_500)).await;
        servers[3].kill(true);
        servers[3].start();
    }
    disturb_replacement(&servers, 7).await;
    set_speed(Speed::Normal);

    send(PoolRequest::PeerMaintenance { host: host(4), seconds: LONG_ENOUGH.as_secs() }).await;
    servers[4].kill(true);
    sleep(LONG_ENOUGH).await;
    require!(layout().await == [[brick(7), brick(4)]], "a server in maintenance was replaced");
    disturb_replacement(&servers, 5).await;
    wait_for_members(&servers[0], |members| members.voters.len() == 9 && !members.contains(servers[4].id)).await;

    // What is left of rack b is less than a third of the servers.
    send(PoolRequest::SpareAdd { spare: brick(0), force: false }).await;
    servers[5..7].iter().for_each(|server| server.kill(true));
    sleep(LONG_ENOUGH).await;
    let report = send(PoolRequest::SpareList).await;
    require!(report.history.len() == 3 && report.spares[0].state == "free", "a silent rack was replaced: {report:?}");
    let read = visit(client, move |mount| file.verify(mount, true)).await;
    require!(read.is_ok(), "a synced file cannot be read: {read:?}");
}
