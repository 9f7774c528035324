//! The coordinator: each phase for all bricks of a volume.

use crate::format::{Format, GlusterOptions};
use crate::layout::{Layout, tags};
use crate::parallel::in_parallel;
use crate::parent_links::ParentLinks;
use crate::protocol::{Attributes, Inspection, Job, Node, Query, Request, decode, encode};
use crate::queue::Queue;
use crate::quotas::Quota;
use crate::replicas::Replica;
use crate::walk::Walk;
use anyhow::{Context, Result, ensure};
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Of one request.
const QUERIES_MAX: usize = 8192;
/// Of one report.
const NOTES_MAX: usize = 1000;
const BUCKETS: usize = 1 << 16;
/// A brick's own files and directories.
const BRICK_INODES: u64 = 32;
/// Copying this much takes about as long as converting a name.
const STEP_BYTES: u64 = 8 << 10;

/// What a brick holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// A copy of its group's files.
    Data,
    /// In GlusterFS, names without data. It is not part of our volume.
    Arbiter,
    /// Nothing: it is healed once the volume runs.
    Empty,
}

/// A directory that is converted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Brick {
    /// Its ID in our volume.
    pub id: u64,
    /// Its server.
    pub host: String,
    /// The directory there.
    pub path: String,
    /// Its name in GlusterFS's pending-heal marks.
    pub client: String,
    /// Its replica group.
    pub group: usize,
    /// What it holds.
    pub role: Role,
}

impl Brick {
    /// The incarnation under which our volume first records it. An empty disk in its place has 0, and is not taken to be in sync.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        if self.role == Role::Data { 1 << 32 } else { 0 }
    }
}

impl fmt::Display for Brick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.path)
    }
}

/// What is converted into what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The volume and the direction.
    pub job: Job,
    /// In the order of their groups.
    pub bricks: Vec<Brick>,
}

impl Plan {
    /// The number of replica groups.
    #[must_use]
    pub fn groups(&self) -> usize {
        self.bricks.last().map_or(1, |brick| brick.group + 1)
    }

    /// The buckets of a group in our volume.
    #[must_use]
    pub fn buckets_of(&self, group: usize) -> RangeInclusive<u16> {
        let first = |group: usize| (group * BUCKETS).div_ceil(self.groups());
        first(group) as u16..=(first(group + 1) - 1) as u16
    }

    pub(crate) fn group_of(&self, id: Gfid) -> usize {
        usize::from(id.bucket().0) * self.groups() / BUCKETS
    }

    pub(crate) fn bricks_of(&self, group: usize) -> Range<usize> {
        self.bricks.partition_point(|brick| brick.group < group)..self.bricks.partition_point(|brick| brick.group <= group)
    }
}

/// What a migration from GlusterFS and its undo need besides their [`Plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GlusterState {
    /// From the volume's definition.
    pub options: GlusterOptions,
    /// From the [`Report`] of the migration.
    pub quotas: Vec<Quota>,
    /// `storage.build-pgfid` is on.
    #[serde(default)]
    pub builds_pgfid: bool,
}

/// What a walk has found.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// All objects but directories.
    pub files: u64,
    /// Their names beyond the first.
    pub hard_links: u64,
    /// Without the root.
    pub directories: u64,
    /// The data of one copy, without holes.
    pub bytes: u64,
    /// Files that some brick lacks, or has in an outdated state.
    pub outdated: u64,
    /// Files that are put together from shards.
    pub sharded: u64,
    /// For those two kinds, to all bricks.
    pub bytes_to_copy: u64,
    /// Names that were deleted or renamed while a brick was down, and that only it has.
    pub deleted: u64,
    /// Conflicts that the pending-heal marks do not decide.
    pub split_brains: u64,
    /// The first 1,000 split brains, damaged copies and files that are left out, as sentences.
    pub notes: Vec<String>,
    /// The limits that are converted. The objects below them get their labels while they are staged.
    pub quotas: Vec<Quota>,
    /// What cannot be converted, without stopping the migration.
    #[serde(skip)]
    pub left_behind: BTreeSet<String>,
    /// For [`Migration::switch`].
    #[serde(skip)]
    pub root: Attributes,
    #[serde(skip)]
    pub(crate) space: BTreeMap<usize, u64>,
    #[serde(skip)]
    pub(crate) inodes: BTreeMap<usize, u64>,
}

impl Report {
    /// Of all kinds.
    #[must_use]
    pub const fn names(&self) -> u64 {
        self.files + self.hard_links + self.directories
    }

    /// The total of the progress of [`Migration::stage`].
    #[must_use]
    pub const fn steps(&self) -> u64 {
        self.names() + self.bytes_to_copy / STEP_BYTES
    }

    pub(crate) fn note(&mut self, text: String) {
        if self.notes.len() < NOTES_MAX {
            self.notes.push(text);
        }
    }

    pub(crate) fn split_brain(&mut self, text: String) {
        self.split_brains += 1;
        self.note(format!("split brain: {text}"));
    }
}

/// Carries a request to [`Agent::call`](crate::Agent::call) on a brick's server, and returns its answer.
pub type Transport<'a> = &'a (dyn Fn(&Brick, &Bytes) -> Result<Bytes> + Sync);

/// Each method fails with the error of the first brick that fails, and can then be repeated.
pub struct Migration<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) gluster: GlusterState,
    transport: Transport<'a>,
    /// An agent takes one request at a time for each brick.
    turns: Vec<Mutex<()>>,
}

impl<'a> Migration<'a> {
    /// Sends nothing yet.
    #[must_use]
    pub fn new(plan: &'a Plan, transport: Transport<'a>) -> Self {
        Self { plan, gluster: GlusterState::default(), transport, turns: plan.bricks.iter().map(|_| Mutex::default()).collect() }
    }

