//! A seeded tester for real servers on faulty disks. tests/README.md lists its variables.
//!
//! A seed is one cluster, and some rounds for each [`Fault`]. After each round, the mount and both copies must have all that was
//! synced. Unsynced changes may be lost only in files whose writer got an error. Most rounds also take and delete [`snapshots`].

mod cluster;
mod device;
mod faults;
mod model;
mod rot;
mod snapshots;
mod upgrade;
mod workload;

use crate::support::BRICKRAFT;
use cluster::{BOTH, Cluster, Layout};
use device::Behavior;
use faults::Fault;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use snapshots::{Attempt, Snapshots};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use workload::{DIRECTORIES, Worker, sync_path};

/// Operations of each worker in a round.
const STEPS: usize = 24;
/// Rounds of each fault in a seed.
const PASSES: usize = 2;
/// Bricks treat such a disk as a spinning one.
const SLOW: Behavior = Behavior { data_read_errors: 0.0, data_write_errors: 0.0, errors: 0.0, flush_time: Duration::from_millis(8) };

fn variable(name: &str) -> Option<String> {
    std::env::var(format!("BRICKRAFT_TESTER_{name}")).ok()
}

struct Tester {
    cluster: Cluster,
    workers: [Worker; DIRECTORIES.len()],
    takes_snapshots: bool,
    snapshots: Snapshots,
    /// Makes the choices that do not depend on timing.
    rng: SmallRng,
}

impl Tester {
    fn start(program: &str, seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut layout = Layout { file_systems: ["ext4", "xfs"], groups: [1, 2, 2, 3][rng.random_range(0..4)], copies: 2 };
        layout.file_systems.shuffle(&mut rng);
        eprintln!("seed {seed}: {layout:?}");
        let cluster = Cluster::start(program, layout, rng.random());
        if seed.is_multiple_of(2) {
            let is_set = cluster.client().output(&["volume", "set", "rep", "storage.xfs-batch-fsync", "on"]).status.success();
            assert!(is_set || program != BRICKRAFT, "only earlier releases lack storage.xfs-batch-fsync");
            eprintln!("  storage.xfs-batch-fsync: {is_set}");
        }
        let (mut workers, mount) = (DIRECTORIES.map(|dir| Worker::new(dir, rng.random())), cluster.mount_point());
        for worker in &mut workers {
            std::fs::create_dir(mount.join(worker.dir)).and_then(|()| sync_path(&mount)).expect("create a directory");
            (0..STEPS / 3).for_each(|_| worker.step(&mount));
            worker.sync(&mount);
        }
        Self { cluster, workers, takes_snapshots: !seed.is_multiple_of(3), snapshots: Snapshots::default(), rng }
    }

    /// One round in six has no snapshots.
    fn rotate_snapshots(&mut self, round: usize, fault: Fault) {
        let has_snapshots = round % 6 != 5;
        if has_snapshots {
            self.snapshots.take(&self.cluster, &self.workers, round);
        }
        // A trim writes to versions, and this fault needs idle files.
        if fault != Fault::Rot {
            self.snapshots.keep(&mut self.cluster, if has_snapshots { 2 } else { 0 });
        }
        // A snapshot syncs all bricks, which can hide a missing flush.
        if has_snapshots && fault != Fault::Unmount && self.cluster.rng.random() {
            self.snapshots.attempt = Some(Attempt::new(&self.cluster, format!("during-{round}")));
        }
    }

    fn round(&mut self, round: usize, fault: Fault) {
        let (victim, is_slow) = (self.rng.random_range(0..2), self.rng.random_bool(0.3));
        // A cut reveals a missing flush, but it can also hide damage, since one copy is healed after it.
        let ends_with_cut = self.rng.random_bool(0.3) || fault == Fault::Unmount;
        eprintln!("round {round}: {fault:?}, host h{}, slow disks: {is_slow}, final power cut: {ends_with_cut}", victim + 1);
        for worker in &mut self.workers {
            (worker.round, worker.idle_files) = (round, if fault == Fault::Rot { worker.files.len() } else { 0 });
        }
        // Regions that close soon test their marks, but the syncs that close them can hide a missing flush.
        let expiry = if fault.flips_bits() || self.rng.random() { "1" } else { "120" };
        self.cluster.client().ok(&["volume", "set", "rep", "features.expiry-time", expiry]);
        if fault == Fault::Rot {
            rot::flip_bits_in_closed_regions(&mut self.cluster);
        }
        self.cluster.rng = SmallRng::seed_from_u64(self.rng.random());
        if self.takes_snapshots && snapshots::are_supported(&self.cluster) {
            self.rotate_snapshots(round, fault);
        }
        self.cluster.devices.iter().for_each(|device| device.set(if is_slow { SLOW } else { Behavior::default() }));
        self.work(fault, victim);
        let failed: Vec<_> = self.workers.iter().flat_map(|worker| &worker.files).filter(|file| file.is_in_doubt).collect();
        if let Some(file) = failed.first() {
            eprintln!("  calls failed on {} files, such as {} in {}", failed.len(), file.name, file.history.last().expect("the call"));
            assert!(fault.allows_errors(), "this fault must cause no error");
        }
        if matches!(fault, Fault::RefusedReads | Fault::RefusedWrites) {
            self.cluster.reboot_if_read_only(victim);
        }
        self.cluster.unmount();
        self.workers.iter_mut().flat_map(|worker| &mut worker.files).filter(|file| !file.is_in_doubt).for_each(model::Model::synced);
        self.cluster.wait_in_sync();
        if fault.flips_bits() {
            self.cluster.mount();
            self.check_mount("a mount of the damaged copies");
            self.cluster.unmount();
            rot::scrub(&self.cluster);
        }
        if ends_with_cut {
            self.cluster.cut_power(&BOTH);
            self.check_copies("after the final power cut");
            self.cluster.start_servers(&BOTH);
            self.cluster.wait_in_sync();
        }
        self.check_copies("in sync");
        snapshots::compare_copies(&self.cluster);
        self.cluster.mount();
        let mount = self.cluster.mount_point();
        self.check_mount("a new mount");
        self.workers.iter_mut().for_each(|worker| worker.remove_doubtful(&mount));
    }

