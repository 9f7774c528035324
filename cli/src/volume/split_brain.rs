//! `volume heal NAME info split-brain` and `volume heal NAME split-brain source-brick`.
//!
//! A group has one primary at a time. So only a restore makes bricks diverge, and only damage leaves a file's attributes in doubt.

use super::wait::PAUSE;
use crate::Context_;
use anyhow::{Result, anyhow, bail, ensure};
use brickraft_fs::replica::Conflict;
use brickraft_fs::store::{NO_GOOD_COPY, no_good_copy::OF_METADATA};
use brickraft_management::protocol::{Ask, HealReport, VolumeStatusReport};
use brickraft_management::split_brain::SourceRequest;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The command fails if no object is settled for so long.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Lists the bricks that have diverged. The text also has the files whose attributes or names are in doubt.
pub(super) fn list(c: &Context_, name: &str) -> Result<()> {
    let failed = |e| anyhow!("volume heal: {name}: failed: {e}");
    // `volume status` refuses a volume that is not started; it has nothing to list.
    c.ask::<Value>(&Ask::VolumeInfo { name: Some(name.to_owned()) }).map_err(failed)?;
    let volumes: Vec<VolumeStatusReport> = c.ask(&Ask::VolumeStatus { name: None }).map_err(failed)?;
    let bricks = volumes.into_iter().filter(|volume| volume.name == name).flat_map(|volume| volume.bricks);
    let names: Vec<String> = bricks.filter(|brick| brick.conflict == Some(Conflict::Diverged)).map(|brick| brick.name).collect();
    c.print.show(&names, |names| {
        // A group whose bricks have diverged has no primary to ask.
        let groups = c.ask::<HealReport>(&Ask::VolumeHealInfo { name: name.to_owned() }).into_iter().flat_map(|report| report.groups);
        let prefix = format!("{NO_GOOD_COPY}{OF_METADATA}: ");
        let files = groups.flat_map(|group| group.damage).filter_map(|line| line.strip_prefix(&prefix).map(|path| format!("{path}\n")));
        let bricks = names.iter().map(|brick| format!("Brick {brick} has diverged (brickraft volume recover {name})\n"));
        let entries: Vec<_> = bricks.chain(files).collect();
        format!("{}Number of entries in split-brain: {}", entries.concat(), entries.len())
    });
    Ok(())
}

/// `words` follow `split-brain`.
pub(super) fn resolve(c: &Context_, name: &str, words: &[&str]) -> Result<()> {
    let (["source-brick", source] | ["source-brick", source, _]) = words else {
        bail!(
            "volume heal: times and sizes do not decide. Choose a copy: brickraft volume heal {name} split-brain source-brick HOST:/DIR \
             [PATH]. If whole bricks have diverged after a restore: brickraft volume recover {name}"
        )
    };
    let path = words.get(2).map(|file| if file.starts_with("gfid:") { format!("<{file}>") } else { (*file).to_owned() });
    let settled = settle(c, name, source, path).map_err(|e| anyhow!("volume heal: {name}: failed: {e}"))?;
    c.print.show(&json!({ "settled": settled }), |_| format!("volume heal: {name}: success: entries taken from {source}: {settled}"));
    Ok(())
}

/// Returns how many objects were in doubt.
fn settle(c: &Context_, name: &str, source: &str, path: Option<String>) -> Result<usize> {
    let subject = path.as_ref().map_or_else(|| "nothing is".to_owned(), |path| format!("{path} is not"));
    let request = SourceRequest::VolumeChooseSource { name: name.to_owned(), source: source.to_owned(), path };
    let first = request.send(&c.speaker, &c.server)?;
    ensure!(first.objects > 0, "{subject} known to be in doubt on {source}; see `brickraft volume heal {name} info split-brain`");
    let (mut left, mut progressed) = (first.objects, Instant::now());
    while left > 0 {
        ensure!(progressed.elapsed() < STALL_MAX, "entries that could not be settled: {left}; `brickraft status` names them");
        std::thread::sleep(PAUSE);
        let now = request.send(&c.speaker, &c.server)?;
        ensure!(now.epoch == first.epoch, "the replica group has changed meanwhile; scrub the volume, and try again");
        if now.objects < left {
            progressed = Instant::now();
        }
        left = now.objects;
    }
    Ok(first.objects)
}
