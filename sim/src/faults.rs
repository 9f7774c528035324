//! What happens to the system. Faults come in episodes: a few overlap, each repairs itself, and then the system must recover.

use crate::operator::{self, Layout};
use crate::os::trace::event;
use crate::os::{self, Host, chance, net, pick, random, random_ms};
use crate::promises::Promise::{Continuity, Delivery, NoErrors, Retention};
use crate::promises::{restore_all, suspend};
use crate::server::brick_disk::HEALED;
use crate::server::member::Speed;
use crate::server::{Server, server_of};
use crate::world::World;
use brickraft_brick::replica::ReplicaTiming;
use brickraft_driver::task::{sleep, timeout};
use brickraft_net::tcp::SilenceLimit;
use futures_util::future::{join, join_all};
use std::rc::Rc;
use std::time::Duration;

/// After this time, mounts have delivered or given up what a fault held back.
const SETTLE: Duration = Duration::from_secs(2);

/// A fault, or something that an administrator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL for a server.
    Crash,
    CrashAll,
    /// Of one server's host.
    PowerCut,
    /// The host of a server or a mount loses power, and returns under its name at a new address.
    Vanish,
    /// Of all servers, and perhaps of the mounts' hosts.
    PowerCutAll,
    /// Failovers in quick succession: a crash or a power cut of all, and then a crash of another server while a brick is healed.
    InterruptedHeal,
    /// SIGSTOP for a server.
    Pause,
    PauseMount,
    KillMount,
    /// One server loses its network.
    Isolate,
    /// A server and a mount are cut off from the rest.
    Split,
    /// Some links fail, each in one direction or both.
    CutLinks,
    /// Connections of one host break.
    Reset,
    SlowLinks,
    SlowDisk,
    HungDisk,
    FullDisk,
    /// An fsync fails, and all after it until the brick is opened again. Writes that were not synced may be lost then.
    FailingDisk,
    /// The disk of a member's log is slow or hangs.
    StalledLog,
    /// A brick is put back from an older copy while the others run.
    OldBrick,
    /// The same while all servers are down. The old copy may start first.
    OldBrickAllDown,
    /// A member's data directory is put back from an older copy.
    OldDataDir,
    /// A mount is unmounted and mounted again.
    Remount,
    /// Nothing is mounted until the bricks have cleared their dirty bitmaps. Then a server crashes, and its heal compares only a few buckets.
    Checkpoint,
    RestartInTurn,
    ReplaceBrick,
    ChangeReplicaCount,
    /// `add-brick` and `rebalance`, or `remove-brick` of a group.
    ChangeGroupCount,
}

impl Fault {
    /// Whether others may overlap it. A restored copy is safe only while the rest of the system is whole.
    pub const fn may_overlap(self) -> bool {
        !matches!(self, Self::OldBrick | Self::OldBrickAllDown | Self::OldDataDir | Self::Remount | Self::Checkpoint)
    }

    const fn is_command(self) -> bool {
        matches!(self, Self::ReplaceBrick | Self::ChangeReplicaCount | Self::ChangeGroupCount | Self::RestartInTurn)
    }

    /// Whether a brick that it hits is opened again, and so forgets which operations it has carried out.
    const fn restarts_bricks(self) -> bool {
        matches!(self, Self::Crash | Self::PowerCut | Self::Vanish | Self::FailingDisk | Self::RestartInTurn | Self::HungDisk)
    }

    /// Suspends the promises that it may break. `redundant`: it is the only fault, and each group has another brick in sync.
    fn suspend_promises(self, redundant: bool) {
        use Fault::{CrashAll, CutLinks, FailingDisk, FullDisk, KillMount, PauseMount, PowerCutAll, SlowLinks, Split};
        if matches!(self, CrashAll | PowerCutAll) || (self.restarts_bricks() && !redundant) {
            suspend(Retention);
        }
        if matches!(self, CrashAll | PowerCutAll | PauseMount | KillMount | Split | CutLinks | SlowLinks) || !redundant {
            suspend(Delivery);
        }
        if matches!(self, FullDisk | FailingDisk) {
            suspend(NoErrors);
        }
        if self != Self::ChangeGroupCount {
            suspend(Continuity);
        }
    }
}

