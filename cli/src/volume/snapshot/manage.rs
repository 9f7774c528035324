//! `volume snapshot create`, `list`, `info` and `delete`.

use super::status;
use crate::Context_;
use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use brickraft_fs::project::{normalize, split_source};
use brickraft_management::snapshot::{NewSnapshot, Origin, STILL_LABELLING, SnapshotRecord, SnapshotRequest};
use clap::Args;
use serde_json::{Value, json};
use time::OffsetDateTime;

const CREATE_USAGE: &str = "brickraft volume snapshot create NAME VOLUME[/DIR] [no-timestamp] [description TEXT]";
const INFO_USAGE: &str = "brickraft volume snapshot info [NAME] [volume VOLUME[/DIR]]";
const DELETE_USAGE: &str = "brickraft volume snapshot delete NAME [volume VOLUME] | volume VOLUME[/DIR] | all";

#[derive(Clone, Debug, Args)]
#[command(override_usage = CREATE_USAGE, after_help = "no-timestamp: do not append the time (_GMT-2027.01.31-23.59.59) to the name")]
pub(crate) struct Create {
    /// The snapshot's name, unique in its volume
    name: String,
    /// The volume, or a directory in it as VOLUME/DIR
    volume: String,
    #[arg(hide = true)]
    words: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct List {
    /// A volume with its directories, or one directory as VOLUME/DIR [default: all volumes]
    volume: Option<String>,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = INFO_USAGE)]
pub(crate) struct Info {
    #[arg(hide = true)]
    words: Vec<String>,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = DELETE_USAGE)]
pub(crate) struct Delete {
    #[arg(hide = true)]
    words: Vec<String>,
}

fn send(c: &Context_, request: &SnapshotRequest) -> Result<Vec<SnapshotRecord>> {
    request.send(&c.speaker, &c.server).map_err(|e| anyhow!("{e}"))
}

/// The snapshots of `VOLUME` or `VOLUME/DIR`. A name must exist.
fn select(c: &Context_, name: Option<&str>, scope: Option<&str>) -> Result<Vec<SnapshotRecord>> {
    let path = scope.filter(|scope| scope.contains('/')).map(|scope| normalize(split_source(scope).1)).transpose().map_err(Error::msg)?;
    let volume = scope.map(|scope| split_source(scope).0.to_owned());
    let mut found = send(c, &SnapshotRequest::SnapshotList { volume, name: name.map(str::to_owned) })?;
    found.retain(|record| path.as_ref().is_none_or(|path| record.path == *path));
    if let Some(name) = name.filter(|_| found.is_empty()) {
        bail!("Snapshot ({name}) does not exist (brickraft volume snapshot list)");
    }
    Ok(found)
}

/// The only snapshot with this name.
pub(crate) fn find(c: &Context_, name: &str, volume: Option<&str>) -> Result<SnapshotRecord> {
    let mut found = select(c, Some(name), volume)?;
    let volumes: Vec<&str> = found.iter().map(|record| record.volume.as_str()).collect();
    ensure!(volumes.len() == 1, "the volumes {} each have a snapshot {name}; add `volume VOLUME`", volumes.join(", "));
    Ok(found.remove(0))
}

/// Reads `[NAME] [volume VOLUME]`.
fn name_and_scope(words: &[String]) -> Option<(Option<&str>, Option<&str>)> {
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Some((None, None)),
        ["volume", scope] => Some((None, Some(scope))),
        [name] if name != "volume" => Some((Some(name), None)),
        [name, "volume", scope] => Some((Some(name), Some(scope))),
        _ => None,
    }
}

/// A record without its internal identifiers.
fn to_json(record: &SnapshotRecord) -> Value {
    let SnapshotRecord { name, volume, id, cut, path, created, description, origin, holds, .. } = record;
    json!({
        "name": name, "volume": volume, "id": id, "cut": cut, "path": path, "created": created, "description": description,
        "origin": origin, "holds": holds,
    })
}

fn show(c: &Context_, records: &[SnapshotRecord], text: impl Fn(&SnapshotRecord) -> String) {
    let text = if records.is_empty() { "No snapshots present".into() } else { records.iter().map(|one| text(one) + "\n").collect() };
    c.print.show(&records.iter().map(to_json).collect::<Value>(), |_| text);
}

