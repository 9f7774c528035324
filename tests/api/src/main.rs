//! Lists the public Rust API of a workspace from its sources. The tests check this workspace against the list of each release.
//!
//! A list has one *fact* on each line: a public path, a tab, and something that a program can rely on. New facts are additions; a
//! missing fact is a break. Not covered: code that build scripts generate, lifetimes, auto traits, and the values of constants.
//!
//!     cargo run -p brickraft-api CHECKOUT | xz > tests/api/releases/COMMIT.xz

#[cfg(test)]
mod check;
mod facts;
mod macros;
mod names;
mod render;

use anyhow::{Context, Result};
use names::Workspace;
use std::collections::BTreeSet;
use std::io::Write;

fn main() -> Result<()> {
    let root = std::env::args_os().nth(1).context("usage: brickraft-api CHECKOUT")?;
    Ok(std::io::stdout().write_all(list(&Workspace::read(root.as_ref())?).as_bytes())?)
}

/// An item with several paths has its details under the first one.
fn list(workspace: &Workspace) -> String {
    let (mut list, mut described) = (String::new(), BTreeSet::new());
    for (path, target) in &workspace.public {
        let count = if described.insert(target) { usize::MAX } else { 1 };
        list.extend(facts::of(workspace, target).iter().take(count).map(|fact| format!("{path}\t{fact}\n")));
    }
    list
}
