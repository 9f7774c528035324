//! `volume snapshot diff`, `restore`, `clone`, `jobs` and `cancel`.

use super::find;
use crate::Context_;
use crate::endpoint::human_bytes;
use crate::print::table;
use crate::progress::{Progress, Reading};
use crate::volume::wait::{Wait, poll_until_over};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_management::snapshot::SnapshotRecord;
use brickraft_management::snapshot_job::{DiffRequest, Difference, Job, JobRequest, JobState};
use clap::Args;
use serde_json::json;

const DIFF_USAGE: &str = "brickraft volume snapshot diff NAME [LATER] [volume VOLUME]";
const RESTORE_USAGE: &str = "brickraft volume snapshot restore NAME [volume VOLUME] [--no-wait] [--no-undo]";
const CLONE_USAGE: &str = "brickraft volume snapshot clone TARGET NAME [volume VOLUME] [--no-wait]";

#[derive(Clone, Debug, Args)]
#[command(override_usage = DIFF_USAGE, after_help = "Each line begins with + (created), - (removed), M (modified) or R (renamed)")]
pub(crate) struct Diff {
    /// The snapshot to compare with a later one, or with the present
    name: String,
    #[arg(hide = true)]
    words: Vec<String>,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = RESTORE_USAGE)]
pub(crate) struct Restore {
    /// The snapshot
    name: String,
    #[arg(hide = true)]
    words: Vec<String>,
    /// Return once the restore has started
    #[arg(long)]
    no_wait: bool,
    /// Continue a restore that has filled the disk, and delete the snapshot that would undo it
    #[arg(long)]
    no_undo: bool,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = CLONE_USAGE)]
pub(crate) struct CloneTo {
    /// A new volume, or a new directory as VOLUME/DIR
    target: String,
    /// The snapshot
    name: String,
    #[arg(hide = true)]
    words: Vec<String>,
    /// Return once the clone has started
    #[arg(long)]
    no_wait: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Jobs {
    /// What is restored or cloned to, as VOLUME or VOLUME/DIR [default: all]
    target: Option<String>,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Cancel {
    /// What is restored or cloned to, as VOLUME or VOLUME/DIR
    target: String,
}

/// The snapshot `NAME [volume VOLUME]`.
fn snapshot(c: &Context_, name: &str, words: &[String], usage: &str) -> Result<SnapshotRecord> {
    match words {
        [] => find(c, name, None),
        [keyword, volume] if keyword == "volume" => find(c, name, Some(volume)),
        _ => bail!("usage: {usage}"),
    }
}

fn progress_text(job: &Job) -> String {
    let error = job.error.as_ref().map(|error| format!("; {}{error}", if job.is_finished() { "" } else { "retrying: " }));
    format!(
        "{} names, {} objects, {}{}",
        job.progress.names,
        job.progress.objects,
        human_bytes(job.progress.bytes),
        error.unwrap_or_default()
    )
}

/// Sends a request and, if it `waits`, follows the jobs of its answer to their ends.
fn send(c: &Context_, request: &JobRequest, waits: bool) -> Result<Vec<Job>> {
    let ask = |request: &JobRequest| request.send(&c.speaker, &c.server).map_err(|e| anyhow!("{e}"));
    let follow = |job: Job| {
        let (request, id) = (JobRequest::SnapshotJobs { target: Some(job.target.clone()) }, job.id.clone());
        let poll = || ask(&request)?.pop().filter(|job| job.id == id).context("its record was replaced");
        let unfinished = |job: &Job| (waits && !job.is_finished()).then(|| Reading { note: progress_text(job), ..Reading::default() });
        poll_until_over(&job.target.clone(), (poll, job), |job| Ok(unfinished(job)))
    };
    ask(request)?.into_iter().map(follow).collect()
}

/// Fails if the job has skipped damaged data.
fn check_complete(job: &Job) -> Result<()> {
    let undo = job.safety.iter().map(|safety| format!("\nThe state before it is in the snapshot {safety}"));
    ensure!(job.damaged.is_empty(), "{job} has ended, but {}{}", job.error.as_deref().unwrap_or_default(), String::from_iter(undo));
    Ok(())
}

/// Starts a job, and prints `success` if it is done.
fn start(c: &Context_, request: &JobRequest, waits: bool, success: impl FnOnce(&Job) -> String) -> Result<()> {
    let job = send(c, request, waits)?.pop().context("the server's answer is empty")?;
    let undone = match (&job.reason, job.creates_volume()) {
        (None, _) => String::new(),
        (Some(_), false) => "; its changes were undone".into(),
        (Some(_), true) => format!("; delete the incomplete volume: brickraft volume delete {}", job.target),
    };
    ensure!(job.state != JobState::Cancelled, "{}{undone}", job.error.as_deref().unwrap_or("it was cancelled"));
    check_complete(&job)?;
    c.print.show(&job, |job| match job.state {
        JobState::Done => success(job),
        _ => format!("Started {job}. To follow it: brickraft volume snapshot jobs {} --wait", job.target),
    });
    Ok(())
}

impl Diff {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let (other, words) = self.words.split_at(self.words.len() % 2);
        let SnapshotRecord { volume, name, .. } = snapshot(c, &self.name, words, DIFF_USAGE)?;
        let (mut next, mut all) = (Some(DiffRequest::SnapshotDiff { volume, name, other: other.first().cloned() }), Vec::new());
        let progress = Progress::new("diff");
        while let Some(request) = next {
            let page = request.send(&c.speaker, &c.server).map_err(|e| anyhow!("{e}"))?;
            next = page.next.map(|token| DiffRequest::SnapshotDiffPage { token });
            all.extend(page.differences);
            progress.tell(|| Reading { note: format!("{} differences", all.len()), ..Reading::default() });
        }
        drop(progress);
        all.sort_by(|a, b| a.path.cmp(&b.path));
        let line = |Difference { change, path, new_path, .. }: &Difference| {
            format!("{change}\t{path}{}", new_path.as_ref().map(|new| format!("\t{new}")).unwrap_or_default())
        };
        if c.print.json {
            c.print.show(&all, |_| String::new())
        } else {
            all.iter().for_each(|one| println!("{}", line(one)))
        }
        Ok(())
    }
}

impl Restore {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let SnapshotRecord { volume, name, path, .. } = snapshot(c, &self.name, &self.words, RESTORE_USAGE)?;
        let scope = format!("{volume}{}", path.trim_end_matches('/'));
        let warning = if self.no_undo { "All later changes will be lost for good" } else { "Stop the programs that use it" };
        if !c.confirm(&format!("{scope} will return to snapshot {name}. {warning}. Do you still want to continue?"))? {
            return Ok(());
        }
        let request =
            if self.no_undo { JobRequest::SnapshotForceRestore { volume, name } } else { JobRequest::SnapshotRestore { volume, name } };
        start(c, &request, !self.no_wait, |Job { volume, snapshot, safety, .. }| {
            let undo = safety.iter().map(|safety| format!("\nTo undo it: brickraft volume snapshot restore {safety} volume {volume}"));
            format!("Snapshot restore: {snapshot}: Snap restored successfully{}", undo.collect::<String>())
        })
    }
}