    /// Runs the workers. The fault begins in the first half of their steps, and ends in the second.
    fn work(&mut self, fault: Fault, victim: usize) {
        let (mount, half) = (&self.cluster.mount_point(), STEPS * self.workers.len() / 2);
        let (stepped, steps) = mpsc::sync_channel(self.workers.len());
        let wait = move |count| {
            // The workers can be blocked until the fault ends.
            let deadline = Instant::now() + Duration::from_secs(8);
            (0..count).for_each(|_| _ = steps.recv_timeout(deadline.saturating_duration_since(Instant::now())));
        };
        let mut attempt = self.snapshots.attempt.as_mut();
        let [snapshot_worker, snapshot_step] = [self.workers.len(), STEPS].map(|end| self.cluster.rng.random_range(0..end));
        std::thread::scope(|scope| {
            for (number, worker) in self.workers.iter_mut().enumerate() {
                let (stepped, mut attempt) = (stepped.clone(), attempt.take_if(|_| number == snapshot_worker));
                scope.spawn(move || {
                    for step in 0..STEPS {
                        if let Some(attempt) = attempt.take_if(|_| step == snapshot_step) {
                            attempt.run(worker, fault.allows_errors());
                        }
                        worker.step(mount);
                        let _ = stepped.send(());
                    }
                    if fault != Fault::Unmount {
                        worker.sync(mount);
                    }
                });
            }
            drop(stepped);
            wait(self.rng.random_range(0..half * 3 / 4));
            fault.begin(&mut self.cluster, victim);
            wait(half);
            let ending = scope.spawn(|| fault.end(&mut self.cluster, victim));
            // Spread the remaining steps over the recovery.
            for _ in 0..half / 4 {
                if !ending.is_finished() {
                    wait(1);
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
            drop(wait);
        });
    }

    fn check_copies(&self, when: &str) {
        for host in BOTH {
            self.cluster.drop_caches(host);
            let (root, messages) = self.cluster.copy(host);
            check(&self.workers, &root, &format!("{messages}the copy on h{}, {when}", host + 1));
        }
    }

    fn check_mount(&mut self, place: &str) {
        check(&self.workers, &self.cluster.mount_point(), place);
        self.snapshots.check(&self.cluster.mount_point(), place);
    }
}

fn check(workers: &[Worker], root: &Path, place: &str) {
    let faults: Vec<_> = workers.iter().flat_map(|worker| worker.check(root)).collect();
    assert!(faults.is_empty(), "{place}: {} files are wrong:\n{}", faults.len(), crate::lab::head(&faults.join("\n")));
}

fn run_seed(seed: u64, mut faults: Vec<Fault>, deadline: Instant) {
    let mut tester = Tester::start(variable("BINARY").as_deref().unwrap_or(BRICKRAFT), seed);
    faults.shuffle(&mut tester.rng);
    for (round, fault) in (1..).zip(faults.repeat(PASSES)) {
        tester.round(round, fault);
        if Instant::now() > deadline {
            break;
        }
    }
}

#[test]
fn synced_data_survives_faulty_disks() {
    let number = |name| variable(name).map(|value| value.parse::<u64>().unwrap_or_else(|e| panic!("BRICKRAFT_TESTER_{name}: {e}")));
    let deadline = Instant::now() + Duration::from_secs(number("SECONDS").unwrap_or(60));
    let named = |name: &str| Fault::ALL.into_iter().find(|fault| format!("{fault:?}") == name);
    let faults = variable("FAULTS").map_or(Some(Fault::ALL.to_vec()), |names| names.split(',').map(named).collect());
    let faults = faults.unwrap_or_else(|| panic!("BRICKRAFT_TESTER_FAULTS: choose from {:?}", Fault::ALL));
    let others: String =
        ["BINARY", "FAULTS", "FLIPS"].iter().filter_map(|name| Some(format!("BRICKRAFT_TESTER_{name}={} ", variable(name)?))).collect();
    for seed in number("SEED").unwrap_or(1).. {
        assert!(
            catch_unwind(AssertUnwindSafe(|| run_seed(seed, faults.clone(), deadline))).is_ok(),
            "replay: {others}BRICKRAFT_TESTER_SEED={seed} BRICKRAFT_TESTER_SECONDS=600 cargo test --test volume faulty_disks::synced -- --nocapture"
        );
        if Instant::now() > deadline {
            break;
        }
    }
}

#[test]
fn changes_become_durable_without_an_fsync() {
    let mut cluster = Cluster::start(BRICKRAFT, Layout { file_systems: ["ext4", "xfs"], groups: 1, copies: 2 }, 0);
    let data = vec![7; 30_000];
    std::fs::write(cluster.mount_point().join("file"), &data).expect("write");
    // Three times `storage.sync-interval`, but half of the time after which the kernel would write back.
    std::thread::sleep(Duration::from_secs(15));
    cluster.kill_mount();
    cluster.cut_power(&BOTH);
    for host in BOTH {
        assert!(std::fs::read(cluster.copy(host).0.join("file")).expect("read") == data, "h{} lost the content", host + 1);
    }
}
