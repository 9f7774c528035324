//! The course of one run: create a volume, work on it through episodes of faults, let it be quiet, check, and stop.

use crate::checks::the_system_recovers::eventually;
use crate::checks::{acknowledged_or_error, copies_are_equal, every_task_ends, members_are_equal, nothing_is_left_over};
use crate::faults::{Fault, draw, episode};
use crate::mount::{MountPoint, visit};
use crate::operator::{self, Layout};
use crate::os::trace::event;
use crate::os::{self, chance, elapsed, ms, net, pick, random, random_ms};
use crate::promises::Since;
use crate::sharing;
use crate::snapshots::{self, catalog::Catalog};
use crate::workload::Workload;
use crate::world::World;
use brickraft_brick::store::SimStore;
use brickraft_driver::task::sleep;
use brickraft_vocabulary::fop::Gfid;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time, servers have forgotten the mounts that died, and the files that those had open.
const QUIET_MAX: Duration = Duration::from_secs(150);

/// What a run may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// One replica group, with every fault.
    OneGroup,
    /// Up to eight groups, with every fault, and rebalances that add and remove groups.
    SeveralGroups,
    /// Three groups, mounts that only rename, and power cuts.
    Renames,
    /// One group and one partition: see [`crate::split_brain`].
    SplitBrain,
    /// One group, two mounts and no fault: see [`crate::shared_names`].
    SharedNames,
    /// One group, concurrent readers and one partition: see [`crate::stale_copy`].
    StaleCopy,
    /// Bits flip on disks and links, under reads, writes, heals, rebalances and power cuts: see [`crate::bit_rot`].
    BitRot,
    /// One group, one writer and one server that fails: see [`crate::failover`].
    Failover,
    /// One mount that writes much, and one fault: see [`crate::streaming`].
    Streaming,
    /// One mount reads a tree while files in it change: see [`crate::tree_scan`].
    TreeScan,
    /// A mount falls idle and is used again: see [`crate::idle_mount`].
    IdleMount,
    /// A mount with deferred changes is paused or cut off: see [`crate::absent_mount`].
    AbsentMount,
    /// The same while another mount changes its files: see [`crate::revocation`].
    Revocation,
    /// Three mounts that work in one directory, and one fault: see [`crate::busy_directory`].
    BusyDirectory,
    /// Two groups, two mounts and no fault: see [`crate::rename_race`].
    RenameRace,
    /// A mount whose process is handed over and killed: see [`crate::resume`].
    Resume,
    /// Four groups, whose primaries return after a server has failed; then any fault.
    Failback,
    /// As `SeveralGroups`, with mounts that are confined to a directory with a quota.
    Tenant,
    /// Two mounts that fill a quota and name objects outside it, and one fault: see [`crate::tenants`].
    Quotas,
    /// More servers than vote: see [`crate::large_pool`].
    LargePool,
    /// One striped file, two mounts and one fault: see [`crate::striping`].
    Striping,
    /// Several mounts in one directory, and one fault: see [`crate::sharing`].
    SharedDirectory,
    /// The same in one file.
    SharedFile,
    /// Two distant mounts and no fault: see [`crate::round_trips`].
    RoundTrips,
    /// Spares replace a disk and a server while the leader fails: see [`crate::racks`].
    Racks,
    /// Snapshots of a busy volume, with every fault: see [`crate::snapshots`].
    Snapshots,
    /// A snapshot of deferred writes, and a power cut: see [`crate::snapshots::unsynced`].
    UnsyncedSnapshot,
    /// Restores and clones, with faults: see [`crate::snapshots::restore`].
    Restore,
    /// A second volume that follows the first and takes over: see [`crate::snapshots::geo`].
    GeoReplication,
    /// A restore overtakes the removal of a chunk: see [`crate::snapshots::stalled_reclaim`].
    StalledReclaim,
    /// The disk under a member rots, with faults: see [`crate::damaged_store`].
    DamagedStore,
}

/// Those that are listed twice are drawn twice as often.
pub const FAULTS: &[Fault] = {
    use Fault::*;
    &[
        Crash,
        Crash,
        CrashAll,
        PowerCut,
        Vanish,
        PowerCutAll,
        PowerCutAll,
        Pause,
        PauseMount,
        KillMount,
        Isolate,
        Split,
        Split,
        CutLinks,
        CutLinks,
        Reset,
        SlowLinks,
        SlowDisk,
        HungDisk,
        FullDisk,
        FailingDisk,
        StalledLog,
        OldBrick,
        OldBrickAllDown,
        OldDataDir,
        Remount,
        Checkpoint,
        RestartInTurn,
        ReplaceBrick,
        ChangeReplicaCount,
    ]
};