/// One to three of `faults` that may overlap.
pub fn draw(faults: &[Fault]) -> Vec<Fault> {
    let mut chosen = vec![*pick(faults)];
    for _ in 0..*pick(&[0, 0, 1, 2]) {
        let next = *pick(faults);
        if chosen[0].may_overlap() && next.may_overlap() && !(next.is_command() && chosen.iter().any(|fault| fault.is_command())) {
            chosen.push(next);
        }
    }
    chosen
}

/// Injects the `chosen` faults into a healthy system, and returns when it is healthy again.
pub async fn episode(world: &World, chosen: &[Fault]) {
    let (layout, primary) = (operator::layout().await, operator::some_primary().await);
    let redundant = chosen.len() == 1 && layout.iter().all(|group| group.len() > 1);
    event!("episode {chosen:?} on {layout:?}");
    join_all(chosen.iter().enumerate().map(async |(index, &fault)| {
        sleep(random_ms(0, if index == 0 { 0 } else { 2_500 })).await;
        let brick = primary.clone().filter(|_| chance(0.5)).unwrap_or_else(|| pick::<String>(pick::<Vec<_>>(&layout)).clone());
        let server = if chance(0.85) { &world.servers[server_of(&brick)] } else { pick(&world.servers) };
        Injection { world, layout: &layout, server, brick, redundant }.run(fault).await;
    }))
    .await;
    operator::wait_until_healthy().await;
    if !crate::promises::Since::now().kept(&[Delivery, Retention, NoErrors]) {
        sleep(SETTLE).await;
    }
    restore_all();
    event!("healthy");
}

/// How long a fault lasts: less than the leases and time-outs, about as long, or longer.
fn duration() -> Duration {
    let (least, most) = *pick(&[(1, 300), (300, 1_800), (1_800, 5_000), (1_800, 5_000)]);
    random_ms(least, most)
}

/// One fault, and its victim.
struct Injection<'a> {
    world: &'a World,
    layout: &'a Layout,
    server: &'a Rc<Server>,
    brick: String,
    redundant: bool,
}

