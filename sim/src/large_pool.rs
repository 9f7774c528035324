//! A directed scenario for a pool with standby servers: one with bricks fails and returns, and a voter is lost for good. It prints what
//! each phase costs the store. `SIM_SERVERS` and `SIM_GROUPS` set its size.

use crate::checks::require;
use crate::checks::the_system_recovers::eventually;
use crate::mount::visit;
use crate::operator::{self, wait_for_failback, wait_until_healthy};
use crate::os::{self, elapsed, ms, net, pick};
use crate::server::member::TRAFFIC;
use crate::server::{SERVERS, Server, brick_name, ip, servers};
use crate::tests::number;
use crate::workload::files::{File, Writer};
use crate::workload::keys::KeyClients;
use crate::workload::syscalls::Mount;
use brickraft_driver::task::sleep;
use brickraft_engine::member::{MemberHandle, POOL_VOTERS_MAX};
use brickraft_management::node::cluster::{Change, transaction};
use brickraft_management::protocol::Ask;
use brickraft_management::records::{StandbyRecord, standby_key};
use brickraft_vocabulary::fop::Gfid;
use std::rc::Rc;

/// A voter without bricks, to which the operator sends no commands.
const LOST_VOTER: usize = SERVERS;
/// Each is in a directory of its own, and so in a random group.
const FILES: u64 = 20;

/// Runs a phase and prints its cost. Returns the number of entries that it added to the log.
async fn measure(name: &str, member: &MemberHandle, phase: impl Future<Output = ()>) -> u64 {
    let index = async || eventually("a leader", async || member.read_index().await.map_err(|e| e.to_string())).await.0;
    let (first, began, before) = (index().await, elapsed(), TRAFFIC.get());
    phase.await;
    let (entries, seconds, after) = (index().await - first, (elapsed() - began).as_secs_f64(), TRAFFIC.get());
    let (messages, kib) = ((after.0 - before.0) as f64 / seconds, (after.1 - before.1) as f64 / 1024.0 / seconds);
    eprintln!("{name}: {seconds:.1} s, {entries} log entries, {messages:.0} messages/s, {kib:.0} KiB/s");
    entries
}

pub fn write_file(mount: &Mount, number: u64) -> Rc<File> {
    mount.mkdir(Gfid::ROOT, &format!("d{number}")).expect("nothing has failed yet");
    let file = File::new(number, &format!("/d{number}"));
    let mut writer = Writer::create(mount, file.clone()).expect("nothing has failed yet");
    writer.write(mount);
    writer.fsync(mount);
    writer.close(mount);
    file
}

/// Two copies for each group, on neighbouring servers.
fn bricks(servers: usize, groups: usize) -> Vec<String> {
    let hosts: Vec<usize> = (0..servers).filter(|server| *server != LOST_VOTER).collect();
    (0..2 * groups).map(|number| brick_name(hosts[number % hosts.len()], number)).collect()
}

async fn replace_voter(lost: &Server, member: &MemberHandle) {
    lost.kill(true);
    let detach = Ask::PeerDetach { host: ip(lost.host).to_string(), force: false };
    eventually("a standby to be promoted", async || {
        let members = member.members(true).await.map_err(|e| e.to_string())?;
        if members.contains(lost.id) {
            operator::command(detach.clone()).await?;
        }
        if members.voters.len() == POOL_VOTERS_MAX && !members.contains(lost.id) { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
}

/// Starts the voters and the standbys. Returns them with the first one's member.
pub async fn start_pool(count: usize) -> (Vec<Rc<Server>>, MemberHandle) {
    let keys = Rc::<KeyClients>::default();
    keys.stop();
    let servers = servers(count, &keys);
    servers.iter().for_each(Server::start);
    let member = eventually("the first server", async || servers[0].member().ok_or_else(String::new)).await;
    let standbys = &servers[POOL_VOTERS_MAX..];
    let records = || standbys.iter().map(|server| Change::put(standby_key(server.id), &StandbyRecord {})).collect();
    eventually("the records that probes write", async || member.propose(transaction(&[], records())).await.map_err(|e| e.to_string()))
        .await;
    (servers, member)
}

/// The main function of the operator's process.
pub async fn play() {
    let (count, groups) = (number("SIM_SERVERS").unwrap_or(10) as usize, number("SIM_GROUPS").unwrap_or(18) as usize);
    assert!((POOL_VOTERS_MAX + 1..=250).contains(&count), "SIM_SERVERS must be from 8 to 250");
    let ((servers, member), host) = (start_pool(count).await, os::add_host());
    let create = async {
        operator::create_on(count, bricks(count, groups), 2).await;
        wait_until_healthy().await;
    };
    measure("create and start", &member, create).await;
    let files: Vec<_> = visit(host, |mount| (1..=FILES).map(|number| write_file(mount, number)).collect()).await;
    let verify = async || {
        let files = files.clone();
        let read = visit(host, move |mount| files.iter().try_for_each(|file| file.verify(mount, true))).await;
        require!(read.is_ok(), "a synced file cannot be read: {read:?}");
    };

    let (victim, primaries) = (pick(&servers[POOL_VOTERS_MAX..]), operator::primaries_by_server().await);
    let fail = async {
        net::power_off(victim.host);
        victim.kill(true);
        sleep(ms(3_000)).await;
    };
    measure("a server fails", &member, fail).await;
    verify().await;
    let come_back = async {
        net::power_on(victim.host);
        victim.start();
        wait_for_failback(&primaries).await;
    };
    measure("it returns", &member, come_back).await;
    measure("a voter is replaced", &member, replace_voter(&servers[LOST_VOTER], &member)).await;
    verify().await;
    let entries = measure("idle", &member, sleep(ms(6_000))).await;
    require!(entries == 0, "an idle pool has written {entries} entries to the log");
}