/// A time with these separators within the date, after it, and within the time of day.
fn format_time(t: OffsetDateTime, [a, b, c]: [char; 3]) -> String {
    format!("{}{a}{:02}{a}{:02}{b}{:02}{c}{:02}{c}{:02}", t.year(), u8::from(t.month()), t.day(), t.hour(), t.minute(), t.second())
}

/// Prints seconds since 1970.
pub(crate) fn utc(seconds: i64) -> String {
    OffsetDateTime::from_unix_timestamp(seconds).map(|time| format_time(time, ['-', ' ', ':']) + " +0000").unwrap_or_default()
}

impl Create {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        ensure!(!self.name.is_empty(), "the snapshot's name is empty");
        let ((volume, path), mut words) = (split_source(&self.volume), self.words.iter());
        let name = format!("{}_GMT-{}", self.name, format_time(OffsetDateTime::now_utc(), ['.', '-', '.']));
        let mut snapshot = NewSnapshot::new(&name, path, Origin::User);
        snapshot.is_exclusive = true;
        while let Some(word) = words.next() {
            match word.as_str() {
                "no-timestamp" => snapshot.name.clone_from(&self.name),
                "description" => snapshot.description.clone_from(words.next().context("`description` needs a text")?),
                // GlusterFS needs it when a brick is down.
                "force" => {}
                _ => bail!("unexpected {word:?}; usage: {CREATE_USAGE}"),
            }
        }
        let request = SnapshotRequest::SnapshotCreate { volume: volume.into(), snapshot };
        let created = loop {
            match send(c, &request) {
                // The server has waited for as long as one request may.
                Err(e) if format!("{e:#}").contains(STILL_LABELLING) => {
                    eprintln!("waiting: the directory's files {STILL_LABELLING}");
                    std::thread::sleep(crate::volume::wait::PAUSE);
                }
                result => break result?,
            }
        };
        for record in created {
            c.print.show(&to_json(&record), |_| format!("snapshot create: success: Snap {} created successfully", record.name));
        }
        Ok(())
    }
}

impl List {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        select(c, None, self.volume.as_deref()).map(|records| show(c, &records, |record| record.name.clone()))
    }
}

impl Info {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let (name, scope) = name_and_scope(&self.words).with_context(|| format!("usage: {INFO_USAGE}"))?;
        show(c, &select(c, name.filter(|name| *name != "all"), scope)?, info_text);
        if let Some(scope) = scope.filter(|_| name.is_none() && !c.print.json) {
            status::sections(&status::ask_below(c, scope)?).iter().for_each(|section| println!("\n{}", section.trim_end()));
        }
        Ok(())
    }
}

fn info_text(record: &SnapshotRecord) -> String {
    let SnapshotRecord { name, volume, id, path, created, description, origin, holds, .. } = record.clone();
    let rows = [
        ("Snapshot", name),
        ("Snap UUID", id),
        ("Description", description),
        ("Created", utc(created)),
        ("Origin Volume name", volume),
        ("Directory", path),
        ("Taken by", json!(origin).as_str().unwrap_or_default().to_owned()),
        ("In use by", Vec::from_iter(holds).join(", ")),
    ];
    rows.iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| format!("{key:<26}: {value}\n")).collect()
}

impl Delete {
    pub(crate) fn run(&self, c: &Context_) -> Result<()> {
        let records = match name_and_scope(&self.words) {
            None | Some((None, None)) => bail!("usage: {DELETE_USAGE}"),
            Some((None | Some("all"), scope)) => select(c, None, scope)?,
            Some((Some(name), scope)) => vec![super::find(c, name, scope)?],
        };
        let what = if let [only] = &records[..] { format!("snapshot {}", only.name) } else { format!("{} snapshots", records.len()) };
        if !records.is_empty() && !c.confirm(&format!("Deleting {what} cannot be undone. Do you still want to continue?"))? {
            return Ok(());
        }
        // One that is in use does not keep the others.
        let (free, held): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.holds.is_empty());
        let mut deleted = Vec::new();
        for some in [&free, &held].into_iter().flat_map(|records| records.chunk_by(|a, b| a.volume == b.volume)) {
            let names = some.iter().map(|record| record.name.clone()).collect();
            match send(c, &SnapshotRequest::SnapshotDelete { volume: some[0].volume.clone(), names }) {
                Err(e) if !deleted.is_empty() => bail!("{e}; {} of the {what} were deleted", deleted.len()),
                answer => deleted.extend(answer?),
            }
        }
        show(c, &deleted, |record| format!("snapshot delete: {}: snap removed successfully", record.name));
        Ok(())
    }
}
