//! Moves the volumes' data between their groups: a thread for each volume with a rebalance under way on the server that
//! leads, which plans, and one for each lane on the server of its source's primary, which copies.
//!
//! A new leader goes on where the earlier one was: the volume's record tells what was on its way.

use super::cluster::{Change, Cluster, Expect};
use super::options::TRIES_MAX;
use super::platform::Network;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus, volume_key};
use brickraft_driver::sync::mpsc as answers;
use brickraft_driver::task;
use brickraft_driver::thread;
use brickraft_engine::types::NodeId;
use brickraft_volume::rebalance::{Ledger, RebalanceState, Trouble, rebalance, run_lane};
use std::cell::Cell;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// Between two looks whether there is something to do.
const LOOK: Duration = Duration::from_secs(1);
/// The same while a rebalance runs.
const LOOK_OFTEN: Duration = Duration::from_millis(100);
/// After a group's refusal, of a full disk for one, before it is tried again.
const AGAIN: Duration = Duration::from_secs(30);
/// A mover rests for a multiple of what it worked (`cluster.rebal-throttle`), but never for longer than this at once.
const REST_MAX: Duration = Duration::from_millis(500);

/// A volume's record, and its revision.
type Read = Result<(VolumeRecord, u64), String>;

/// What a mover's thread asks of the management thread, which speaks with the store.
enum Question {
    Read(answers::Sender<Read>),
    /// Whether the record still had that revision, and was changed.
    Write(Box<VolumeRecord>, u64, answers::Sender<Result<bool, String>>),
}

/// A volume's record, for a thread that may block.
pub(super) struct Book {
    name: String,
    questions: mpsc::UnboundedSender<Question>,
    stop: Arc<AtomicBool>,
    /// How many times what it worked the mover rests.
    rests: Cell<u32>,
}

impl Book {
    /// To be called on the management thread.
    pub(super) fn open(cluster: &Cluster, name: &str, stop: Arc<AtomicBool>) -> Self {
        let (questions, asked) = mpsc::unbounded_channel();
        task::spawn(answer(cluster.clone(), name.to_owned(), asked));
        Self { name: name.to_owned(), questions, stop, rests: Cell::new(1) }
    }

    fn pause(&self, pause: Duration) -> Result<(), Trouble> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(Trouble::Over);
        }
        thread::sleep(pause.min(REST_MAX));
        Ok(())
    }

    fn ask<T>(&self, question: impl FnOnce(answers::Sender<Result<T, String>>) -> Question) -> Result<T, Trouble> {
        let (tx, rx) = answers::channel();
        let _ = self.questions.send(question(tx));
        // Without an answer it is not known whether the record was changed.
        rx.recv().unwrap_or_else(|_| Err("the server is shutting down".into())).map_err(Trouble::Record)
    }
}

impl Ledger for Book {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        for _ in 0..TRIES_MAX {
            let (before, revision) = self.ask(Question::Read)?;
            self.rests.set(before.options().mover_rests());
            let mut after = before.clone();
            change(&mut after)?;
            if after == before || self.ask(|to| Question::Write(Box::new(after.clone()), revision, to))? {
                return Ok(after);
            }
        }
        Err(Trouble::Record(format!("volume {} keeps being changed concurrently", self.name)))
    }

    fn rest(&self, worked: Duration) -> Result<(), Trouble> {
        self.pause(worked * self.rests.get())
    }

    fn has_lanes(&self) -> bool {
        true
    }
}

async fn answer(cluster: Cluster, name: String, mut questions: mpsc::UnboundedReceiver<Question>) {
    let key = volume_key(&name);
    while let Some(question) = questions.recv().await {
        match question {
            Question::Read(to) => {
                let read = cluster.read().await.map_err(|e| e.to_string()).and_then(|view| {
                    let volume = view.volumes.get(&name).cloned().ok_or_else(|| format!("volume {name} no longer exists"))?;
                    Ok((volume, view.revision(&key)))
                });
                let _ = to.send(read);
            }
            Question::Write(volume, revision, to) => {
                let changes = vec![Change::put_volume(&volume)];
                let _ = to.send(cluster.commit(&[Expect::At(key.clone(), revision)], changes).await.map_err(|e| e.to_string()));
            }
        }
    }
}

