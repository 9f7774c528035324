//! The process of a server: a member on one thread and management on another, which starts a thread for each brick.

pub mod brick_disk;
mod disks;
mod link;
pub mod member;
pub mod network;
pub mod repair;
mod store_disk;

use crate::checks::{every_task_ends, require};
use crate::os::trace::event;
use crate::os::{self, Host, Process, ms};
use crate::workload::keys::{self, KeyClients};
use brickraft_driver::task::{sleep, spawn};
use brickraft_engine::member::identity::{InitialMember, bootstrap};
use brickraft_engine::member::{MemberHandle, POOL_VOTERS_MAX, Start};
use brickraft_engine::raft::Membership;
use brickraft_engine::types::NodeId;
use brickraft_management::node::ServerConfig;
use brickraft_management::node::admin::{Admin, Parts};
use brickraft_management::node::keys::Keys;
use brickraft_management::protocol::BRICK_PORT;
use disks::Disks;
use member::{DataDir, Speed};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;

/// In all scenarios but [`crate::large_pool`].
pub const SERVERS: usize = 3;
/// The operator's host comes before the servers'.
const FIRST_HOST: usize = 1;

/// Only a name: no packet is sent to it.
pub fn ip(host: Host) -> IpAddr {
    Ipv4Addr::new(127, 0, 2, u8::try_from(host.0).expect("a few hosts")).into()
}

/// The address that servers see. `auth.allow` never confines a loopback address, so tenants get one of the range for documentation.
fn source_ip(host: Host) -> IpAddr {
    let is_tenant = host.0 >= FIRST_HOST + SERVERS && !crate::mount::DIRECTORY.get().is_empty();
    if is_tenant { Ipv4Addr::new(192, 0, 2, host.0 as u8).into() } else { Ipv4Addr::new(127, os::net::moves(host), 2, host.0 as u8).into() }
}

fn host_of(ip: IpAddr) -> Host {
    let IpAddr::V4(ip) = ip else { panic!("{ip} is not a simulated host") };
    Host(ip.octets()[3].into())
}

/// A mount has no address for a primary that it has heard of before its record.
fn host_at(address: &str) -> Option<Host> {
    address.parse::<SocketAddr>().ok().map(|address| host_of(address.ip()))
}

/// The address of a server's brick port.
pub fn address(server: usize) -> String {
    format!("{}:{BRICK_PORT}", ip(Host(FIRST_HOST + server)))
}

/// `HOST:/DIR`.
pub fn brick_name(server: usize, number: usize) -> String {
    format!("{}:/brick{number}", ip(Host(FIRST_HOST + server)))
}

/// The server of the brick `HOST:/DIR`.
pub fn server_of(brick: &str) -> usize {
    host_of(brick.split(':').next().and_then(|host| host.parse().ok()).expect("a brick's name")).0 - FIRST_HOST
}

struct Running {
    process: Process,
    /// SIGTERM.
    stop: Rc<Notify>,
    member: Option<MemberHandle>,
}

/// A server's host and disks, and its process while that runs.
pub struct Server {
    pub index: usize,
    pub host: Host,
    pub id: NodeId,
    founders: Membership,
    pub data_dir: RefCell<DataDir>,
    pub log_speed: Rc<Cell<Speed>>,
    disks: RefCell<Arc<Disks>>,
    key_clients: Rc<KeyClients>,
    running: RefCell<Option<Running>>,
}

/// The founders of a new cluster, on new hosts. Those beyond [`POOL_VOTERS_MAX`] are learners.
pub fn servers(count: usize, key_clients: &Rc<KeyClients>) -> Vec<Rc<Server>> {
    let hosts: Vec<Host> = (0..count).map(|_| os::add_host()).collect();
    assert_eq!(hosts[0], Host(FIRST_HOST));
    let member = |host: &Host| InitialMember { name: format!("m{}", host.0), peer_urls: vec![format!("http://{}:2380", ip(*host))] };
    let (_, mut founders) = bootstrap(&hosts.iter().map(member).collect::<Vec<_>>(), "sim");
    while founders.voters.len() > POOL_VOTERS_MAX {
        founders.learners.extend(founders.voters.pop_last());
    }
    let server = |(index, id)| Server {
        index,
        host: hosts[index],
        id,
        founders: founders.clone(),
        data_dir: RefCell::new(DataDir::new()),
        log_speed: Rc::default(),
        disks: RefCell::default(),
        key_clients: key_clients.clone(),
        running: RefCell::default(),
    };
    founders.ids().enumerate().map(server).map(Rc::new).collect()
}

