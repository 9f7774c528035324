//! `volume check`.

use super::wait::{StuckBricks, until_over};
use crate::Context_;
use crate::progress::Reading;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_fs::volume::check::Check;
use brickraft_fs::walk::Estimate;
use brickraft_management::protocol::Ask;
use brickraft_management::records::VolumeRecord;
use serde::Deserialize;

/// What this command reads of the answer to [`Ask::VolumeInfo`].
#[derive(Deserialize)]
struct VolumeInfo {
    volume: VolumeRecord,
    check_progress: Option<Estimate>,
}

/// Starts a check, waits for its findings and prints them.
pub(super) fn run(c: &Context_, name: &str, repair: bool) -> Result<()> {
    let failed = |e| anyhow!("volume check: {name}: failed: {e}");
    let started: Check = c.ask(&Ask::VolumeCheck { name: name.to_owned(), repair }).map_err(failed)?;
    let ask = Ask::VolumeInfo { name: Some(name.to_owned()) };
    let last = |volumes: &Vec<VolumeInfo>| volumes.first().and_then(|info| info.volume.check.clone());
    let stuck = StuckBricks::default();
    let unfinished = |volumes: &Vec<VolumeInfo>| {
        // A server may answer from a record that is older than this check.
        let check = last(volumes).filter(|check| check.number >= started.number).unwrap_or_default();
        if check.why.is_none() || check.findings.is_some() {
            stuck.reset();
        } else if let Some(why) = stuck.find(c, name) {
            bail!("volume check: {name}: blocked: {why}. It then continues by itself");
        }
        let note = check.why.map_or_else(String::new, |why| format!("trying again: {why}"));
        let Estimate { done, total, elapsed, .. } = volumes.first().and_then(|info| info.check_progress).unwrap_or_default();
        Ok(check.findings.is_none().then_some(Reading { done, total: Some(total), bytes: 0, elapsed: Some(elapsed), note }))
    };
    let volumes = until_over(c, "check", (&ask, c.ask(&ask).map_err(failed)?), unfinished)?;
    let findings = last(&volumes).and_then(|check| check.findings).context("volume check: the findings are missing")?;
    c.print.show(&findings, |findings| {
        let examples = findings.examples.iter().map(|example| format!("\n  {example}"));
        format!("volume check: {name}: {findings}{}", examples.collect::<String>())
    });
    ensure!(findings.missing_chunks == 0, "volume check: {name}: files that lack a chunk must be removed, or restored from a backup");
    ensure!(findings.unrepaired() == 0, "volume check: {name}: faults remain; to repair them: brickraft volume check {name} --repair");
    Ok(())
}
