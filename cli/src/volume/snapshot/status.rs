//! `volume snapshot status`, and the snapshots' part of `status` and `volume status`.

use crate::Context_;
use crate::print::table;
use crate::status::size;
use anyhow::{Error, Result, bail};
use brickraft_fs::project::{below, normalize, split_source};
use brickraft_management::snapshot_policy::PolicyRequest;
use brickraft_management::snapshot_report::{SnapshotReport, Summary};

pub(super) const USAGE: &str = "brickraft volume snapshot status [NAME | [volume] VOL[/DIR]]";

pub(crate) fn ask(c: &Context_, volume: Option<&str>, with_scopes: bool) -> Result<SnapshotReport> {
    Ok(PolicyRequest::SnapshotStatus { volume: volume.map(str::to_owned), with_scopes }.send(&c.speaker, &c.server)?)
}

/// The report on the scopes at and below `VOL[/DIR]`.
pub(super) fn ask_below(c: &Context_, source: &str) -> Result<SnapshotReport> {
    let (volume, dir) = split_source(source);
    let (dir, mut report) = (normalize(dir).map_err(Error::msg)?, ask(c, Some(volume), true)?);
    report.volumes.iter_mut().for_each(|volume| volume.scopes.retain(|path, _| below(path, &dir).is_some()));
    Ok(report)
}

pub(super) fn run(c: &Context_, words: &[String]) -> Result<()> {
    let report = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => ask(c, None, true)?,
        ["volume", source] => ask_below(c, source)?,
        [word] => ask_below(c, word).or_else(|no_volume| match super::find(c, word, None) {
            Ok(snapshot) => ask_below(c, &(snapshot.volume + &snapshot.path)),
            Err(_) => Err(no_volume),
        })?,
        _ => bail!("usage: {USAGE}"),
    };
    c.print.show(&report, |report| if report.is_empty() { "No snapshots present".into() } else { with_findings(report) });
    Ok(())
}

pub(crate) fn with_findings(report: &SnapshotReport) -> String {
    sections(report).into_iter().chain(report.findings().into_iter().map(|finding| finding.what)).collect::<Vec<_>>().join("\n")
}

fn age(seconds: Option<u64>) -> String {
    let Some(seconds) = seconds else { return "none".into() };
    let (unit, name) = [(86_400, "days"), (3600, "h"), (60, "min")].into_iter().find(|(unit, _)| seconds >= 2 * unit).unwrap_or((1, "s"));
    format!("{} {name} old", seconds / unit)
}

/// The tables that are not empty.
pub(crate) fn sections(report: &SnapshotReport) -> Vec<String> {
    let row = |name: String, Summary { count, deleting, newest_age_s, space }: &Summary, is_counted: bool| {
        let used = size(space.used_bytes) + if is_counted { "" } else { " or more" };
        vec![name, count.to_string(), age(*newest_age_s), used, space.used_inodes.to_string(), deleting.to_string()]
    };
    let volumes = report.volumes.iter().flat_map(|v| {
        let scopes = v.scopes.iter().map(|(path, scope)| row(format!("  {path}"), scope, v.is_counted));
        [row(v.volume.clone(), &v.total, v.is_counted)].into_iter().chain(scopes)
    });
    let jobs = report.jobs.iter().cloned().map(|j| vec![j.kind, j.snapshot, j.target, j.state, j.objects.to_string(), size(j.bytes)]);
    let sessions = report.geo_replication.iter().cloned().map(|s| vec![s.volume, s.role, s.peer, s.state, age(s.age_s)]);
    let tables: [(&[&str], Vec<_>); 3] = [
        (&["Snapshots of", "Count", "Newest", "Space", "Inodes", "Being deleted"], volumes.collect()),
        (&["Job", "Snapshot", "Target", "State", "Objects", "Size"], jobs.collect()),
        (&["Geo-replication of", "Role", "Peer", "State", "Target's data"], sessions.collect()),
    ];
    tables.iter().filter(|(_, rows)| !rows.is_empty()).map(|(head, rows)| table(head, rows)).collect()
}
