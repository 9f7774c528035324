//! `migrate etcd`, `migrate gluster` and `volume create ... adopt`.

use crate::Context_;
use crate::endpoint::human_bytes;
use crate::progress::{Progress, Reading, clock};
use anyhow::{Result, anyhow};
use brickraft_fs::level::FormatLevel;
use brickraft_management::migrate::etcd::{self, Source};
use brickraft_management::migrate::volume::{Command, Outcome, Preview};
use brickraft_management::node::config::initial_cluster;
use brickraft_management::protocol::Ask;
use brickraft_management::survey::{Kind, judge};
use clap::{Args, Subcommand};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

const UNCHANGED: &str = "Nothing was changed.";

#[derive(Debug, Subcommand)]
pub(crate) enum Migrate {
    /// Create a data directory from that of a stopped etcd member
    Etcd(EtcdArgs),
    /// Convert the bricks of a stopped GlusterFS volume in place, or give them back
    #[command(after_help = "All servers of the volume must run `brickraft server` instead of glusterd, and be in one pool.\n\
                            If the command is interrupted, run it again.")]
    Gluster(GlusterArgs),
}

#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// etcd's data directory; it is only read
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// The data directory to create
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// etcd's --wal-dir, if it had one
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// The member to create [default: the one that owned the directory]
    #[arg(long)]
    name: Option<String>,
    /// The new cluster: name=url,name=url [default: the voters of the old one]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Also keep the writes that this member does not know to be committed, as after a crash of the whole cluster
    #[arg(long)]
    include_uncommitted: bool,
    /// Show what was found, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GlusterArgs {
    /// The volume's name
    name: String,
    /// glusterd's directory, which has the volume's definition; it is only read
    #[arg(long, value_name = "DIR", default_value = "/var/lib/glusterd")]
    from: PathBuf,
    /// Show what was found, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Give the bricks back to GlusterFS, with all changes since the migration
    #[arg(long)]
    undo: bool,
    /// Give up --undo, and delete GlusterFS's shards and outdated copies
    #[arg(long, conflicts_with_all = ["undo", "dry_run"])]
    commit: bool,
}