impl Scenario {
    pub const ALL: &[Self] = &[
        Self::OneGroup,
        Self::SeveralGroups,
        Self::Renames,
        Self::SplitBrain,
        Self::SharedNames,
        Self::StaleCopy,
        Self::BitRot,
        Self::Failover,
        Self::Streaming,
        Self::TreeScan,
        Self::IdleMount,
        Self::AbsentMount,
        Self::Revocation,
        Self::BusyDirectory,
        Self::RenameRace,
        Self::Resume,
        Self::Failback,
        Self::Tenant,
        Self::Quotas,
        Self::LargePool,
        Self::Striping,
        Self::SharedDirectory,
        Self::SharedFile,
        Self::RoundTrips,
        Self::Racks,
        Self::Snapshots,
        Self::UnsyncedSnapshot,
        Self::Restore,
        Self::GeoReplication,
        Self::StalledReclaim,
        Self::DamagedStore,
    ];

    fn groups(self) -> usize {
        match self {
            Self::Renames => 3,
            Self::Failback => 4,
            Self::SeveralGroups | Self::Tenant => *pick(&[1, 2, 2, 2, 3, 3, 8]),
            _ => 1,
        }
    }

    fn episodes(self) -> Vec<Vec<Fault>> {
        let faults = match self {
            Self::Failback => return vec![draw(FAULTS)],
            Self::Renames => vec![Fault::PowerCutAll],
            Self::SeveralGroups | Self::Tenant => [FAULTS, &[Fault::ChangeGroupCount; 10]].concat(),
            _ => FAULTS.to_vec(),
        };
        (0..random(1..=3)).map(|_| draw(&faults)).collect()
    }
}

/// The main function of the operator's process. It does nothing if `wanted` names faults and the seed draws none of them.
pub async fn play(scenario: Scenario, wanted: &[Fault]) {
    match scenario {
        Scenario::SplitBrain => return crate::split_brain::play().await,
        Scenario::Resume => return crate::resume::play().await,
        Scenario::SharedNames => return crate::shared_names::play().await,
        Scenario::StaleCopy => return crate::stale_copy::play().await,
        Scenario::BitRot => return crate::bit_rot::play().await,
        Scenario::DamagedStore => return crate::damaged_store::play().await,
        Scenario::Failover => return crate::failover::play().await,
        Scenario::Streaming => return crate::streaming::play().await,
        Scenario::IdleMount => return crate::idle_mount::play().await,
        Scenario::AbsentMount => return crate::absent_mount::play().await,
        Scenario::Revocation => return crate::revocation::play().await,
        Scenario::TreeScan => return crate::tree_scan::play().await,
        Scenario::BusyDirectory => return crate::busy_directory::play().await,
        Scenario::RenameRace => return crate::rename_race::play().await,
        Scenario::Racks => return crate::racks::play().await,
        Scenario::Snapshots => return snapshots::play().await,
        Scenario::StalledReclaim => return snapshots::stalled_reclaim::play().await,
        Scenario::UnsyncedSnapshot => return snapshots::unsynced::play().await,
        Scenario::Restore => return snapshots::restore::play().await,
        Scenario::GeoReplication => return snapshots::geo::play().await,
        Scenario::LargePool => return crate::large_pool::play().await,
        Scenario::Striping => return crate::striping::play().await,
        Scenario::SharedDirectory => return sharing::play::<sharing::directory::Directory>().await,
        Scenario::SharedFile => return sharing::play::<sharing::file::File>().await,
        Scenario::RoundTrips => return crate::round_trips::play().await,
        Scenario::OneGroup | Scenario::SeveralGroups | Scenario::Renames | Scenario::Failback | Scenario::Tenant => {}
        Scenario::Quotas => return crate::tenants::play().await,
    }
    let episodes = scenario.episodes();
    if !wanted.is_empty() && !episodes.iter().flatten().any(|fault| wanted.contains(fault)) {
        return;
    }
    let world =
        World::new(if scenario == Scenario::Renames { Workload::renames() } else { Workload::random(scenario != Scenario::OneGroup) });
    event!("mounts on {:?}: {}", world.mounts.iter().map(|mount| mount.host).collect::<Vec<_>>(), world.workload);
    world.start_volume(scenario.groups(), *pick(&[1, 2, 2, 2, 2, 2, 2, 3, 3, 3])).await;
    let tenant = if scenario == Scenario::Tenant { Some(crate::tenants::move_in().await) } else { None };
    let (host, workload, since) = (os::add_host(), world.workload.clone(), Since::now());
    if let Err(errno) = visit(host, move |mount| workload.prepare(mount)).await {
        acknowledged_or_error::check_error("the preparation", errno, since);
    }

    world.mounts.iter().for_each(MountPoint::start);
    if scenario == Scenario::Failback {
        let first = operator::primaries_by_server().await;
        episode(&world, &[*pick(&[Fault::Crash, Fault::PowerCut, Fault::RestartInTurn])]).await;
        // All promises are in force again meanwhile.
        operator::wait_for_failback(&first).await;
    }
    run_episodes(&world, &episodes).await;
    sleep(random_ms(0, 1_000)).await;
    world.unmount_all().await;

    event!("quiet time");
    world.keys.stop();
    net::expire_half_open();
    wait_for_bricks(&world, &operator::layout().await, nothing_is_left_over::keeps_intents).await;
    let (workload, since) = (world.workload.clone(), Since::now());
    match visit(host, move |mount| workload.verify(mount)).await {
        Ok(mut reachable) => {
            if tenant.is_some() {
                reachable.extend(crate::tenants::move_out().await);
            }
            check_bricks(&world, &operator::layout().await, &reachable).await;
            if let Some(dir) = tenant {
                crate::checks::quotas_hold::check_usage(&world, dir).await;
            }
        }
        Err(errno) => acknowledged_or_error::check_error("the last reading", errno, since),
    }
    check_store(&world).await;
    let own: Vec<_> = world.servers.iter().map(|server| server.host).chain([os::current_process().host()]).collect();
    for server in &world.servers {
        every_task_ends::check_idle(server.index, server.process().map_or(0, |process| net::connections(process, &own)));
    }
    let processes: Vec<_> = world.servers.iter().filter_map(|server| server.process()).collect();
    join_all(world.servers.iter().map(|server| server.terminate())).await;
    join_all(processes.into_iter().map(|process| every_task_ends::check_exit(process, "a server"))).await;
}

