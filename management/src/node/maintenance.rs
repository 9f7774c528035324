//! Runs the servers' own clients of volumes ([`brickraft_volume::maintenance`]), each on a thread of its own.
//!
//! A server resolves the intents that its primaries report as abandoned, and removes the chunks of their deleted files.
//! The one that leads also runs `volume check`.

use super::admin::Admin;
use super::mover::Book;
use crate::records::{ClusterView, VolumeStatus};
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::Gfid;
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::rebalance::{Ledger, Trouble};
use std::collections::BTreeMap;
use std::rc::Weak;
use std::sync::{self, Arc, Mutex, PoisonError};
use std::time::Duration;

/// Between two looks whether there is something to do, and between two attempts.
const INTERVAL: Duration = Duration::from_millis(500);
/// After a check has failed.
const CHECK_RETRY: Duration = Duration::from_secs(3);

/// What a thread is to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Job {
    Resolve(Vec<Gfid>),
    Check { number: u64, repair: bool },
}

/// A thread's job, which the management thread keeps up to date. The thread ends when it is dropped.
type Orders = sync::Weak<Mutex<Job>>;

fn current(orders: &Orders) -> Option<Job> {
    Some(orders.upgrade()?.lock().unwrap_or_else(PoisonError::into_inner).clone())
}

/// The jobs of this server, by volume and by the name under which the volume's record lists the worker.
fn wanted(admin: &Admin, view: &ClusterView, leads: bool) -> BTreeMap<(String, String), Job> {
    let mut abandoned: BTreeMap<&String, Vec<Gfid>> = BTreeMap::new();
    for brick in admin.bricks.all() {
        if let (Some(record), Some(Ok(status))) = (view.bricks.get(&brick.id), brick.status()) {
            abandoned.entry(&record.volume).or_default().extend(status.abandoned);
        }
    }
    let mut jobs = BTreeMap::new();
    for volume in view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started) {
        if let Some(intents) = abandoned.remove(&volume.name).filter(|intents| !intents.is_empty()) {
            jobs.insert((volume.name.clone(), admin.node.to_string()), Job::Resolve(intents));
        }
        if let Some(check) =
            volume.check.as_ref().filter(|check| leads && check.findings.is_none() && !admin.projects.owes_check(view, volume))
        {
            jobs.insert((volume.name.clone(), "check".into()), Job::Check { number: check.number, repair: check.repair });
        }
    }
    jobs
}

/// Runs for as long as the server.
pub(super) async fn run(admin: Weak<Admin>) {
    let mut threads: BTreeMap<(String, String), Arc<Mutex<Job>>> = BTreeMap::new();
    loop {
        task::sleep(INTERVAL).await;
        let Some(admin) = admin.upgrade() else { return };
        let (cluster, network, view) = (&admin.cluster, &admin.network, admin.cluster.view());
        let mut jobs = wanted(&admin, &view, cluster.member().last_status().is_leader());
        // A thread holds the only weak reference until it ends.
        threads.retain(|key, orders| {
            let job = if Arc::weak_count(orders) > 0 { jobs.remove(key) } else { None };
            job.map(|job| *orders.lock().unwrap_or_else(PoisonError::into_inner) = job).is_some()
        });
        for ((volume, worker), job) in jobs {
            let orders = Arc::downgrade(threads.entry((volume.clone(), worker.clone())).or_insert(Arc::new(Mutex::new(job))));
            let servers: Vec<String> = view.nodes.values().map(|node| node.address.clone()).collect();
            let (network, book) = (network.for_volumes(), Book::open(cluster, &volume, Arc::default()));
            let started = thread::spawn("maintenance", move || {
                let client = Maintenance::open(network, &servers, &volume).map_err(|e| Trouble::Record(e.to_string()));
                if let Err(e) = client.and_then(|client| work(&client, &book, &worker, &orders)) {
                    tracing::debug!(volume, %e, "maintenance of the volume is interrupted");
                }
            });
            if let Err(e) = started {
                tracing::warn!(%e, "cannot start a thread for the maintenance of a volume");
            }
        }
    }
}

fn work(client: &Maintenance, book: &Book, worker: &str, orders: &Orders) -> Result<(), Trouble> {
    book.change(&mut |volume| {
        volume.workers.insert(worker.to_owned(), client.session());
        Ok(())
    })?;
    let mut checked = None;
    while let Some(job) = current(orders) {
        match &job {
            Job::Resolve(intents) => {
                let left = client.resolve(intents);
                tracing::debug!(intents = intents.len(), left, "finishing operations that mounts have abandoned");
            }
            Job::Check { number, .. } if checked == Some(*number) => {}
            &Job::Check { number, repair } => {
                let result = client.check(repair, &|| current(orders).as_ref() == Some(&job));
                book.change(&mut |volume| {
                    if let Some(check) = volume.check.as_mut().filter(|check| check.number == number && check.findings.is_none()) {
                        (check.findings, check.why) = (result.clone().ok(), result.as_ref().err().map(ToString::to_string));
                    }
                    Ok(())
                })?;
                match result {
                    Ok(_) => checked = Some(number),
                    Err(_) => thread::sleep(CHECK_RETRY),
                }
            }
        }
        thread::sleep(INTERVAL);
    }
    Ok(())
}