/// A mover's thread. It holds the only other reference to `stop`, until it ends.
struct Work {
    stop: Arc<AtomicBool>,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn is_wanted(volume: &VolumeRecord) -> bool {
    volume.status == VolumeStatus::Started && volume.rebalance.as_ref().is_some_and(|r| r.state == RebalanceState::Running)
}

/// A volume, and the source and target of one of its lanes; `None`: the volume's own mover.
type Job = (String, Option<(usize, usize)>);

fn jobs(node: NodeId, view: &ClusterView, leads: bool) -> Vec<Job> {
    let mut jobs = Vec::new();
    for volume in view.volumes.values().filter(|volume| is_wanted(volume)) {
        let is_here =
            |group| view.group(&volume.name, group).and_then(|config| view.bricks.get(&config.primary)).is_some_and(|b| b.node == node);
        let lanes = volume.rebalance.iter().flat_map(|r| &r.lanes).filter(|lane| lane.result.is_none() && is_here(lane.from));
        jobs.extend(lanes.map(|lane| Some((lane.from, lane.to))).chain(leads.then_some(None)).map(|lane| (volume.name.clone(), lane)));
    }
    jobs
}

fn begin(cluster: &Cluster, network: &dyn Network, view: &ClusterView, &(ref name, lane): &Job) -> std::io::Result<Work> {
    let servers: Vec<String> = view.nodes.values().map(|node| node.address.clone()).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let book = Book::open(cluster, name, stop.clone());
    let network = network.for_volumes();
    thread::spawn("mover", move || {
        let result = match lane {
            Some((from, _)) => run_lane(network, &servers, &book.name, &book, from),
            None => {
                tracing::info!(volume = book.name, "rebalance started");
                rebalance(network, &servers, &book.name, &book).inspect(|()| tracing::info!(volume = book.name, "rebalance completed"))
            }
        };
        let trouble = match result {
            Ok(()) | Err(Trouble::Over) => return,
            Err(e) => e,
        };
        let why = trouble.to_string();
        tracing::warn!(volume = book.name, %why, "data migration failed; will retry");
        let told = book.change(&mut |volume| {
            if let Some(rebalance) = &mut volume.rebalance {
                rebalance.why = Some(why.clone());
            }
            Ok(())
        });
        let (began, pause) = (brickraft_driver::now(), if told.is_ok() && matches!(trouble, Trouble::Refused(_)) { AGAIN } else { LOOK });
        while brickraft_driver::since(began) < pause && book.pause(REST_MAX).is_ok() {}
    })?;
    Ok(Work { stop })
}

/// Runs for as long as the server.
pub(super) async fn run(node: NodeId, cluster: Cluster, network: Arc<dyn Network>) {
    let mut works: BTreeMap<Job, Work> = BTreeMap::new();
    loop {
        task::sleep(if cluster.view().volumes.values().any(is_wanted) { LOOK_OFTEN } else { LOOK }).await;
        let view = cluster.view();
        let wanted = jobs(node, &view, cluster.member().last_status().is_leader());
        // A lane's thread outlives the lane while it holds files open, and the next lane does not wait for that.
        works.retain(|job, work| Arc::strong_count(&work.stop) > 1 && wanted.contains(job));
        for job in wanted {
            if let Entry::Vacant(entry) = works.entry(job) {
                match begin(&cluster, &*network, &view, entry.key()) {
                    Ok(work) => _ = entry.insert(work),
                    Err(e) => tracing::warn!(%e, "cannot start the rebalance thread"),
                }
            }
        }
    }
}