impl Injection<'_> {
    async fn run(&self, fault: Fault) {
        let (world, server) = (self.world, self.server);
        // Most of the time no operation is in flight, and those moments are the least interesting.
        if chance(0.6) && timeout(os::ms(500), server.disks().next_write()).await.is_ok() {
            sleep(Duration::from_micros(random(0..1_000))).await;
        }
        fault.suspend_promises(self.redundant);
        event!("{fault:?} begins; victim: server {}, brick {}", server.index, self.brick);
        match fault {
            Fault::Crash => self.crash(std::slice::from_ref(server)).await,
            Fault::CrashAll => self.crash(&world.servers).await,
            Fault::PowerCut => self.power_cut(vec![server.host]).await,
            Fault::Vanish => self.vanish(if chance(0.8) { server.host } else { pick(&world.mounts).host }).await,
            Fault::PowerCutAll if chance(0.3) => self.power_cut(world.hosts()).await,
            Fault::PowerCutAll => self.power_cut(world.servers.iter().map(|server| server.host).collect()).await,
            Fault::InterruptedHeal => self.interrupt_heal().await,
            Fault::Pause => pause(server.process()).await,
            Fault::PauseMount => pause(pick(&world.mounts).process()).await,
            Fault::KillMount | Fault::Remount => self.end_mount(fault == Fault::Remount).await,
            Fault::Checkpoint => self.crash_after_checkpoint().await,
            Fault::Isolate => self.partition(&[server.host]).await,
            Fault::Split => self.partition(&[server.host, pick(&world.mounts).host]).await,
            Fault::CutLinks => self.cut_links().await,
            Fault::Reset => self.reset().await,
            Fault::SlowLinks => {
                let host = *pick(&world.hosts());
                for_a_while(|slow| net::set_slow(host, slow)).await;
            }
            Fault::SlowDisk | Fault::HungDisk | Fault::FullDisk | Fault::FailingDisk => self.disturb_disk(fault).await,
            Fault::StalledLog => {
                let speed = *pick(&[Speed::Slow, Speed::Hung]);
                for_a_while(|on| server.log_speed.set(if on { speed } else { Speed::Normal })).await;
            }
            Fault::OldBrick | Fault::OldBrickAllDown => self.restore_brick(fault == Fault::OldBrickAllDown).await,
            Fault::OldDataDir => self.restore_data_dir().await,
            Fault::RestartInTurn => self.restart_in_turn().await,
            Fault::ReplaceBrick => world.operator.replace_brick().await,
            Fault::ChangeReplicaCount => world.operator.change_replica_count().await,
            Fault::ChangeGroupCount => world.operator.change_group_count().await,
        }
        event!("{fault:?} ends");
    }

    /// A fault of a host is one of its mounts too.
    fn hit(&self, host: Host) {
        if self.world.has_mount(host) {
            suspend(Delivery);
        }
    }

    async fn boot(&self, hosts: &[Host]) {
        sleep(duration()).await;
        join_all(hosts.iter().map(async |&host| {
            sleep(random_ms(0, *pick(&[0, 300, 3_000]))).await;
            event!("{host:?} boots");
            self.world.boot(host);
        }))
        .await;
    }

    async fn crash(&self, servers: &[Rc<Server>]) {
        servers.iter().for_each(|server| server.kill(false));
        self.boot(&servers.iter().map(|server| server.host).collect::<Vec<_>>()).await;
    }

    async fn power_cut(&self, hosts: Vec<Host>) {
        for &host in &hosts {
            self.hit(host);
            self.world.power_off(host);
        }
        self.boot(&hosts).await;
    }

    /// It lasts until the connections to the old address have timed out.
    async fn vanish(&self, host: Host) {
        self.hit(host);
        self.world.power_off(host);
        net::change_address(host);
        join(self.boot(&[host]), sleep(SilenceLimit::SHORT.duration())).await;
    }

    async fn interrupt_heal(&self) {
        let (servers, mut healed) = (&self.world.servers, HEALED.with(tokio::sync::watch::Sender::subscribe));
        Fault::PowerCutAll.suspend_promises(false);
        let first = async {
            if chance(0.5) {
                self.crash(std::slice::from_ref(self.server)).await;
            } else {
                self.power_cut(servers.iter().map(|server| server.host).collect()).await;
            }
        };
        let second = async {
            let _ = timeout(os::ms(10_000), healed.changed()).await;
            let others: Vec<_> = servers.iter().filter(|server| server.host != *healed.borrow()).cloned().collect();
            sleep(random_ms(0, *pick(&[0, 3]))).await;
            let victim = pick(&others);
            event!("server {} crashes", victim.index);
            self.crash(std::slice::from_ref(victim)).await;
        };
        join(first, second).await;
    }

    async fn end_mount(&self, cleanly: bool) {
        let mount = pick(&self.world.mounts);
        event!("mount {} ends", mount.index);
        if cleanly {
            mount.stop().await;
            // Long enough for another mount to become the only one.
            sleep(random_ms(0, 5_000)).await;
        } else if self.world.servers.iter().all(|server| server.host != mount.host) && chance(0.5) {
            self.world.power_off(mount.host);
        } else {
            mount.kill();
        }
        self.boot(&[mount.host]).await;
    }

    async fn partition(&self, side: &[Host]) {
        side.iter().for_each(|&host| self.hit(host));
        let others = self.world.hosts().into_iter().filter(|host| !side.contains(host));
        cut(others.flat_map(|other| side.iter().flat_map(move |&host| [(host, other), (other, host)])).collect()).await;
    }

    async fn cut_links(&self) {
        let (hosts, mut links) = (self.world.hosts(), Vec::new());
        for _ in 0..random(1..=3) {
            let (a, b) = (if chance(0.5) { self.server.host } else { *pick(&hosts) }, *pick(&hosts));
            links.extend_from_slice(pick::<&[_]>(&[&[(a, b)], &[(b, a)], &[(a, b), (b, a)]]));
        }
        links.retain(|(from, to)| from != to);
        cut(links).await;
    }

    async fn reset(&self) {
        let host = if chance(0.5) { self.server.host } else { *pick(&self.world.hosts()) };
        for _ in 0..random(1..=4) {
            net::reset(host, *pick(&[0.3, 1.0]));
            let _ = timeout(random_ms(0, 500), self.server.disks().next_write()).await;
        }
    }

    async fn disturb_disk(&self, fault: Fault) {
        let all = fault == Fault::FullDisk && chance(0.5);
        let bricks = if all { self.layout.concat() } else { vec![self.brick.clone()] };
        for_a_while(|on| {
            for disk in bricks.iter().filter_map(|brick| self.world.servers[server_of(brick)].disks().get(brick)) {
                let mut disk = disk.state();
                match fault {
                    Fault::FullDisk => disk.store.set_full(on),
                    Fault::FailingDisk => disk.failing = on,
                    Fault::SlowDisk if on => disk.speed = Speed::Slow,
                    Fault::HungDisk if on => disk.speed = Speed::Hung,
                    _ => disk.speed = Speed::Normal,
                }
            }
        })
        .await;
        // A failed sync latches until the brick is opened again.
        let server = &self.world.servers[server_of(&self.brick)];
        if fault == Fault::FailingDisk && server.disks().get(&self.brick).is_some_and(|disk| disk.state().failed) {
            self.crash(std::slice::from_ref(server)).await;
        }
    }

    async fn restore_brick(&self, all_down: bool) {
        let (world, server) = (self.world, &self.world.servers[server_of(&self.brick)]);
        let Some(backup) = server.disks().get(&self.brick).filter(|_| self.redundant).map(|disk| disk.backup()) else { return };
        sleep(duration()).await;
        if !all_down {
            server.kill(false);
            server.disks().put(&self.brick, backup);
            return self.boot(&[server.host]).await;
        }
        // An old copy that starts alone cannot know that it is old, so nothing is mounted until the volume is recovered. The bricks
        // need half a second to record how far they got (docs/recovery.md, "Limits").
        world.unmount_all().await;
        sleep(os::ms(700)).await;
        world.servers.iter().for_each(|server| server.kill(false));
        server.disks().put(&self.brick, backup);
        let mut order: Vec<&Rc<Server>> = world.servers.iter().collect();
        let has_newer_copy =
            |other: &Server| other.index != server.index && self.layout.concat().iter().any(|b| server_of(b) == other.index);
        order.sort_by_key(|other| has_newer_copy(other));
        for (position, server) in order.into_iter().enumerate() {
            sleep(if position == 2 { duration() } else { Duration::ZERO }).await;
            server.start();
        }
        sleep(os::ms(3_000)).await;
        operator::recover().await;
        world.mounts.iter().for_each(|mount| mount.start());
    }

    async fn crash_after_checkpoint(&self) {
        self.world.unmount_all().await;
        sleep(ReplicaTiming::default().checkpoint).await;
        self.world.mounts.iter().for_each(|mount| mount.start());
        Fault::Crash.suspend_promises(self.redundant);
        self.crash(std::slice::from_ref(self.server)).await;
    }

    async fn restore_data_dir(&self) {
        let backup = self.server.data_dir.borrow().backup();
        sleep(duration()).await;
        Fault::Crash.suspend_promises(self.redundant);
        self.server.kill(false);
        self.server.data_dir.replace(backup);
        self.boot(&[self.server.host]).await;
    }

    async fn restart_in_turn(&self) {
        for server in &self.world.servers {
            server.stop().await;
            sleep(random_ms(0, 500)).await;
            self.world.boot(server.host);
            operator::wait_until_healthy().await;
        }
    }
}

/// Switches something on, and off again later.
async fn for_a_while(switch: impl Fn(bool)) {
    switch(true);
    sleep(duration()).await;
    switch(false);
}

/// Stops a process for a while.
pub async fn pause(process: Option<os::Process>) {
    for_a_while(|paused| process.into_iter().filter(|process| process.is_alive()).for_each(|process| os::set_paused(process, paused)))
        .await;
}

async fn cut(links: Vec<(Host, Host)>) {
    event!("cut: {links:?}");
    for_a_while(|on| set_cut(&links, on)).await;
}

/// Cuts these one-way links, or mends them.
pub fn set_cut(links: &[(Host, Host)], is_cut: bool) {
    links.iter().for_each(|&(from, to)| if is_cut { net::cut(from, to) } else { net::mend(from, to) });
}
