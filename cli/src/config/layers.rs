//! What a server is told: by flags, else by variables, else by the configuration file, else by what is built in.

use super::file::{self, Setting};
use crate::etcd::clap_words;
use crate::server::ServerFlags;
use anyhow::{Result, anyhow, ensure};
use clap::builder::{Resettable, ValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use std::ffi::OsString;
use std::ops::Deref;
use std::path::{Path, PathBuf};

/// The file that is read where none is named.
pub(super) const DEFAULT_FILE: &str = "/etc/brickraft/brickraft.toml";
const FILE_FLAG: &str = "config-file";

/// The flags of `brickraft server`, after its configuration file was read.
#[derive(Debug)]
pub(crate) struct ServerArgs(ServerFlags);

impl Deref for ServerArgs {
    type Target = ServerFlags;

    fn deref(&self) -> &ServerFlags {
        &self.0
    }
}

impl Args for ServerArgs {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new(FILE_FLAG).long(FILE_FLAG).value_name("FILE").env("BRICKRAFT_CONFIG_FILE");
        let help = "Configuration file (TOML); flags and environment variables override it [default: /etc/brickraft/brickraft.toml, if it \
             exists]";
        ServerFlags::augment_args(command.arg(file.value_parser(ValueParser::path_buf()).help(help)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let default = || Some(PathBuf::from(DEFAULT_FILE)).filter(|path| path.exists());
        let Some(path) = matches.get_one::<PathBuf>(FILE_FLAG).cloned().or_else(default) else {
            return ServerFlags::from_arg_matches(matches).map(Self);
        };
        // An error of the parser would be told with the usage of the command line, which is not what is wrong.
        read(&path, matches).map(Self).or_else(|why| {
            let mut flags = ServerFlags::from_arg_matches(matches)?;
            flags.refused = Some(format!("{why:#}"));
            Ok(Self(flags))
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The flags alone.
pub(super) fn command() -> Command {
    ServerFlags::augment_args(Command::new("server"))
}

/// What a file says, and where: errors that name a flag are shown where it stands.
#[derive(Clone, Debug, Default)]
pub(crate) struct Source {
    pub(crate) path: PathBuf,
    pub(crate) settings: Vec<Setting>,
}

impl Source {
    /// `e` with the file and the line that it is about, if it names a flag of the file.
    pub(crate) fn place(&self, e: anyhow::Error) -> anyhow::Error {
        let told = format!("{e:#}");
        let names = |s: &&Setting| {
            let flag = format!("--{}", s.flag);
            told.match_indices(&flag).any(|(at, _)| !told[at + flag.len()..].starts_with(|c: char| c == '-' || c.is_ascii_alphanumeric()))
        };
        match self.settings.iter().find(names) {
            Some(setting) => e.context(format!("{}:{}", self.path.display(), setting.line)),
            None => e,
        }
    }
}

/// The words of the command line again, as far as they are the server's.
fn typed(command: &Command, matches: &ArgMatches) -> Vec<OsString> {
    let is_typed = |arg: &&Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let word = |arg: &Arg| {
        let mut word = OsString::from(format!("--{}", arg.get_long().unwrap_or_default()));
        if !matches!(arg.get_action(), ArgAction::SetTrue) {
            word.push("=");
            word.extend(matches.get_raw(arg.get_id().as_str()).into_iter().flatten().last());
        }
        word
    };
    command.get_arguments().filter(is_typed).map(word).collect()
}

/// What `settings` say where `matches` say nothing.
pub(super) fn settle(command: Command, settings: &[Setting], matches: Option<&ArgMatches>) -> Result<ServerFlags> {
    let is_open = |flag: &str| {
        let arg = command.get_arguments().find(|a| a.get_long() == Some(flag));
        let source = arg.zip(matches).and_then(|(arg, matches)| matches.value_source(arg.get_id().as_str()));
        source.is_none_or(|source| source == ValueSource::DefaultValue)
    };
    let given = settings.iter().filter(|s| is_open(&s.flag)).map(|s| (s.flag.clone(), s.value.clone())).collect();
    let mut words: Vec<OsString> = clap_words(&command, &given).into_iter().map(OsString::from).collect();
    words.extend(matches.map(|matches| typed(&command, matches)).unwrap_or_default());
    let matches = command
        .try_get_matches_from(words)
        .map_err(|e| anyhow!("{}", e.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ")))?;
    Ok(ServerFlags::from_arg_matches(&matches)?)
}

/// The flags alone, for which no variable counts.
pub(super) fn command_without_variables() -> Command {
    command().mut_args(|arg| arg.env(Resettable::Reset))
}

fn read(path: &Path, matches: &ArgMatches) -> Result<ServerFlags> {
    let contents = file::read(&command_without_variables(), path)?;
    ensure!(
        contents.problems.is_empty() || !super::is_yaml(path)?,
        "{}: `brickraft server` reads TOML (see `brickraft config default`); YAML is read when this program runs as `etcd`",
        path.display()
    );
    let told = contents.problems.iter().map(|p| format!("{}:{}: {}", path.display(), p.line, p.why));
    ensure!(contents.problems.is_empty(), "{}", told.collect::<Vec<_>>().join("\n"));
    let mut flags = settle(command(), &contents.settings, Some(matches))?;
    flags.source = Some(Source { path: path.to_owned(), settings: contents.settings });
    Ok(flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `config()` of a server that is started with `words` and this file.
    fn started(text: &str, words: &[&str]) -> Result<brickraft_management::node::ServerConfig> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("brickraft.toml");
        std::fs::write(&path, text)?;
        let command = ServerArgs::augment_args(Command::new("server")).mut_args(|arg| arg.env(Resettable::Reset));
        let file = format!("--config-file={}", path.display());
        let args = ServerArgs::from_arg_matches(&command.try_get_matches_from([&["server", &file], words].concat())?)?;
        ensure!(args.refused.is_none(), "{}", args.refused.clone().unwrap_or_default());
        args.config().map_err(|e| args.source.clone().unwrap_or_default().place(e))
    }

    #[test]
    fn flags_count_more_than_the_file() {
        let text = "name = \"f\"\ndata-dir = '/f'\nlease-reads = true\nstrict-reconfig-check = false\nmax-learners = 3\n\
                    initial-cluster = [\"f=http://a:1\", \"g=http://b:1\"]\n";
        let config = started(text, &["--data-dir", "/typed", "--max-learners=4"]).expect("good");
        assert_eq!((config.name.as_str(), config.data_dir.as_path()), ("f", Path::new("/typed")));
        assert!(config.lease_reads && !config.strict_changes);
        assert_eq!((config.learners_max, config.initial_cluster.len()), (4, 2));
        let config = started("strict-reconfig-check = false\nlease-reads = false", &["--strict-reconfig-check", "--lease-reads"]);
        assert!(config.is_ok_and(|c| c.lease_reads && c.strict_changes));
    }

    #[test]
    fn a_server_is_named_after_its_host_unless_told_otherwise() {
        let name = |text, words: &[&str]| started(text, words).expect("good").name;
        assert_eq!(name("", &[]), brickraft_management::address::hostname().unwrap_or_else(|| "default".into()));
        assert_eq!(name("", &["--initial-cluster=b=http://b:1,default=http://a:1"]), "default");
        assert_eq!([name("name = 1.10", &[]), name("name = 0x1f", &[])], ["1.10", "0x1f"]);
    }

    #[test]
    fn what_is_refused_later_is_named_by_its_line_too() {
        let said = started("name = \"f\"\n\nlisten-client-urls = \"0.0.0.0:2379\"\n", &[]).expect_err("no URL");
        assert!(format!("{said:#}").contains("brickraft.toml:3: --listen-client-urls: "), "{said:#}");
        let said = started("name = \"f\"\n", &["--listen-client-urls=x"]).expect_err("no URL");
        assert!(!format!("{said:#}").contains("brickraft.toml"), "{said:#}");
    }
}
