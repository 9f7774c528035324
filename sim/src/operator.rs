//! The administrator: sends the management requests that the command line would, over the network, and repeats those that fail.

use crate::checks::the_system_recovers::eventually;
use crate::os::trace::event;
use crate::os::{chance, ms, pick, random};
use crate::server::network::ask;
use crate::server::{SERVERS, address, brick_name, server_of};
use crate::world::VOLUME;
use brickraft_driver::task::sleep;
use brickraft_management::level::LevelRequest;
use brickraft_management::protocol::{Ask, PeerStatus, RebalanceReport, VolumeInfo, VolumeStatusReport};
use brickraft_management::recovery::Report;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::rebalance::RebalanceState;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// A change of a group that was under way shows within this time.
const STABLE: Duration = ms(700);

/// The names of the bricks, by replica group.
pub type Layout = Vec<Vec<String>>;

#[derive(Default)]
pub struct Operator {
    /// Each new brick gets a directory that was never used.
    bricks_made: Cell<usize>,
}

async fn ask_server<T: DeserializeOwned>(server: usize, request: &impl Serialize) -> Result<T, String> {
    ask(&address(server), request, ANSWER_TIMEOUT).await.map_err(|e| e.to_string())
}

pub async fn query<T: DeserializeOwned>(request: &impl Serialize) -> Result<T, String> {
    ask_server(random(0..SERVERS), request).await
}

/// Sends a command to one of the first [`SERVERS`] servers.
pub async fn command(request: impl Serialize + Debug) -> Result<(), String> {
    event!("command {request:?}");
    query::<Value>(&request).await.map(drop).inspect_err(|why| event!("the command fails: {why}"))
}

fn name() -> String {
    VOLUME.to_owned()
}

async fn try_layout(volume: &str) -> Result<Layout, String> {
    let info: Vec<VolumeInfo> = query(&Ask::VolumeInfo { name: Some(volume.into()) }).await?;
    let VolumeInfo { volume, bricks } = &info[0];
    let brick = |id: &u64| bricks.iter().find(|brick| brick.id == *id).expect("each brick has a record").name.clone();
    Ok(volume.groups.iter().filter(|group| !group.is_empty()).map(|group| group.iter().map(brick).collect()).collect())
}

pub async fn layout() -> Layout {
    layout_of(VOLUME).await
}

pub async fn layout_of(volume: &str) -> Layout {
    eventually("volume info", async || try_layout(volume).await).await
}

/// The primary of one of the groups.
pub async fn some_primary() -> Option<String> {
    some_brick("primary").await
}

/// One of the bricks for which `volume status` shows this state.
pub async fn some_brick(state: &str) -> Option<String> {
    let names = bricks_in_state(state).await.ok()?;
    (!names.is_empty()).then(|| pick(&names).clone())
}

/// The bricks for which `volume status` shows this state.
pub async fn bricks_in_state(state: &str) -> Result<Vec<String>, String> {
    let status: Vec<VolumeStatusReport> = query(&Ask::VolumeStatus { name: Some(name()) }).await?;
    Ok(status[0].bricks.iter().filter(|brick| brick.state == state).map(|brick| brick.name.clone()).collect())
}

/// The groups' epochs, if `server` reaches a majority and sees every brick in sync.
async fn healthy_epochs(server: usize) -> Result<Vec<u64>, String> {
    ask_server::<Value>(server, &Ask::VolumeList).await?;
    let status: Vec<VolumeStatusReport> = ask_server(server, &Ask::VolumeStatus { name: None }).await?;
    let bricks: Vec<_> = status.iter().flat_map(|volume| &volume.bricks).collect();
    let healthy = bricks.iter().all(|brick| brick.online && matches!(&*brick.state, "primary" | "in sync"));
    let has_volume = status.iter().any(|volume| volume.name == VOLUME);
    if healthy && has_volume { Ok(status.iter().flat_map(|volume| volume.epochs.clone()).collect()) } else { Err(format!("{bricks:?}")) }
}