    /// For [`Self::survey`] and [`Self::stage`].
    #[must_use]
    pub fn with_gluster(self, gluster: GlusterState) -> Self {
        Self { gluster, ..self }
    }

    /// Checks that the directories are what the plan says.
    pub fn inspect(&self) -> Result<Vec<Inspection>> {
        self.call_all(|_, _| Request::Inspect)
    }

    fn layout<'q>(&'q self, queue: Queue<'q>) -> Layout<'q> {
        let counts_names =
            self.plan.job.from == Format::Brickraft && (self.gluster.builds_pgfid || self.gluster.options.quota_version.is_some());
        Layout { plan: self.plan, queue, parent_links: counts_names.then(ParentLinks::default) }
    }

    /// The dry run.
    pub fn survey(&self, progress: &dyn Fn(&Report)) -> Result<Report> {
        Walk::run(self, self.layout(Queue::new(None)), progress)
    }

    /// Checks that each brick has the space and the inodes that the survey `report` found it to need.
    pub fn check_space(&self, report: &Report) -> Result<()> {
        for (number, (brick, found)) in self.plan.bricks.iter().zip(self.inspect()?).enumerate() {
            let needed = if brick.role == Role::Empty { report.bytes } else { report.space.get(&number).copied().unwrap_or(0) };
            let [needed_mib, free_mib] = [needed.div_ceil(1 << 20), found.free_bytes >> 20];
            ensure!(
                needed <= found.free_bytes,
                "{brick} needs about {needed_mib} MiB of free space, and has {free_mib} MiB; make room there"
            );
            let staged = report.inodes.get(&number).copied().unwrap_or(0);
            let healed = if brick.role == Role::Empty { report.files + 2 * report.directories } else { 0 };
            // The index has two levels of directories.
            let needed = staged + healed + report.directories.min(BUCKETS as u64) + report.directories.min(256) + BRICK_INODES;
            // An agent of 0.3.0 does not know the request.
            if let Ok(Some(free)) = self.call::<Option<u64>>(number, &Request::FreeInodes) {
                ensure!(needed <= free, "{brick} needs about {needed} free inodes, and has {free}; make room there");
            }
        }
        Ok(())
    }

    /// Fences the old system, and builds the new bricks beside the old ones, durably. `progress` counts up to [`Report::steps`].
    pub fn stage(&self, progress: &(dyn Fn(u64) + Sync)) -> Result<Report> {
        self.call_all::<()>(|_, brick| Request::Begin { brick: brick.id, incarnation: brick.incarnation() })?;
        let (names, bytes) = <(AtomicU64, AtomicU64)>::default();
        let copied = |more| progress(names.load(Relaxed) + (bytes.fetch_add(more, Relaxed) + more) / STEP_BYTES);
        let report = Walk::run(self, self.layout(Queue::new(Some((self, &copied)))), &|so_far| {
            names.store(so_far.names(), Relaxed);
            copied(0);
        })?;
        self.call_all::<()>(|_, _| Request::Prepare).map(|_| report)
    }

    /// Rolls back [`Self::stage`].
    pub fn discard(&self) -> Result<()> {
        self.call_all::<()>(|_, _| Request::Discard).map(drop)
    }

    /// Installs the staged bricks. The caller must have recorded durably that it will never stage or discard them again.
    pub fn switch(&self, root: &Attributes) -> Result<()> {
        self.call_all::<()>(|number, _| Request::Switch(root.clone(), tags(self.plan, number, Gfid::ROOT, root))).map(drop)
    }

    /// Deletes the shards and outdated copies that the switch from GlusterFS has kept. Returns the errors of the bricks that still have them.
    #[must_use]
    pub fn commit(&self) -> Vec<anyhow::Error> {
        let commit = |(number, brick): (usize, &Brick)| {
            Ok(self.call::<()>(number, &Request::Commit { is_arbiter: brick.role == Role::Arbiter }).err())
        };
        in_parallel(self.plan.bricks.iter().enumerate(), commit).into_iter().flatten().flatten().collect()
    }

    pub(crate) fn call_all<T: DeserializeOwned + Send>(&self, request: impl Fn(usize, &Brick) -> Request + Sync) -> Result<Vec<T>> {
        in_parallel(self.plan.bricks.iter().enumerate(), |(number, brick)| self.call(number, &request(number, brick)))
    }

    pub(crate) fn call<T: DeserializeOwned>(&self, number: usize, request: &Request) -> Result<T> {
        let (brick, request) = (&self.plan.bricks[number], encode(&(self.plan.job, request, self.gluster.options)));
        let _turn = self.turns[number].lock();
        (self.transport)(brick, &request).and_then(|answer| decode(&answer)).with_context(|| brick.to_string())
    }

    /// Takes a label, a brick and a query each. Returns what exists with its label, in the order of the bricks.
    pub(crate) fn find(&self, queries: Vec<(usize, usize, Query)>) -> Result<Vec<(usize, Replica)>> {
        let mut by_brick = BTreeMap::<usize, (Vec<usize>, Vec<Query>)>::new();
        queries.into_iter().for_each(|(label, brick, query)| by_brick.entry(brick).or_default().extend([(label, query)]));
        let found = in_parallel(by_brick, |(brick, (labels, queries))| {
            let mut nodes = Vec::new();
            while nodes.len() < queries.len() {
                let rest = queries[nodes.len()..].iter().take(QUERIES_MAX).cloned().collect();
                nodes.extend(self.call::<Vec<Option<Node>>>(brick, &Request::Find(rest))?);
            }
            Ok(labels.into_iter().zip(nodes).filter_map(move |(label, node)| Some((label, Replica { brick, node: node? }))))
        })?;
        Ok(found.into_iter().flatten().collect())
    }
}
