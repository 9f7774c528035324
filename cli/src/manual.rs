//! Man pages and completions, made from the command line's own definition.

use super::Cli;
use anyhow::{Context, Result};
use clap::{CommandFactory, Subcommand};
use clap_complete::{Shell, generate};
use std::fs;
use std::path::{Path, PathBuf};

/// Pages that are another name for one: where people look when they know the name of a helper or of the file.
const OTHER_NAMES: [(&str, &str); 8] = [
    ("man8/umount.fuse.brickraft.8", "man1/brickraft-mount.1"),
    ("man8/umount.fuse.aufs.8", "man1/brickraft-union.1"),
    ("man8/mount.brickraft.8", "man1/brickraft-mount.1"),
    ("man8/mount.fuse.brickraft.8", "man1/brickraft-mount.1"),
    ("man8/mount.brickraft.union.8", "man1/brickraft-union.1"),
    ("man8/mount.aufs.8", "man1/brickraft-union.1"),
    ("man8/mount.fuse.aufs.8", "man1/brickraft-union.1"),
    ("man5/brickraft.toml.5", "man1/brickraft-server.1"),
];

/// Where each shell looks, below /usr or /usr/local.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "share/bash-completion/completions/brickraft"),
    (Shell::Zsh, "share/zsh/vendor-completions/_brickraft"),
    (Shell::Fish, "share/fish/vendor_completions.d/brickraft.fish"),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Manual {
    /// Install man pages and shell completions under a prefix
    Write {
        /// The prefix, such as /usr/local
        dir: PathBuf,
    },
}

fn place(path: &Path) -> Result<&Path> {
    let parent = path.parent().context("a path below a directory")?;
    fs::create_dir_all(parent).with_context(|| format!("make {}", parent.display()))?;
    Ok(path)
}

fn write(dir: &Path) -> Result<()> {
    let pages = dir.join("share/man");
    let first = pages.join("man1");
    place(&first.join("brickraft.1"))?;
    clap_mangen::generate_to(Cli::command(), &first).with_context(|| format!("write man pages to {}", first.display()))?;
    for (name, page) in OTHER_NAMES {
        let path = pages.join(name);
        fs::write(place(&path)?, format!(".so {page}\n")).with_context(|| format!("write {}", path.display()))?;
    }
    for (shell, name) in COMPLETIONS {
        let mut text = Vec::new();
        generate(shell, &mut Cli::command(), "brickraft", &mut text);
        let path = dir.join(name);
        fs::write(place(&path)?, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

pub(crate) fn run(command: &Manual) -> Result<()> {
    let Manual::Write { dir } = command;
    write(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every command that is shown has a page, by the words that are typed.
    fn pages(command: &clap::Command, name: &str, dir: &Path) -> usize {
        let page = fs::read_to_string(dir.join(format!("{name}.1"))).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(page.contains(".SH NAME"), "{name}");
        let below = command.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help");
        1 + below.map(|c| pages(c, &format!("{name}-{}", c.get_name()), dir)).sum::<usize>()
    }

    #[test]
    fn every_command_has_a_page() {
        let dir = tempfile::tempdir().expect("temporary directory");
        write(dir.path()).expect("write");
        assert!(pages(&Cli::command(), "brickraft", &dir.path().join("share/man/man1")) > 40);
        for (name, page) in OTHER_NAMES {
            let text = fs::read_to_string(dir.path().join("share/man").join(name)).expect(name);
            assert!(text.contains(page) && dir.path().join("share/man").join(page).exists(), "{name}");
        }
        for (_, name) in COMPLETIONS {
            assert!(fs::read_to_string(dir.path().join(name)).expect(name).contains("scrub"), "{name}");
        }
    }
}
