//! Archives of real sources.

use crate::command::run;
use crate::kv::root;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Files of the tree that is unpacked.
pub(super) const FILES: usize = 8759;

/// Packs this repository's last commit.
pub(super) fn own(to: &Path) -> Result<()> {
    run(Command::new("git").args(["archive", "--output"]).arg(to).arg("HEAD").current_dir(root())).context("pack this repository's files")
}

/// Packs the first `count` files of the crates that Cargo.lock names: the same ones on every machine.
pub(crate) fn of_crates(to: &Path, count: usize) -> Result<()> {
    let words = ["metadata", "--locked", "--format-version", "1", "--filter-platform", "x86_64-unknown-linux-gnu"];
    let said = Command::new("cargo").args(words).current_dir(root()).output().context("run cargo")?;
    ensure!(said.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&said.stderr));
    let metadata: Value = serde_json::from_slice(&said.stdout)?;
    let foreign = metadata["packages"].as_array().into_iter().flatten().filter(|package| package["source"].is_string());
    let mut left: BTreeSet<PathBuf> = foreign.filter_map(|p| Some(Path::new(p["manifest_path"].as_str()?).parent()?.to_owned())).collect();
    let top = left.first().and_then(|dir| dir.parent()).context("cargo names no crates")?.to_owned();
    let (mut names, mut files) = (Vec::new(), 0);
    while files < count {
        let path = left.pop_first().with_context(|| format!("the crates have only {files} files"))?;
        names.extend(path.strip_prefix(&top)?.as_os_str().as_encoded_bytes().iter().chain(b"\0"));
        if !path.is_dir() {
            files += 1;
            continue;
        }
        for entry in path.read_dir()? {
            left.insert(entry?.path());
        }
    }
    let list = to.with_extension("names");
    std::fs::write(&list, names)?;
    run(Command::new("tar").arg("-cf").arg(to).arg("-C").arg(top).args(["--no-recursion", "--null", "-T"]).arg(list))
}