async fn try_healthy() -> Result<(), String> {
    let epochs = healthy_epochs(0).await?;
    sleep(STABLE).await;
    for server in 1..SERVERS {
        if healthy_epochs(server).await? != epochs {
            return Err(format!("the epochs keep changing: {epochs:?}"));
        }
    }
    Ok(())
}

/// Waits until all servers work and all bricks are in sync.
pub async fn wait_until_healthy() {
    eventually("all bricks to be in sync", async || try_healthy().await).await;
}

/// The same, with `volume recover` whenever that has something to change. It accepts no loss.
pub async fn recover() {
    let request = |agreed| Ask::VolumeRecover { name: name(), bricks: Vec::new(), sources: Vec::new(), force: false, agreed };
    eventually("volume recover", async || {
        let plan: Report = query(&request(None)).await?;
        if plan.changes {
            command(request(Some(plan.decisions()))).await?;
        }
        try_healthy().await.map_err(|why| format!("{why}; {plan:?}"))
    })
    .await;
}

/// Repeats a command until the layout shows its effect. One that timed out may have had it.
async fn change_layout(mut request: impl FnMut() -> Ask, done: impl Fn(&Layout) -> bool) {
    eventually(
        "a change of the volume's bricks",
        async || if done(&try_layout(VOLUME).await?) { Ok(()) } else { command(request()).await },
    )
    .await;
}

/// Starts to move data by `request`, and waits for the end.
async fn move_data(request: Ask) {
    let status = async || query::<RebalanceReport>(&Ask::VolumeRebalanceStatus { name: name() }).await.map(|report| report.rebalance);
    eventually("the start of a rebalance", async || match command(request.clone()).await {
        Err(why) if !status().await.is_ok_and(|rebalance| rebalance.state == RebalanceState::Running) => Err(why),
        _ => Ok(()),
    })
    .await;
    eventually("the end of a rebalance", async || match status().await? {
        rebalance if rebalance.state == RebalanceState::Completed => Ok(()),
        rebalance => Err(format!("{rebalance:?}")),
    })
    .await;
}

/// Waits for a pool of so many servers, then creates the volume on `bricks` and starts it.
pub async fn create_on(servers: usize, bricks: Vec<String>, replica: usize) {
    wait_for_pool(servers).await;
    create_volume(VOLUME, bricks, replica).await;
}

async fn wait_for_pool(servers: usize) {
    eventually("the servers to register", async || match query::<Vec<PeerStatus>>(&Ask::PoolList).await? {
        peers if peers.len() == servers => Ok(()),
        peers => Err(format!("{peers:?}")),
    })
    .await;
}

/// Raises the volume to the newest format level.
pub async fn upgrade() {
    let upgrade = LevelRequest::VolumeUpgrade { name: name(), level: None, force: false, dry_run: false };
    eventually("the upgrade", async || command(&upgrade).await).await;
}

async fn create_volume(volume: &str, bricks: Vec<String>, replica: usize) {
    let create = Ask::VolumeCreate { name: volume.into(), replica, bricks, force: false };
    eventually("the new volume", async || command(&create).await).await;
    start(volume).await;
}

pub async fn start(volume: &str) {
    eventually("the start of a volume", async || command(Ask::VolumeStart { name: volume.into(), force: true }).await).await;
}

/// How many primaries each server has.
pub async fn primaries_by_server() -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    for brick in eventually("volume status", async || bricks_in_state("primary").await).await {
        *counts.entry(server_of(&brick)).or_default() += 1;
    }
    counts
}

/// Waits until the volume is healthy, and each server has at most one primary or no more than it had at `first`.
pub async fn wait_for_failback(first: &BTreeMap<usize, usize>) {
    eventually("the primaries to return", async || {
        try_healthy().await?;
        let now = primaries_by_server().await;
        let is_back = now.iter().all(|(server, count)| count <= first.get(server).unwrap_or(&1));
        if is_back { try_healthy().await } else { Err(format!("{now:?}, at first {first:?}")) }
    })
    .await;
}

