//! `migrate gluster` and `volume create ... adopt`. Each phase is recorded in the store before the bricks enter it, so any command can
//! go on where another one was killed.

use super::agent_call::{AgentCall, Route};
use super::gluster::{Definition, STATE_KEY, load_state, save_state};
use super::record::{MigrationRecord, Phase, Step};
use super::{Progress, estimated_seconds};
use crate::names::{check_name, split_brick};
use crate::protocol::{Ask, ClientStatus, VolumeStatusReport};
use anyhow::{Context, Result, bail, ensure};
use brickraft_migrate::{Brick, Format, Job, Migration, Plan, Poll, Report, Role};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::record::LEVEL_KEY;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long an undo waits for mounts to end, for heals, and for operations between groups.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// What the dry run has found.
#[derive(Clone, Debug, Serialize)]
pub struct Preview {
    /// Each as `HOST:/DIR`.
    pub bricks: Vec<String>,
    /// Of the files.
    #[serde(flatten)]
    pub report: Report,
    /// What cannot come along.
    pub left_behind: Vec<String>,
    /// For the real run.
    pub estimated_seconds: u64,
}

/// How a command has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// It was a dry run, or the user declined.
    Unchanged,
    /// The volume is ours, and stopped.
    Converted,
    /// The bricks are GlusterFS's.
    Undone,
}

/// A command on the volume `name`. After an error or a kill it can be repeated.
pub struct Command<'a> {
    /// The volume.
    pub name: &'a str,
    /// Change nothing.
    pub dry_run: bool,
    /// Asks a server of the pool.
    pub ask: &'a (dyn Fn(&Ask) -> Result<Value> + Sync),
    /// Calls an agent through that server.
    pub call: &'a (dyn Fn(AgentCall) -> Result<Poll> + Sync),
    /// Shows the result of the dry run, and returns whether to go on.
    pub review: &'a (dyn Fn(&Preview) -> Result<bool> + Sync),
    /// Counts names, and in the phase `convert` [`Report::steps`].
    pub progress: Progress<'a>,
}

pub(super) fn new_brick_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

fn new_plan(from: Format, gluster_volume: [u8; 16], bricks: Vec<Brick>) -> Plan {
    Plan { job: Job { volume: rand::random(), gluster_volume, from, attempt: 0 }, bricks }
}

/// The record for a new attempt, which fences the commands that work under earlier ones.
fn advanced(record: &MigrationRecord, from: Format, phase: Phase) -> MigrationRecord {
    let mut next = MigrationRecord { phase, ..record.clone() };
    (next.plan.job.from, next.plan.job.attempt) = (from, record.plan.job.attempt + 1);
    next
}

