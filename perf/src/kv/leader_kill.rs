//! Kills the leader under load, and measures the time until a new put is accepted.
//!
//! A put that a follower has forwarded to the dead leader can wait for the server's request timeout, 7 s in etcd, although a new leader
//! serves much earlier. So the probes start on a schedule, and none waits for an earlier one.

use super::cluster::{Cluster, MEMBERS, Programs, System};
use super::grpc::{CallError, Connection};
use super::load::{Client, Op, PUT_KEYS, Source};
use anyhow::{Context, Result};
use rand::RngExt as _;
use serde::Serialize;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Clients of each member that put until the kill.
const CLIENTS: usize = 10;
/// How long they run. It is random, so that the kill has no fixed relation to the servers' timers.
const LOAD_MS: Range<u64> = 1000..1500;
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const PUT: Op = Op::Put { prefix: "p", keys: PUT_KEYS };

/// When the clients of each member could put again, in milliseconds after the kill.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Trial {
    /// For the two survivors, in the order of the members.
    survivors_ms: [f64; MEMBERS - 1],
    /// For the killed member, whose clients move to the next one.
    killed_ms: f64,
}

impl Trial {
    /// When all clients could put again.
    pub(crate) fn worst_ms(&self) -> f64 {
        self.survivors_ms.iter().copied().fold(self.killed_ms, f64::max)
    }
}

async fn put_once(connection: Connection, source: Rc<Source>) -> Result<(), CallError> {
    Client::new(connection, PUT, source).await?.go().await.map(drop)
}

/// Starts puts at `address` until one succeeds. Returns the milliseconds since `killed`.
async fn probe(address: String, source: Rc<Source>, killed: Instant) -> Result<f64> {
    let connection = Connection::open(&address).await?;
    let (mut puts, mut schedule) = (JoinSet::new(), tokio::time::interval(PROBE_INTERVAL));
    loop {
        tokio::select! {
            _ = schedule.tick() => drop(puts.spawn_local(put_once(connection.clone(), source.clone()))),
            Some(put) = puts.join_next() => if put?.is_ok() {
                return Ok(killed.elapsed().as_secs_f64() * 1e3);
            },
        }
    }
}

/// Runs one trial on a new cluster.
pub(crate) async fn run(system: System, programs: &Programs) -> Result<Trial> {
    let mut cluster = Cluster::start(system, programs).await?;
    let (source, mut load) = (Source::new(), JoinSet::new());
    for connection in cluster.connect(MEMBERS * CLIENTS).await? {
        let mut client = Client::new(connection, PUT, source.clone()).await?;
        load.spawn_local(async move { while client.go().await.is_ok() {} });
    }
    let load_ms = rand::rng().random_range(LOAD_MS);
    tokio::time::sleep(Duration::from_millis(load_ms)).await;
    let leader = cluster.leader().await?;
    let killed = Instant::now();
    cluster.kill(leader)?;
    load.abort_all();
    let (next, other) = ((leader + 1) % MEMBERS, (leader + 2) % MEMBERS);
    let at = |member| probe(cluster.address(member), source.clone(), killed);
    let both = tokio::time::timeout(OUTAGE_MAX, async { tokio::try_join!(at(next), at(other)) }).await;
    let (next_ms, other_ms) = both.with_context(|| format!("a survivor accepted no put within {OUTAGE_MAX:?} of the kill"))??;
    Ok(Trial { survivors_ms: if next < other { [next_ms, other_ms] } else { [other_ms, next_ms] }, killed_ms: next_ms })
}
