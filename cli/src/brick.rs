//! `brick export`, and the dispatch of `brick held`.

mod held;

use super::Context_;
use super::progress::{Progress, Reading};
use anyhow::{Result, bail, ensure};
use brickraft_management::export::{Bricks, Exported, export, prepare};
use clap::Subcommand;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

#[derive(Debug, Subcommand)]
pub(crate) enum Brick {
    /// Write a volume's files as a plain tree, out of its bricks' directories; no server is needed
    #[command(
        after_help = "Give one in-sync brick of each replica group.\nOwners, modes, times, ACLs, extended attributes, hard links, holes and \
        reserved space are kept.\nIf a group is missing, the rest is exported, files without a name go to lost+found, and the exit \
        status is 1."
    )]
    Export {
        /// An empty directory, or one that is to be made
        #[arg(long, value_name = "DIRECTORY")]
        to: PathBuf,
        /// Directories of bricks on this machine
        #[arg(required = true, value_name = "BRICK_DIRECTORY")]
        bricks: Vec<PathBuf>,
    },
    /// List what repairs have put aside on a brick, or copy one object back; only a striped file needs a server
    Held(held::Held),
}

pub(crate) fn run(c: &Context_, command: &Brick) -> Result<()> {
    let (to, bricks) = match command {
        Brick::Export { to, bricks } => (to, bricks),
        Brick::Held(held) => return held.run(c).map_err(|e| e.context("brick held")),
    };
    ensure!(rustix::process::geteuid().is_root(), "brick export: must be run as root (sudo)");
    if let Some(named) = bricks.iter().find(|b| !b.exists() && b.to_string_lossy().contains(":/")) {
        bail!("brick export: {}: name a directory on this machine, without a host", named.display());
    }
    let found = Bricks::look(bricks).map_err(|e| e.context("brick export"))?;
    prepare(to).map_err(|e| e.context("brick export"))?;
    for group in &found.missing {
        eprintln!("warning: exporting without {group}");
    }
    let began = Instant::now();
    let done = watched(&found, to).map_err(|e| e.context("brick export"))?;
    c.print.show(&done, |done| {
        let mut text: String = done.failures.iter().map(|failure| format!("{failure}\n")).collect();
        if done.failed > done.failures.len() as u64 {
            text.push_str(&format!("and {} more\n", done.failed - done.failures.len() as u64));
        }
        if let Some(dir) = &done.lost_and_found {
            text.push_str(&format!("{dir}: {} files and directories without a name, and the list of missing paths\n", done.nameless));
        }
        text + &summary(done, began.elapsed())
    });
    ensure!(found.missing.is_empty(), "brick export: the export is incomplete without {}", found.missing.join("; "));
    ensure!(done.failed == 0, "brick export: {} names could not be copied", done.failed);
    Ok(())
}

/// Exports, and shows how far it is. How much there is in all is found out meanwhile.
fn watched(bricks: &Bricks, to: &Path) -> Result<Exported> {
    let (progress, total) = (Progress::new("export"), OnceLock::new());
    std::thread::scope(|scope| {
        scope.spawn(|| total.set(bricks.data_bytes(|| total.get().is_none())));
        let reading =
            |done: &Exported| Reading { note: format!("{} files", done.files), ..Reading::of_bytes(done.bytes, total.get().copied()) };
        let done = export(bricks, to, &mut |done| progress.tell(|| reading(done)));
        // That ends the counting.
        let _ = total.set(0);
        done
    })
}

fn summary(done: &Exported, took: Duration) -> String {
    let mb = done.bytes as f64 / 1e6;
    format!("{} files, {} directories, {mb:.1} MB, {:.1} MB a second", done.files, done.directories, mb / took.as_secs_f64().max(0.001))
}