/// Some runs take a snapshot before each episode, and delete them all after the last.
async fn run_episodes(world: &World, episodes: &[Vec<Fault>]) {
    let mut catalog = chance(0.2).then(Catalog::new);
    for faults in episodes {
        sleep(random_ms(300, 2_000)).await;
        if let Some(catalog) = &mut catalog {
            catalog.take("", |_| None).await;
        }
        episode(world, faults).await;
    }
    while let Some(catalog) = catalog.as_mut().filter(|catalog| !catalog.snapshots.is_empty()) {
        catalog.verify_all().await;
        catalog.delete_any().await;
    }
}

/// Waits until no brick `keeps` something, for at most [`QUIET_MAX`].
pub async fn wait_for_bricks(world: &World, layout: &Layout, keeps: fn(&mut SimStore) -> bool) {
    let deadline = elapsed() + QUIET_MAX;
    while elapsed() < deadline && layout.iter().flatten().any(|brick| keeps(&mut world.disk(brick).state().store)) {
        sleep(ms(500)).await;
    }
}

/// Checks that the copies are equal, and hold only what is `reachable`.
pub async fn check_bricks(world: &World, layout: &Layout, reachable: &BTreeSet<Gfid>) {
    wait_for_bricks(world, layout, nothing_is_left_over::keeps_snapshots).await;
    wait_for_bricks(world, layout, nothing_is_left_over::keeps_orphans).await;
    let inspect = |brick: &String| {
        nothing_is_left_over::check_brick(brick, &mut world.disk(brick).state().store);
        (brick.clone(), copies_are_equal::objects(&mut world.disk(brick).state().store))
    };
    let groups: Vec<Vec<_>> = layout.iter().map(|group| group.iter().map(inspect).collect()).collect();
    groups.iter().for_each(|group| copies_are_equal::check(group));
    nothing_is_left_over::check_volume(&groups.iter().map(|group| &group[0].1).collect::<Vec<_>>(), reachable);
}

/// Checks that the members are equal, and that their clients saw a linearizable history.
pub async fn check_store(world: &World) {
    let members: Vec<_> = world.servers.iter().map(|server| server.member().expect("it runs")).collect();
    eventually("the members to apply everything", async || {
        let applied: Vec<_> = join_all(members.iter().map(|member| member.read_index())).await;
        let settled = applied.iter().all(|index| index.is_ok() && *index == applied[0]);
        if settled { Ok(()) } else { Err(format!("{applied:?}")) }
    })
    .await;
    members_are_equal::check(&members);
    world.keys.history.borrow().check(members[0].store());
}