/// The progress of one phase after another.
#[derive(Default)]
struct Phases(Mutex<Option<(&'static str, Progress, u64, Option<u64>)>>);

impl Phases {
    fn tell(&self, phase: &'static str, done: u64, total: Option<u64>) {
        let mut shown = self.0.lock().expect("no panic holds it");
        if !phase.is_empty() {
            shown.take_if(|(last, ..)| *last != phase);
            let (_, _, most, _) = shown.get_or_insert_with(|| (phase, Progress::new(phase), 0, total));
            *most = done.max(*most);
        }
        if let Some((phase, progress, done, total)) = &*shown {
            let unit = if *phase == "convert" { "steps" } else { "entries" };
            progress.tell(|| Reading { done: *done, total: *total, note: format!("{done} {unit}"), ..Reading::default() });
        }
    }

    /// Removes the bar, before something is printed.
    fn end(&self) {
        *self.0.lock().expect("no panic holds it") = None;
    }
}

fn print_preview(c: &Context_, mut lines: Vec<String>, left_behind: &[String], seconds: u64) {
    lines.extend(left_behind.iter().map(|what| format!("Not carried over: {what}")));
    lines.push(format!("Estimated time: {}", clock(seconds)));
    for line in lines.iter().filter(|_| !c.print.json) {
        println!("{}", line.replace(char::is_control, "?"));
    }
}

pub(crate) fn run(c: &Context_, command: Migrate) -> Result<()> {
    match command {
        Migrate::Etcd(args) => from_etcd(c, args).map_err(|e| e.context("migrate etcd: failed")),
        Migrate::Gluster(args) => from_gluster(c, &args).map_err(|e| e.context(format!("migrate gluster: {}: failed", args.name))),
    }
}

fn from_etcd(c: &Context_, args: EtcdArgs) -> Result<()> {
    let EtcdArgs { from, data_dir, wal_dir, name, include_uncommitted, .. } = args;
    let members = args.initial_cluster.as_deref().map(initial_cluster).transpose()?;
    let options = etcd::Options { from, wal_dir, data_dir, name, members, include_uncommitted };
    let open = |phase, path: &Path, passes| crate::snapshot::open(phase, path, true, passes);
    let source = Source::read(&options, &open)?;
    let found @ etcd::Preview { name, keys, revision, leases, users, roles, .. } = &source.preview;
    let lines = vec![
        format!("Member: {name} of {}", found.members.join(",")),
        format!(
            "Database: {keys} keys at revision {revision}, {leases} leases, {users} users, {roles} roles, {}",
            human_bytes(found.bytes)
        ),
        format!("Log: {} more entries, up to index {}", found.log_entries, found.last_index),
    ];
    print_preview(c, lines, &found.left_behind, found.estimated_seconds);
    let phases = Phases::default();
    let made = (!args.dry_run).then(|| source.convert(&open, &|phase, done, total| phases.tell(phase, done, total))).transpose()?;
    let cluster = made.map(|identity| format!("{:016x}", identity.cluster_id));
    phases.end();
    c.print.show(&json!({ "found": found, "cluster": cluster }), |_| {
        let Some(cluster) = &cluster else { return UNCHANGED.into() };
        let others = "\nEvery member needs this cluster ID: convert a copy of the same directory for each, with its --name.";
        let (dir, others) = (options.data_dir.display(), if found.members.len() > 1 { others } else { "" });
        let open = "\nnote: users protect only the client port. If you run `brickraft server`, close the others: brickraft cluster secure";
        let open = if *users > 0 { open } else { "" };
        format!("migrate etcd: success: cluster {cluster}. Start the server with etcd's flags and --data-dir {dir}{others}{open}")
    });
    Ok(())
}

fn volume_lines(Preview { bricks, report: found, .. }: &Preview) -> Vec<String> {
    let (bytes, copied) = (human_bytes(found.bytes), human_bytes(found.bytes_to_copy));
    let mut lines = vec![
        format!("Bricks: {}", bricks.join(" ")),
        format!("Found: {} files, {} further hard links, {} directories, {bytes}", found.files, found.hard_links, found.directories),
    ];
    if found.outdated + found.sharded > 0 {
        lines.push(format!(
            "To copy: {copied}, for {} files with an outdated or missing copy and {} sharded files",
            found.outdated, found.sharded
        ));
    }
    lines.extend(found.quotas.iter().map(|quota| format!("Quota: {quota}")));
    lines.extend((found.deleted > 0).then(|| format!("Deleted or renamed while a brick was down: {} names", found.deleted)));
    lines.extend((found.split_brains > 0).then(|| format!("Split brains: {}", found.split_brains)));
    lines.extend(found.notes.iter().map(|note| format!("  {note}")));
    lines
}

/// Runs a command on the volume `name`. Returns its result, and that of its dry run.
fn on_volume<T>(c: &Context_, name: &str, dry_run: bool, run: impl FnOnce(&Command<'_>) -> Result<T>) -> Result<(T, Option<Preview>)> {
    let (phases, found) = (Phases::default(), OnceLock::new());
    let review = |preview: &Preview| {
        phases.end();
        print_preview(c, volume_lines(found.get_or_init(|| preview.clone())), &preview.left_behind, preview.estimated_seconds);
        Ok(dry_run || c.confirm("Convert these directories?")?)
    };
    let progress = |phase, done, total| phases.tell(phase, done, total);
    let result = run(&Command {
        name,
        dry_run,
        ask: &|ask| Ok(c.ask(ask)?),
        call: &|call| Ok(call.send(&c.speaker, &c.server)?),
        review: &review,
        progress: &progress,
    })?;
    Ok((result, found.into_inner()))
}

fn show(c: &Context_, (outcome, found): &(Outcome, Option<Preview>), success: String) {
    c.print
        .show(&json!({ "outcome": outcome, "found": found }), |_| if *outcome == Outcome::Unchanged { UNCHANGED.into() } else { success });
}

/// What `status` notes about the copies of a new volume, as further lines.
fn placement_notes(c: &Context_, name: &str) -> String {
    let findings = c.ask(&Ask::Survey).map(|survey| judge(&survey).findings).unwrap_or_default();
    findings
        .iter()
        .filter(|found| found.kind == Kind::SingleCopy && found.volumes == [name])
        .flat_map(|found| ["\nnote: ", &found.what])
        .collect()
}

fn from_gluster(c: &Context_, args: &GlusterArgs) -> Result<()> {
    let (name, success) = (&args.name, format!("migrate gluster: {}: success", args.name));
    if args.undo {
        let next =
            format!("{success}: the bricks are GlusterFS's again. Stop brickraft, start glusterd, and run: gluster volume start {name}");
        show(c, &on_volume(c, name, args.dry_run, |command| command.undo())?, next);
    } else if !args.commit {
        let next = format!(
            "{success}: please start the volume: brickraft volume start {name}\nUntil --commit, --undo gives the bricks back to GlusterFS."
        );
        show(c, &on_volume(c, name, args.dry_run, |command| command.migrate_gluster(&args.from))?, next + &placement_notes(c, name));
    } else if c.confirm("The bricks can then no longer be given back to GlusterFS. Do you want to continue?")? {
        let (errors, _) = on_volume(c, name, false, |command| command.commit())?;
        let notes: Vec<String> =
            errors.iter().map(|e| format!("note: {e:#}; remove .brickraft/.brickraft-migration there to free its space")).collect();
        c.print.show(&json!({ "outcome": "committed", "notes": notes }), |_| format!("{success}: committed\n{}", notes.join("\n")));
    }
    Ok(())
}

/// `volume create NAME ... adopt`.
pub(crate) fn adopt(
    c: &Context_,
    name: &str,
    (replica, bricks, force): (usize, Vec<String>, bool),
    level: Option<FormatLevel>,
    dry_run: bool,
) -> Result<()> {
    let ended = on_volume(c, name, dry_run, |command| command.adopt_at_level(replica, &bricks, force, level));
    let success = format!(
        "volume create: {name}: success: please start the volume to access data: brickraft volume start {name}\n\
         may mount: every host, until you set auth.allow\nFrom now on, change these files only through a mount."
    );
    show(c, &ended.map_err(|e| anyhow!("volume create: {name}: failed: {e:#}"))?, success + &placement_notes(c, name));
    Ok(())
}