impl Operator {
    fn new_brick(&self, server: usize) -> String {
        brick_name(server % SERVERS, self.bricks_made.replace(self.bricks_made.get() + 1))
    }

    fn new_group(&self, replica: usize) -> Vec<String> {
        let first = random(0..SERVERS);
        (first..first + replica).map(|server| self.new_brick(server)).collect()
    }

    /// A new brick on a server that has none of `group`.
    fn new_brick_beside(&self, group: &[String]) -> String {
        let free: Vec<usize> = (0..SERVERS).filter(|&server| group.iter().all(|brick| server_of(brick) != server)).collect();
        self.new_brick(*pick(&free))
    }

    /// Creates the volume and starts it.
    pub async fn create(&self, groups: usize, replica: usize) {
        create_on(SERVERS, (0..groups).flat_map(|_| self.new_group(replica)).collect(), replica).await;
    }

    /// The same at this format level.
    pub async fn create_at(&self, level: FormatLevel, groups: usize, replica: usize) {
        wait_for_pool(SERVERS).await;
        let bricks = (0..groups).flat_map(|_| self.new_group(replica)).collect();
        let create = LevelRequest::VolumeCreateAtLevel { name: name(), replica, bricks, force: false, level };
        eventually("the new volume", async || command(&create).await).await;
        start(VOLUME).await;
    }

    /// The same for a further volume.
    pub async fn create_named(&self, volume: &str, groups: usize, replica: usize) {
        create_volume(volume, (0..groups).flat_map(|_| self.new_group(replica)).collect(), replica).await;
    }

    /// `replace-brick`, or with a single copy `add-brick`.
    pub async fn replace_brick(&self) {
        let layout = layout().await;
        let mut group = pick(&layout).clone();
        if group.len() == 1 {
            return self.change_replica_count().await;
        }
        let old = group.swap_remove(random(0..group.len()));
        let request = || Ask::VolumeReplaceBrick { name: name(), old: old.clone(), new: self.new_brick_beside(&group) };
        change_layout(request, |layout| !layout.concat().contains(&old)).await;
    }

    /// `add-brick` or `remove-brick` of one copy in each group.
    pub async fn change_replica_count(&self) {
        let layout = layout().await;
        let before = layout[0].len();
        let replica = if before == SERVERS || (before > 1 && chance(0.2)) { before - 1 } else { before + 1 };
        let request = || {
            if replica < before {
                let bricks = layout.iter().map(|group| pick(group).clone()).collect();
                return Ask::VolumeRemoveBrick { name: name(), replica: Some(replica), bricks };
            }
            let bricks = layout.iter().map(|group| self.new_brick_beside(group)).collect();
            Ask::VolumeAddBrick { name: name(), replica: Some(replica), bricks, force: false }
        };
        change_layout(request, |layout| layout[0].len() == replica).await;
    }

    /// `add-brick` of a group and `rebalance`, or `remove-brick start` and `commit` of one.
    pub async fn change_group_count(&self) {
        let layout = layout().await;
        if layout.len() > 2 || (layout.len() == 2 && chance(0.5)) {
            let bricks = pick(&layout);
            let request = |commit| Ask::VolumeRemoveGroups { name: name(), bricks: bricks.clone(), commit };
            move_data(request(false)).await;
            change_layout(|| request(true), |now| now.len() < layout.len()).await;
        } else {
            let request = || Ask::VolumeAddBrick { name: name(), replica: None, bricks: self.new_group(layout[0].len()), force: false };
            change_layout(request, |now| now.len() > layout.len()).await;
            move_data(Ask::VolumeRebalance { name: name(), start: true }).await;
        }
    }
}
