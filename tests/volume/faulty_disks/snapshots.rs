//! Snapshots, taken before and during faults. Each must equal the model of its moment, and must never change.

use super::cluster::{BOTH, Cluster};
use super::workload::Worker;
use crate::lab::{HEAL, head};
use crate::support::{command, output, text, wait_for};
use rand::RngExt;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

struct Snapshot {
    name: String,
    /// The directories whose state at that moment is known.
    workers: Vec<Worker>,
}

/// A snapshot that one worker takes between two of its steps, while the others go on.
pub struct Attempt {
    name: String,
    command: Command,
    /// Set if the command has succeeded.
    worker: Option<Worker>,
}

impl Attempt {
    pub fn new(cluster: &Cluster, name: String) -> Self {
        let host = cluster.client();
        Self { command: host.command([&host.program, "volume", "snapshot", "create", &name, "rep", "no-timestamp"]), name, worker: None }
    }

    fn succeeds(&mut self) -> bool {
        let result = output(&mut self.command);
        eprintln!("  {}", text(if result.status.success() { &result.stdout } else { &result.stderr }).trim_end());
        result.status.success()
    }

    /// `may_lose`: the fault may have lost unsynced changes, which only a later fsync would report.
    pub fn run(&mut self, worker: &Worker, may_lose: bool) {
        self.worker = self.succeeds().then(|| worker.clone());
        self.worker.iter_mut().flat_map(|worker| &mut worker.files).for_each(|file| file.is_in_doubt |= may_lose);
    }
}

#[derive(Default)]
pub struct Snapshots {
    taken: Vec<Snapshot>,
    pub attempt: Option<Attempt>,
}

/// Whether the volume has format level 4, and its program has the commands.
pub fn are_supported(cluster: &Cluster) -> bool {
    let info = cluster.client().ok(&["volume", "info", "rep"]);
    let level = info.lines().find_map(|line| line.strip_prefix("Format Level: ")?.parse::<u32>().ok());
    level >= Some(4) && cluster.client().output(&["volume", "snapshot", "--help"]).status.success()
}

impl Snapshots {
    /// Takes one while the workers are idle.
    pub fn take(&mut self, cluster: &Cluster, workers: &[Worker], round: usize) {
        let mut attempts = (0..).map(|number| Attempt::new(cluster, format!("before-{round}-{number}")));
        let name = wait_for("a snapshot", HEAL, || attempts.next().and_then(|mut attempt| attempt.succeeds().then_some(attempt.name)));
        self.taken.push(Snapshot { name, workers: workers.to_vec() });
    }

    /// Deletes random ones until `count` are left, and those whose command has failed. They are trimmed in the background.
    pub fn keep(&mut self, cluster: &mut Cluster, count: usize) {
        while self.taken.len() > count {
            self.taken.remove(cluster.rng.random_range(0..self.taken.len()));
        }
        let listed = cluster.client().json(&["volume", "snapshot", "list", "rep"]);
        let names = listed.as_array().expect("a list").iter().map(|record| record["name"].as_str().expect("a name"));
        for name in names.filter(|name| self.taken.iter().all(|snapshot| snapshot.name != *name)) {
            eprint!("  {}", cluster.client().ok(&["volume", "snapshot", "delete", name]));
        }
    }

    /// Reads all of them through a mount.
    pub fn check(&mut self, mount: &Path, place: &str) {
        self.taken.extend(self.attempt.take().and_then(|attempt| Some(Snapshot { name: attempt.name, workers: vec![attempt.worker?] })));
        for Snapshot { name, workers } in &mut self.taken {
            let root = mount.join(".snaps").join(&name);
            super::check(workers, &root, &format!("snapshot {name} in {place}"));
            workers.iter_mut().for_each(|worker| worker.settle_doubtful(&root));
        }
    }
}

/// A mount reads a snapshot from the primaries only. The other copies are right if they have the same live files and versions.
pub fn compare_copies(cluster: &Cluster) {
    let began = Instant::now();
    // A trim may be under way.
    while let Some(differences) = (0..cluster.groups()).find_map(|group| differences(cluster, group)) {
        assert!(began.elapsed() < HEAL / 4, "the copies of the snapshots differ:\n{}", head(&differences));
        std::thread::sleep(Duration::from_millis(500));
    }
}

fn differences(cluster: &Cluster, group: usize) -> Option<String> {
    let dirs = BOTH.map(|host| cluster.disk(host).join(format!("g{group}/.brickraft/far")));
    let names: BTreeSet<_> = dirs.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.file_name()).collect();
    // The markers, and each bucket's versions (FORMAT.md).
    names.iter().filter(|name| *name == "snapshots" || dirs.iter().any(|dir| dir.join(name).join("retired").exists())).find_map(|name| {
        let result = output(command(["diff", "-rq", "--no-dereference"]).args(dirs.iter().map(|dir| dir.join(name))));
        let said = text(&[result.stdout, result.stderr].concat());
        (!result.status.success()).then(|| describe_first_pair(&said).unwrap_or_default() + &said)
    })
}

/// The differing bytes and the checksum headers of the first two files that diff(1) has named.
fn describe_first_pair(said: &str) -> Option<String> {
    let (first, second) = said.lines().find_map(|line| line.strip_prefix("Files ")?.strip_suffix(" differ")?.split_once(" and "))?;
    let script = r#"cmp -l "$@" | head -3; stat -c '%s bytes, changed %z' "$@"; getfattr -e hex -dm brickraft "$@" | grep ="#;
    Some(text(&output(&mut command(["sh", "-c", script, "sh", first, second])).stdout))
}
