//! `volume snapshot config` and `schedule`.

use super::aliases::ALWAYS_ACTIVE;
use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::table;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_fs::project::split_source;
use brickraft_management::snapshot_policy::{ConfigReport, PolicyRequest, Schedule, SnapshotConfig, SpaceLimit, VolumeLimits};
use clap::Subcommand;

pub(super) const CONFIG_USAGE: &str = "brickraft volume snapshot config [VOL] [snap-max-hard-limit COUNT] [snap-max-soft-limit PERCENT] [auto-delete enable|disable] \
     [snap-max-space SIZE|PERCENT|off]";
const OPTIONS: [&str; 5] = ["snap-max-hard-limit", "snap-max-soft-limit", "snap-max-space", "auto-delete", "activate-on-create"];

fn config_words(words: &[String]) -> Result<(Option<String>, SnapshotConfig)> {
    let volume = words.first().filter(|first| !OPTIONS.contains(&first.as_str()) && words.len() % 2 == 1);
    ensure!(words.last().is_none_or(|last| !OPTIONS.contains(&last.as_str())), "a value is missing; usage: {CONFIG_USAGE}");
    let mut set = SnapshotConfig::default();
    for pair in words[usize::from(volume.is_some())..].chunks(2) {
        let [option, value] = pair else { bail!("usage: {CONFIG_USAGE}") };
        let number = |text: &str| text.parse().ok().with_context(|| format!("{option} must be a positive number, not {value:?}"));
        let switch = || match value.as_str() {
            "enable" | "disable" => Ok(value == "enable"),
            _ => Err(anyhow!("{option} must be enable or disable, not {value:?}")),
        };
        match option.as_str() {
            "snap-max-hard-limit" => set.hard_limit = Some(number(value)?),
            "snap-max-soft-limit" => set.soft_percent = Some(number(value.trim_end_matches('%'))?),
            "snap-max-space" => set.space_limit = Some(space_limit(value)?),
            "auto-delete" => set.auto_delete = Some(switch()?),
            "activate-on-create" => ensure!(switch()?, "{option} {value}: {ALWAYS_ACTIVE}"),
            _ => bail!("{option}: unknown option{}; usage: {CONFIG_USAGE}", did_you_mean(option, OPTIONS)),
        }
    }
    Ok((volume.cloned(), set))
}

fn space_limit(value: &str) -> Result<SpaceLimit> {
    let limit = match value.strip_suffix('%') {
        Some(number) => number.trim().parse().ok().filter(|percent| *percent > 0).map(SpaceLimit::Percent),
        None if value.eq_ignore_ascii_case("off") => Some(SpaceLimit::Off),
        // A small number is more likely meant as a percentage.
        None => crate::size::parse(value).filter(|bytes| *bytes >= 1 << 20).map(SpaceLimit::Bytes),
    };
    limit.with_context(|| format!("snap-max-space must be a size of at least 1MB, a share of the quota such as 50%, or off, not {value:?}"))
}

pub(super) fn config(c: &Context_, words: &[String]) -> Result<()> {
    let (volume, set) = config_words(words)?;
    let done = format!("snapshot config: {}: successfully set", volume.as_deref().unwrap_or("System"));
    let report: ConfigReport = PolicyRequest::SnapshotConfig { volume, set }.send(&c.speaker, &c.server)?;
    c.print.show(&report, |report| if words.len() > 1 { done } else { config_text(report) });
    Ok(())
}

fn config_text(ConfigReport { cluster, volumes }: &ConfigReport) -> String {
    let switch = |is_on| if is_on { "enable" } else { "disable" };
    let space = |limit| match limit {
        SpaceLimit::Off => String::new(),
        SpaceLimit::Bytes(bytes) => format!("snap-max-space : {bytes}\n"),
        SpaceLimit::Percent(percent) => format!("snap-max-space : {percent}%\n"),
    };
    let volume = |VolumeLimits { volume, limits }: &VolumeLimits| {
        format!(
            "\nVolume : {volume}\nEffective snap-max-hard-limit : {}\nEffective snap-max-soft-limit : {} ({}%)\nauto-delete : {}\n{}",
            limits.hard_limit,
            limits.soft_limit(),
            limits.soft_percent,
            switch(limits.auto_delete),
            space(limits.space_limit)
        )
    };
    format!(
        "Snapshot System Configuration:\nsnap-max-hard-limit : {}\nsnap-max-soft-limit : {}%\nauto-delete : {}\n\
         activate-on-create : enable\n{}\nSnapshot Volume Configuration:\n{}",
        cluster.hard_limit,
        cluster.soft_percent,
        switch(cluster.auto_delete),
        space(cluster.space_limit),
        volumes.iter().map(volume).collect::<String>()
    )
}

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Take a snapshot now and at regular times, and keep the newest ones
    Add {
        /// The schedule's name; the names of its snapshots begin with it
        name: String,
        /// A volume or a directory in it
        #[arg(value_name = "VOL[/DIR]")]
        source: String,
        /// hourly, daily, weekly, monthly, yearly, or a quoted cron line such as "*/15 * * * *"; in UTC
        when: String,
        /// The number of its snapshots to keep
        #[arg(long, value_name = "COUNT")]
        keep: usize,
    },
    /// List schedules with their last and next runs, and their errors
    List { volume: Option<String> },
    /// Delete a schedule; its snapshots are kept
    #[command(override_usage = "brickraft volume snapshot schedule delete NAME [volume VOL]")]
    Delete {
        name: String,
        #[arg(hide = true, value_parser = ["volume"], requires = "volume")]
        keyword: Option<String>,
        /// Needed if several volumes have a schedule of this name
        volume: Option<String>,
    },
}

pub(super) fn schedule(c: &Context_, command: &ScheduleCommand) -> Result<()> {
    let (request, done) = match command {
        ScheduleCommand::Add { name, source, when, keep } => {
            let ((volume, path), when, keep) = (split_source(source), when.clone(), *keep);
            let schedule = Schedule { name: name.clone(), volume: volume.into(), path: path.into(), when, keep, ..Schedule::default() };
            (PolicyRequest::SnapshotScheduleAdd { schedule }, Some(format!("snapshot schedule add: {name}: success")))
        }
        ScheduleCommand::List { volume } => (PolicyRequest::SnapshotScheduleList { volume: volume.clone() }, None),
        ScheduleCommand::Delete { name, volume, .. } => (
            PolicyRequest::SnapshotScheduleDelete { volume: volume.clone(), name: name.clone() },
            Some(format!("snapshot schedule delete: {name}: success; its snapshots are kept")),
        ),
    };
    let schedules: Vec<Schedule> = request.send(&c.speaker, &c.server)?;
    c.print.show(&schedules, |all| done.unwrap_or_else(|| schedule_table(all)));
    Ok(())
}

fn schedule_table(all: &[Schedule]) -> String {
    let time = |at: u64| super::manage::utc(at.cast_signed());
    let row = |s: &Schedule| {
        let (source, last) = (format!("{}{}", s.volume, s.path.trim_end_matches('/')), s.last.map_or("never".into(), time));
        vec![s.name.clone(), source, s.when.clone(), s.keep.to_string(), last, time(s.next), s.error.clone().unwrap_or_default()]
    };
    let head = ["Schedule", "Of", "When", "Keep", "Last", "Next", "Error"];
    if all.is_empty() { "No schedules present".into() } else { table(&head, &all.iter().map(row).collect::<Vec<_>>()) }
}