impl Server {
    pub fn process(&self) -> Option<Process> {
        self.running.borrow().as_ref().map(|running| running.process)
    }

    pub fn member(&self) -> Option<MemberHandle> {
        self.running.borrow().as_ref()?.member.clone()
    }

    pub fn disks(&self) -> Arc<Disks> {
        self.disks.borrow().clone()
    }

    /// Starts the process, unless it runs.
    pub fn start(self: &Rc<Self>) {
        if self.process().is_none() {
            let (process, stop) = (os::spawn_process(self.host, &format!("server{}", self.index)), Rc::<Notify>::default());
            self.running.replace(Some(Running { process, stop: stop.clone(), member: None }));
            os::spawn_loop(process, "member", self.clone().run_member(stop));
        }
    }

    async fn run_member(self: Rc<Self>, stop: Rc<Notify>) {
        let peers: BTreeMap<NodeId, Host> = self.founders.ids().zip((FIRST_HOST..).map(Host)).collect();
        let start = Start::Founder(self.founders.clone());
        if repair::ENABLED.get() {
            repair::make_whole(self.id, &start, &peers, &self.data_dir).await;
        }
        let (handle, run) = member::open(self.id, start, &peers, (&self.data_dir.borrow(), self.log_speed.clone()));
        self.running.borrow_mut().as_mut().expect("it runs").member = Some(handle.clone());
        spawn(keys::run(handle.clone(), self.key_clients.clone()));
        if repair::ENABLED.get() {
            repair::start_checks(handle.clone(), &peers);
        }
        let (parts, store) = (self.parts(handle.clone()), Arc::downgrade(handle.store()));
        os::spawn_loop(os::current_process(), "management", async move {
            let admin = Admin::start(parts);
            tokio::select! {
                biased;
                () = stop.notified() => {}
                () = network::serve(admin.clone()) => {}
            }
            admin.stop().await;
            // The real management thread ends first too.
            os::spawn_loop(os::current_process(), "main", async move { handle.stop().await });
        });
        let ended = run.await;
        let is_damaged = repair::ENABLED.get() && store.upgrade().is_some_and(|store| store.damage().is_some());
        require!(ended.is_ok() || is_damaged, "server {} has failed: {ended:?}", self.index);
    }

    fn parts(&self, member: MemberHandle) -> Parts {
        let (host, listen_brick) = (Some(ip(self.host).to_string()), Some(address(self.index)));
        Parts {
            config: ServerConfig { host, listen_brick, ..ServerConfig::default() },
            node: self.id,
            cluster_id: 1,
            member,
            // Without a file it makes a throwaway certificate, and writes nothing.
            keys: Keys::open(Path::new("/nonexistent"), 1).expect("make a certificate"),
            disks: self.disks(),
            network: Arc::new(network::Network),
        }
    }

    /// SIGKILL, or the loss of power. The latter also affects the disks of a server that is down.
    pub fn kill(&self, power_cut: bool) {
        self.running.take().into_iter().for_each(|running| os::kill(running.process));
        self.data_dir.borrow_mut().detach(power_cut);
        self.disks.replace_with(|disks| Arc::new(disks.detach(power_cut)));
    }

    /// SIGTERM. Returns when the process has exited.
    pub async fn stop(&self) {
        let process = self.process();
        self.terminate().await;
        if process.is_some() && self.process() == process {
            self.kill(false);
        }
    }

    /// SIGTERM. Returns when the process is about to exit.
    pub async fn terminate(&self) {
        let Some((process, stop)) = self.running.borrow().as_ref().map(|running| (running.process, running.stop.clone())) else { return };
        event!("server {} stops", self.index);
        stop.notify_one();
        let ended = async {
            while process.is_alive() && process.threads().iter().any(|(name, _)| name == "member") {
                sleep(ms(20)).await;
            }
        };
        every_task_ends::check_returns("the stop of a server", ended).await;
    }
}