impl CloneTo {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let SnapshotRecord { volume, name, .. } = snapshot(c, &self.name, &self.words, CLONE_USAGE)?;
        start(c, &JobRequest::SnapshotClone { volume, name, target: self.target.clone() }, !self.no_wait, |job| {
            let next = job.creates_volume().then(|| format!("\nTo use it: brickraft volume start {}", job.target));
            format!("snapshot clone: success: Clone {} created successfully{}", job.target, next.unwrap_or_default())
        })
    }
}

impl Jobs {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let row = |job: &Job| {
            let [kind, state] = [json!(job.kind), json!(job.state)].map(|word| word.as_str().unwrap_or_default().to_owned());
            vec![job.target.clone(), kind, job.snapshot.clone(), state, job.safety.clone().unwrap_or("-".into()), progress_text(job)]
        };
        let jobs = send(c, &JobRequest::SnapshotJobs { target: self.target.clone() }, self.wait.wait)?;
        c.print.show(&jobs, |jobs| match &jobs[..] {
            [] => "No restores or clones".into(),
            _ => table(&["Target", "Job", "Snapshot", "State", "Undo with", "Progress"], &Vec::from_iter(jobs.iter().map(row))),
        });
        jobs.iter().filter(|_| self.wait.wait && self.target.is_some()).try_for_each(check_complete)
    }
}

impl Cancel {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let present = send(c, &JobRequest::SnapshotJobs { target: Some(self.target.clone()) }, false)?;
        if present.iter().any(|job| job.state == JobState::Forced)
            && !c.confirm("It will stay partly restored. Do you still want to continue?")?
        {
            return Ok(());
        }
        let job = send(c, &JobRequest::SnapshotCancel { target: self.target.clone() }, true)?.pop();
        let job = job.with_context(|| format!("{} has no restore or clone (brickraft volume snapshot jobs)", self.target))?;
        ensure!(job.state == JobState::Cancelled, "{job} is already complete");
        check_complete(&job)?;
        let next = (job.creates_volume() && !present.iter().any(|job| job.is_in_doubt))
            .then(|| format!("\nThe volume is incomplete. To delete it: brickraft volume delete {}", job.target));
        let next = next.or(job.error.as_ref().map(|why| format!("; {why}")));
        c.print.show(&job, |job| format!("snapshot cancel: success: {job} was cancelled{}", next.unwrap_or_default()));
        Ok(())
    }
}
