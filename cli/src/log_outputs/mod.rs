//! etcd's `--log-outputs`: where a server's log goes.

mod rotation;

use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use rotation::{Rotating, Rotation};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The flags about it.
#[derive(Debug, Args)]
pub(super) struct LogOutputs {
    /// Comma-separated log destinations: stderr, stdout or file paths
    #[arg(long, env = "ETCD_LOG_OUTPUTS", default_value = "default")]
    log_outputs: String,
    /// Rotate the log file; --log-outputs must name exactly one file
    #[arg(
        long, env = "ETCD_ENABLE_LOG_ROTATION", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    enable_log_rotation: bool,
    /// Log rotation settings: maxsize (megabytes), maxage (days), maxbackups (files; 0 is unlimited), compress (gzip)
    #[arg(
        long,
        env = "ETCD_LOG_ROTATION_CONFIG_JSON",
        default_value = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#
    )]
    log_rotation_config_json: String,
}

impl LogOutputs {
    /// The files among the outputs.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        names(&self.log_outputs).filter_map(file).map(Path::to_owned).collect()
    }
}

/// Who says where a log goes.
pub(super) trait Wanted {
    /// The outputs' names, and how their file is rotated.
    fn wanted(&self) -> Result<(&str, Option<Rotation>)>;
}

impl Wanted for str {
    fn wanted(&self) -> Result<(&str, Option<Rotation>)> {
        Ok((self, None))
    }
}

impl Wanted for LogOutputs {
    fn wanted(&self) -> Result<(&str, Option<Rotation>)> {
        if !self.enable_log_rotation {
            return Ok((&self.log_outputs, None));
        }
        ensure!(self.files().len() == 1, "--enable-log-rotation needs a single file in --log-outputs, not {:?}", self.log_outputs);
        Ok((&self.log_outputs, Some(Rotation::parse(&self.log_rotation_config_json)?)))
    }
}

/// One of the places.
#[derive(Clone, Debug)]
enum Output {
    Stderr,
    Stdout,
    File(Arc<File>),
    Rotating(Arc<Mutex<Rotating>>),
}

/// All of them. Where nobody reads, or the disk is full, lines are lost, and the server goes on.
#[derive(Clone, Debug)]
struct Outputs(Arc<[Output]>);

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        for output in self.0.iter() {
            let _ = match output {
                Output::Stderr => std::io::stderr().write_all(line),
                Output::Stdout => std::io::stdout().write_all(line),
                Output::File(file) => (&**file).write_all(line),
                Output::Rotating(file) => file.lock().unwrap_or_else(PoisonError::into_inner).write(line),
            };
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The names, without those that are empty.
fn names(outputs: &str) -> impl Iterator<Item = &str> {
    outputs.split(',').map(str::trim).filter(|name| !name.is_empty())
}

/// A file's path; `None` for what is no file. The journal reads standard error.
fn file(name: &str) -> Option<&Path> {
    let path = name.strip_prefix("file://").unwrap_or(name);
    (!matches!(name, "default" | "stderr" | "stdout" | "systemd/journal")).then_some(Path::new(path))
}

/// Starts the log. `BRICKRAFT_LOG` overrides `level`.
pub(super) fn start(level: &str, outputs: &(impl Wanted + ?Sized)) -> Result<()> {
    let (wanted, rotation) = outputs.wanted()?;
    let open = |name: &str| match (name, file(name)) {
        ("stdout", _) => Ok(Output::Stdout),
        (_, None) => Ok(Output::Stderr),
        (_, Some(path)) => {
            let opened = match &rotation {
                None => rotation::open(path).map(|file| Output::File(Arc::new(file))),
                Some(rotation) => Rotating::new(path, rotation.clone()).map(|file| Output::Rotating(Arc::new(Mutex::new(file)))),
            };
            opened.with_context(|| format!("open {} (--log-outputs)", path.display()))
        }
    };
    let mut all = names(wanted).map(open).collect::<Result<Vec<_>>>()?;
    if all.is_empty() {
        all.push(Output::Stderr);
    }
    let outputs = Outputs(all.into());
    super::log::start(level, move || outputs.clone());
    Ok(())
}