impl Command<'_> {
    /// Converts the stopped volume that is defined in glusterd's directory.
    pub fn migrate_gluster(&self, glusterd: &Path) -> Result<Outcome> {
        let Some(record) = self.read()? else {
            let Definition { id, bricks, options, notes } = Definition::read(glusterd, self.name)?;
            self.check_release(&options)?;
            let plan = new_plan(Format::Gluster, id, bricks);
            self.step::<()>(Step::Check(self.name.into(), plan.clone().into(), true))?;
            return self.begin(None, plan, options, notes);
        };
        ensure!(!self.dry_run, record.advice(self.name));
        match (record.plan.job.from, record.phase) {
            (Format::Gluster, _) => self.check_release(&record.options).and_then(|()| self.resume(&record)),
            (Format::Brickraft, Phase::Staging) => self.roll_back(&record).map(|()| Outcome::Converted),
            _ => bail!(record.advice(self.name)),
        }
    }

    /// An older server would create the volume without its quotas.
    fn check_release(&self, options: &BTreeMap<String, String>) -> Result<()> {
        let is_supported = !options.contains_key(STATE_KEY) || FormatLevel::of_features(self.request(&Ask::Features)?) >= FormatLevel::V4;
        ensure!(is_supported, "the server runs an older release; upgrade it first");
        Ok(())
    }

    /// Gives the bricks back to GlusterFS, with all changes since the migration.
    pub fn undo(&self) -> Result<Outcome> {
        let record = self.read_uncommitted()?;
        ensure!(!self.dry_run || record.phase == Phase::Uncommitted, record.advice(self.name));
        match (record.plan.job.from, record.phase) {
            (Format::Brickraft, _) => self.resume(&record),
            (_, Phase::Staging) => self.roll_back(&record).map(|()| Outcome::Undone),
            (_, Phase::Switching) => self.resume(&record).and_then(|_| self.undo()),
            (_, Phase::Uncommitted) => {
                let plan = advanced(&record, Format::Brickraft, Phase::Staging).plan;
                if !self.dry_run {
                    self.wait_until_settled(&plan)?;
                }
                let mut notes = vec!["options and quotas that were set since the migration, inode numbers and ctimes".into()];
                let has_quotas = load_state(&record.options)?.options.quota_version.is_some();
                notes.extend(has_quotas.then(|| "the usage of quotas: to count it, run du on a mount with -o use-readdirp=no".into()));
                self.begin(Some(&record), plan, record.options.clone(), notes)
            }
        }
    }

    /// Gives up the undo. Returns the errors of the bricks whose space could not be freed.
    pub fn commit(&self) -> Result<Vec<anyhow::Error>> {
        let record = self.read_uncommitted()?;
        ensure!(record.phase == Phase::Uncommitted, record.advice(self.name));
        let errors = self.on_bricks(&record.plan, "delete", |bricks| bricks.commit());
        self.replace(Some(&record), None).map(|()| errors)
    }

    /// Creates a volume of one replica group from `bricks`, of which one holds files.
    pub fn adopt(&self, replica: usize, bricks: &[String], force: bool) -> Result<Outcome> {
        self.adopt_at_level(replica, bricks, force, None)
    }

    /// The same with a format level; `None` is the newest that all servers support.
    pub fn adopt_at_level(&self, replica: usize, bricks: &[String], force: bool, level: Option<FormatLevel>) -> Result<Outcome> {
        if let Some(level) = level {
            let newest = FormatLevel::of_features(serde_json::from_value((self.ask)(&Ask::Features)?)?);
            ensure!(level.supported()? <= newest, "the server runs an older release, which supports format levels up to {newest}");
        }
        ensure!(
            bricks.len() == replica,
            "adopt takes one brick for each copy; add more groups afterwards, with `volume add-brick` and `rebalance`"
        );
        let brick = |text: &String| {
            let (host, path) = split_brick(text)?;
            Ok(Brick { id: new_brick_id(), host: host.into(), path, client: String::new(), group: 0, role: Role::Empty })
        };
        let mut plan = new_plan(Format::Plain, [0; 16], bricks.iter().map(brick).collect::<Result<_>>()?);
        if let Some(record) = self.read()? {
            let is_same = record.plan.bricks.iter().map(Brick::to_string).eq(plan.bricks.iter().map(Brick::to_string));
            ensure!(
                record.plan.job.from == Format::Plain && !self.dry_run && (is_same || record.phase == Phase::Staging),
                record.advice(self.name)
            );
            if is_same {
                return self.resume(&record);
            }
            self.roll_back(&record)?;
        }
        self.step::<()>(Step::Check(self.name.into(), plan.clone().into(), force))?;
        let found = self.on_bricks(&plan, "inspect", |bricks| bricks.inspect())?;
        let source = found
            .iter()
            .position(|brick| !brick.is_empty)
            .context("all of these directories are empty or missing; check the path, or omit `adopt`")?;
        plan.bricks[source].role = Role::Data;
        for (brick, found) in plan.bricks.iter().zip(found).filter(|(brick, _)| brick.role == Role::Empty) {
            ensure!(found.is_empty, "both {} and {brick} hold files; all directories but one must be empty", plan.bricks[source]);
            ensure!(!found.is_on_root || force, "{brick} is on the root partition; add `force` if that is intended");
        }
        let options = level.map(|level| (LEVEL_KEY.to_owned(), level.to_string())).into_iter().collect();
        self.begin(
            None,
            plan,
            options,
            vec!["ctimes, and the file system's own lost+found".into(), "inode numbers and chattr flags".into()],
        )
    }

    /// Does the dry run, and then the real one.
    fn begin(
        &self,
        old: Option<&MigrationRecord>,
        plan: Plan,
        mut options: BTreeMap<String, String>,
        mut left_behind: Vec<String>,
    ) -> Result<Outcome> {
        let (found, began) = (self.on_bricks(&plan, "inspect", |bricks| bricks.inspect())?, Instant::now());
        let mut state = load_state(&options)?;
        let report = self.on_bricks(&plan, "", |bricks| {
            let bricks = bricks.with_gluster(state.clone());
            let report = bricks.survey(&|so_far| (self.progress)("dry run", so_far.names(), None))?;
            bricks.check_space(&report).map(|()| report)
        })?;
        left_behind.extend(report.left_behind.iter().cloned());
        if plan.job.from == Format::Gluster {
            state.quotas.clone_from(&report.quotas);
            // A file was labelled by the first of its names, which may lie outside a quota.
            let inner = state.quotas.iter_mut().filter(|quota| report.hard_links > 0 && quota.project.path != "/");
            inner.for_each(|quota| quota.project.phase = brickraft_vocabulary::project::Phase::Labelling);
            save_state(&mut options, &state);
        }
        let estimated_seconds = estimated_seconds(began.elapsed(), 4, report.bytes_to_copy);
        let preview = Preview { bricks: plan.bricks.iter().map(Brick::to_string).collect(), report, left_behind, estimated_seconds };
        if !(self.review)(&preview)? || self.dry_run {
            return Ok(Outcome::Unchanged);
        }
        let on_root = plan.bricks.iter().zip(found).filter(|(_, found)| found.is_on_root).map(|(brick, _)| brick.id).collect();
        let record = MigrationRecord { plan, phase: Phase::Staging, root: preview.report.root.clone(), options, on_root };
        self.replace(old, Some(&record))?;
        self.convert(&record, Some(preview.report.steps()))
    }

    fn resume(&self, record: &MigrationRecord) -> Result<Outcome> {
        self.convert(&self.enter(record, record.phase)?, None)
    }

    /// Goes through the remaining phases.
    fn convert(&self, record: &MigrationRecord, steps: Option<u64>) -> Result<Outcome> {
        let (plan, advise) = (&record.plan, |e: anyhow::Error| anyhow::anyhow!("{e:#}\n{}", record.advice(self.name)));
        match record.phase {
            Phase::Staging => {
                let state = load_state(&record.options)?;
                let staged =
                    self.on_bricks(plan, "", |bricks| bricks.with_gluster(state).stage(&|done| (self.progress)("convert", done, steps)));
                // An adoption has no --undo.
                staged.map_err(|e| if plan.job.from == Format::Plain && self.roll_back(record).is_ok() { e } else { advise(e) })?;
                return self.convert(&self.enter(record, Phase::Switching)?, steps);
            }
            Phase::Switching => {
                self.on_bricks(plan, "switch", |bricks| bricks.switch(&record.root)).map_err(advise)?;
                let next = (plan.job.from == Format::Gluster).then(|| advanced(record, Format::Gluster, Phase::Uncommitted));
                self.replace(Some(record), next.as_ref()).map_err(advise)?;
            }
            Phase::Uncommitted => {}
        }
        Ok(if plan.job.from == Format::Brickraft { Outcome::Undone } else { Outcome::Converted })
    }

    fn roll_back(&self, record: &MigrationRecord) -> Result<()> {
        let record = self.enter(record, Phase::Staging)?;
        self.on_bricks(&record.plan, "roll back", |bricks| bricks.discard())?;
        let before = (record.plan.job.from == Format::Brickraft).then(|| advanced(&record, Format::Gluster, Phase::Uncommitted));
        self.replace(Some(&record), before.as_ref())
    }

    /// Only a running volume knows that its copies are equal, so a stopped one is started.
    fn wait_until_settled(&self, plan: &Plan) -> Result<()> {
        let (name, began) = (self.name, Instant::now());
        (self.ask)(&Ask::VolumeStart { name: name.into(), force: true })?;
        let check = || {
            if let Some(hosts) = ClientStatus::hosts(&self.request::<Vec<_>>(&Ask::VolumeClients { name: name.into() })?) {
                bail!("volume {name} is mounted on {hosts}; unmount it first");
            }
            let status: Vec<VolumeStatusReport> = self.request(&Ask::VolumeStatus { name: Some(name.into()) })?;
            for brick in status.iter().flat_map(|volume| &volume.bricks) {
                ensure!(
                    brick.online && ["primary", "in sync"].contains(&&*brick.state),
                    "{} is not in sync (brickraft volume heal {name} --wait)",
                    brick.name
                );
            }
            let found = self.on_bricks(plan, "inspect", |bricks| bricks.inspect())?;
            ensure!(
                !found.iter().any(|brick| brick.has_intents),
                "operations between replica groups are unfinished; try again in a minute"
            );
            Ok(())
        };
        loop {
            match check() {
                Err(_) if began.elapsed() < SETTLE_TIMEOUT => std::thread::sleep(Duration::from_millis(200)),
                result => return result,
            }
            (self.progress)("wait for unmounts and heals", 0, None);
        }
    }

    /// The agents' own progress is shown as `phase`, unless that is empty.
    fn on_bricks<T>(&self, plan: &Plan, phase: &'static str, work: impl FnOnce(Migration<'_>) -> T) -> T {
        let transport = |brick: &Brick, request: &Bytes| {
            let call =
                AgentCall { route: Route::To(brick.host.clone()), path: brick.path.clone(), id: rand::random(), request: request.clone() };
            loop {
                match (self.call)(call.clone())? {
                    Poll::Ready(answer) => return Ok(answer),
                    Poll::Pending(done) => (self.progress)(phase, done, None),
                }
            }
        };
        work(Migration::new(plan, &transport))
    }

    fn request<T: DeserializeOwned>(&self, ask: &Ask) -> Result<T> {
        Ok(serde_json::from_value((self.ask)(ask)?)?)
    }

    fn step<T: DeserializeOwned>(&self, step: Step) -> Result<T> {
        self.request(&Ask::Migration { step })
    }

    fn read(&self) -> Result<Option<MigrationRecord>> {
        check_name(self.name)?;
        self.step(Step::Read(self.name.into()))
    }

    fn read_uncommitted(&self) -> Result<MigrationRecord> {
        let record = self.read()?.filter(|record| record.plan.job.from != Format::Plain);
        record.with_context(|| format!("volume {} was not migrated from GlusterFS, or that was already committed or undone", self.name))
    }

    fn replace(&self, old: Option<&MigrationRecord>, new: Option<&MigrationRecord>) -> Result<()> {
        self.step(Step::Replace(self.name.into(), [old.cloned(), new.cloned()].into()))
    }

    fn enter(&self, record: &MigrationRecord, phase: Phase) -> Result<MigrationRecord> {
        let next = advanced(record, record.plan.job.from, phase);
        self.replace(Some(record), Some(&next)).map(|()| next)
    }
}
