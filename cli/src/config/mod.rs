//! `brickraft config`: the configuration file of `brickraft server`.

mod file;
pub(super) mod layers;
pub(super) mod numbers;
mod sample;
pub(super) mod text;
pub(super) mod yaml;

use super::Context_;
use anyhow::{Result, bail};
use brickraft_management::node::join::is_member;
use clap::Subcommand;
use layers::{DEFAULT_FILE, Source, command_without_variables, settle};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Validate a configuration file: TOML for `brickraft server`, or etcd's YAML
    Check {
        #[arg(default_value = DEFAULT_FILE)]
        file: PathBuf,
    },
    /// Print a commented configuration file with all defaults
    Default,
}

/// Whether the file is etcd's YAML: by its extension, else by its content.
fn is_yaml(path: &Path) -> Result<bool> {
    Ok(match path.extension().and_then(|extension| extension.to_str()) {
        Some("yml" | "yaml") => true,
        Some("toml") => false,
        _ => yaml::is_mapping(&file::text_of(path)?),
    })
}

/// What is wrong with a file, a line each; else what it says that does nothing.
fn check(path: &Path) -> Result<(Vec<String>, Source)> {
    let etcd_flags = is_yaml(path)?.then(|| super::etcd::flags_from_file(path)).transpose()?;
    let contents = match &etcd_flags {
        Some(flags) => file::Contents { settings: flags.source.clone().unwrap_or_default().settings, problems: Vec::new() },
        None => file::read(&command_without_variables(), path)?,
    };
    let mut wrong: Vec<String> = contents.problems.iter().map(|p| format!("{}:{}: {}", path.display(), p.line, p.why)).collect();
    for setting in contents.settings.iter().filter(|s| s.flag.ends_with("-file")) {
        if let Err(e) = File::open(&setting.value) {
            wrong.push(format!("{}:{}: {}: open {}: {e}", path.display(), setting.line, setting.flag, setting.value));
        }
    }
    if !wrong.is_empty() {
        bail!("{}", wrong.join("\n"));
    }
    let source = Source { path: path.to_owned(), settings: contents.settings };
    let flags = etcd_flags.map_or_else(|| settle(command_without_variables(), &source.settings, None), Ok)?;
    let as_a_whole = || {
        let config = flags.config()?;
        config.check()?;
        if is_member(&config.data_dir) { Ok(()) } else { config.check_beginning() }
    };
    as_a_whole().map_err(|e| source.place(e))?;
    Ok(([flags.notes.clone(), flags.without_effect()].concat(), source))
}

pub(crate) fn run(context: &Context_, command: &Config) -> Result<()> {
    match command {
        Config::Default => {
            context.print.show(&serde_json::json!({ "file": sample::sample() }), |_| sample::sample());
            Ok(())
        }
        Config::Check { file } => {
            let (notes, source) = check(file)?;
            let options: BTreeMap<&str, &str> = source.settings.iter().map(|s| (s.flag.as_str(), s.value.as_str())).collect();
            let answer = serde_json::json!({ "file": file, "options": options, "notes": notes });
            context.print.show(&answer, |_| {
                let notes = notes.iter().map(|note| format!("\nnote: {note}")).collect::<String>();
                format!("{}: valid, sets {} options{notes}", file.display(), source.settings.len())
            });
            Ok(())
        }
    }
}
