//! `volume upgrade`.

use crate::Context_;
use crate::print::note;
use anyhow::{Result, anyhow};
use brickraft_fs::level::FormatLevel;
use brickraft_management::level::LevelRequest;

#[derive(Debug, clap::Args)]
pub(crate) struct Upgrade {
    /// The volume's name
    name: String,
    /// Go on although some servers do not answer
    #[arg(value_parser = ["force"])]
    force: Option<String>,
    /// The level to raise it to [default: the newest]
    #[arg(long, value_name = "N")]
    format_level: Option<FormatLevel>,
    /// Check the servers and mounts, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(c: &Context_, Upgrade { name, force, format_level, dry_run }: &Upgrade) -> Result<()> {
    let request = LevelRequest::VolumeUpgrade { name: name.clone(), level: *format_level, force: force.is_some(), dry_run: *dry_run };
    let answer = request.send(&c.speaker, &c.server).map_err(|e| anyhow!("volume upgrade: {name}: failed: {e}"))?;
    c.print.show(&answer, |answer| {
        let outcome = match (&answer["from"], &answer["to"]) {
            (from, to) if from == to => format!("it already has format level {to}"),
            (from, to) if *dry_run => format!("its format level can be raised from {from} to {to}; nothing was changed"),
            (from, to) => format!("format level raised from {from} to {to}"),
        };
        format!("volume upgrade: {name}: success: {outcome}{}", note(answer))
    });
    let has_seals = |level: &str| answer[level].as_u64() >= Some(FormatLevel::V5.number().into());
    if !dry_run && has_seals("to") && !has_seals("from") {
        eprintln!("Run `brickraft volume scrub {name}` now. It seals the existing files, which protects their names and attributes.");
    }
    Ok(())
}
