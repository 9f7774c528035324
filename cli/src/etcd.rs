//! The binary called as `etcd`: etcd's command line, on the flags of `brickraft server`.
//!
//! Go's flag package is what scripts count on: one dash or two, `-flag=value` or `-flag value`, booleans that take a
//! value only behind `=`, the last of several wins, and status 2 for what cannot be read. So the words are brought into
//! the one form `--flag=value` here, and clap does the rest.

use super::config::layers::Source;
pub(super) use super::config::text::truth;
use super::config::yaml;
use super::server::{self, ServerFlags};
use crate::Launcher;
use anyhow::{Result, anyhow};
use brickraft_management::node::url::Url;
use brickraft_net::etcd::ETCD_VERSION;
use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const USAGE: &str = "Usage:

  etcd [flags]
    Start a member of the coordination store (brickraft, serving etcd's API).

  etcd --version
    Show the etcd version whose API is implemented.

  etcd -h | --help
    Show this help.

  etcd --config-file FILE
    Read the flags from a YAML file; other flags and environment variables are then ignored.
";

/// The flags that take URLs.
const URL_FLAGS: [&str; 6] = [
    "listen_client_urls",
    "listen_client_http_urls",
    "advertise_client_urls",
    "listen_peer_urls",
    "listen_metrics_urls",
    "initial_advertise_peer_urls",
];

/// A flag and its value, in the order in which they were given.
pub(super) type Given = Vec<(String, String)>;

/// Why there is nothing to run.
enum Refusal {
    /// `-h`.
    Help,
    /// What Go's flag package would say, with status 2.
    Flags(String),
    /// What etcd would say, with status 1.
    Config(anyhow::Error),
}

impl From<anyhow::Error> for Refusal {
    fn from(e: anyhow::Error) -> Self {
        Self::Config(e)
    }
}

/// etcd's flags, with etcd's defaults.
fn command() -> Command {
    let mut command = ServerFlags::augment_args(Command::new("etcd")).args_override_self(true);
    command = command.mut_arg("name", |a| a.help("Human-readable name for this member"));
    for (id, default) in [
        ("name", "default"),
        ("listen_client_urls", "http://localhost:2379"),
        ("listen_peer_urls", "http://localhost:2380"),
        ("initial_advertise_peer_urls", "http://localhost:2380"),
    ] {
        command = command.mut_arg(id, |a| a.default_value(default));
    }
    command
        .arg(Arg::new("version").long("version").action(ArgAction::SetTrue))
        .arg(Arg::new("config-file").long("config-file").env("ETCD_CONFIG_FILE"))
}

/// True when the flag takes a value only behind `=`.
pub(super) fn is_bool(arg: &Arg) -> bool {
    match arg.get_action() {
        ArgAction::SetTrue | ArgAction::SetFalse => true,
        _ => arg.get_num_args().is_some_and(|n| n.min_values() == 0),
    }
}

pub(super) fn find<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|a| a.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name)))
}

/// Reads words as Go's flag package does.
fn read_words(command: &Command, words: &[String]) -> Result<Given, Refusal> {
    let mut given = Given::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')).filter(|f| !f.is_empty()) else {
            let first = if word == "--" { words.next() } else { Some(word) };
            let Some(first) = first else { break };
            if given.is_empty() && matches!(first.as_str(), "gateway" | "grpc-proxy") {
                return Err(anyhow!("`etcd {first}` is not supported yet: connect clients directly to the members").into());
            }
            return Err(anyhow!("'{first}' is not a valid flag").into());
        };
        if flag.starts_with(['-', '=']) {
            return Err(Refusal::Flags(format!("bad flag syntax: {word}")));
        }
        let (name, value) = flag.split_once('=').map_or((flag, None), |(n, v)| (n, Some(v.to_owned())));
        let Some(arg) = find(command, name) else {
            return Err(if matches!(name, "h" | "help") {
                Refusal::Help
            } else {
                Refusal::Flags(format!("flag provided but not defined: -{name}"))
            });
        };
        let value = match value {
            Some(value) => value,
            None if is_bool(arg) => "true".into(),
            None => words.next().cloned().ok_or_else(|| Refusal::Flags(format!("flag needs an argument: -{name}")))?,
        };
        if is_bool(arg) && truth(&value).is_none() {
            return Err(Refusal::Flags(format!("invalid boolean value \"{value}\" for -{name}: parse error")));
        }
        given.push((name.to_owned(), value));
    }
    Ok(given)
}

/// The flags in clap's form; a boolean that clap knows without a value is there or not.
pub(super) fn clap_words(command: &Command, given: &Given) -> Vec<String> {
    let mut words = vec!["etcd".to_owned()];
    for (i, (name, value)) in given.iter().enumerate() {
        if given[i + 1..].iter().any(|(later, _)| later == name) {
            continue;
        }
        match find(command, name).map(Arg::get_action) {
            Some(ArgAction::SetTrue) if truth(value) == Some(true) => words.push(format!("--{name}")),
            Some(ArgAction::SetTrue) => {}
            _ if find(command, name).is_some_and(is_bool) => words.push(format!("--{name}={}", truth(value).unwrap_or(false))),
            _ => words.push(format!("--{name}={value}")),
        }
    }
    words
}

/// Refuses what is no URL where etcd does: with the flags, if it was one of them.
fn check_urls(matches: &ArgMatches, flags_count: bool) -> Result<(), Refusal> {
    for id in URL_FLAGS {
        let text = matches.get_one::<String>(id).map_or("", String::as_str);
        let bad = text.split(',').map(str::trim).filter(|url| !url.is_empty()).find_map(|url| url.parse::<Url>().err());
        let Some(why) = bad else { continue };
        if matches.value_source(id) == Some(ValueSource::EnvVariable) {
            return Err(anyhow!("invalid value {text:?} for ETCD_{}: {why}", id.to_uppercase()).into());
        }
        let flag = id.replace('_', "-");
        let told = format!("invalid value {text:?} for flag -{flag}: {why}");
        return Err(if flags_count { Refusal::Flags(told) } else { anyhow!(told).into() });
    }
    Ok(())
}

fn parse(words: &[String], environment: bool) -> Result<(ServerFlags, bool), Refusal> {
    let mut command = command();
    let mut given = read_words(&command, words)?;
    let shown = given.iter().any(|(name, value)| name == "version" && truth(value) == Some(true));
    let from_environment = || environment.then(|| std::env::var("ETCD_CONFIG_FILE").ok()).flatten();
    let file = given.iter().rfind(|(name, _)| name == "config-file").map(|(_, file)| file.clone()).or_else(from_environment);
    let file = file.filter(|f| !f.is_empty());
    let mut notes = Vec::new();
    let mut source = None;
    if let Some(file) = file.as_ref().filter(|_| !shown) {
        let settings = yaml::read(&command, Path::new(file), &mut notes)?;
        given = settings.iter().map(|setting| (setting.flag.clone(), setting.value.clone())).collect();
        source = Some(Source { path: file.into(), settings });
    }
    if file.is_some() || !environment {
        command = command.mut_args(|a| a.env(Resettable::Reset));
    }
    let words = clap_words(&command, &given);
    let matches = command.try_get_matches_from(words).map_err(|e| {
        let told = |kind| match e.get(kind) {
            Some(ContextValue::String(s)) => s.clone(),
            _ => String::new(),
        };
        let flag = told(ContextKind::InvalidArg);
        let flag = flag.split([' ', '=']).next().unwrap_or_default().trim_start_matches('-').to_owned();
        let value = told(ContextKind::InvalidValue);
        match &file {
            None => Refusal::Flags(format!("invalid value \"{value}\" for flag -{flag}: parse error")),
            Some(file) => anyhow!("{file}: invalid value {value:?} for {flag}").into(),
        }
    })?;
    check_urls(&matches, file.is_none())?;
    let mut args = ServerFlags::from_arg_matches(&matches).map_err(|e| Refusal::Flags(e.to_string()))?;
    args.store_only = true;
    args.notes = notes;
    args.source = source;
    let by_default = |id| matches.value_source(id) == Some(ValueSource::DefaultValue);
    if by_default("data_dir") {
        args.data_dir = PathBuf::from(format!("{}.etcd", args.name()));
    }
    if by_default("initial_cluster") && !args.discovery.is_given() {
        let urls = args.initial_advertise_peer_urls.split(',').filter(|u| !u.is_empty());
        args.initial_cluster = urls.map(|url| format!("{}={}", args.name(), url.trim())).collect::<Vec<_>>().join(",");
    }
    Ok((args, shown))
}

/// The flags that `etcd --config-file PATH` would run with.
pub(super) fn flags_from_file(path: &Path) -> Result<ServerFlags> {
    match parse(&[format!("--config-file={}", path.display())], false) {
        Ok((flags, _)) => Ok(flags),
        Err(Refusal::Config(e)) => Err(e),
        Err(Refusal::Flags(why)) => Err(anyhow!(why)),
        Err(Refusal::Help) => unreachable!("--help was not given"),
    }
}

fn help() {
    println!("{USAGE}");
    for arg in command().get_arguments().filter(|a| !a.is_hide_set()) {
        let Some(name) = arg.get_long().filter(|n| !matches!(*n, "listen-brick-addr" | "tcp-congestion" | "version" | "config-file"))
        else {
            continue;
        };
        let default = arg.get_default_values().first().map(|d| format!(" '{}'", d.to_string_lossy())).unwrap_or_default();
        println!("  --{name}{default}\n    {}", arg.get_help().map(ToString::to_string).unwrap_or_default());
    }
}

/// Runs as `etcd` with these arguments, the program's name first; the process's exit code.
pub fn run(args: impl IntoIterator<Item = OsString>, launcher: &dyn Launcher) -> ExitCode {
    let words: Vec<String> = args.into_iter().skip(1).map(|w| w.to_string_lossy().into_owned()).collect();
    let result = match parse(&words, true) {
        Ok((_, true)) => {
            println!("etcd Version: {ETCD_VERSION}");
            println!("Git SHA: brickraft {}", env!("CARGO_PKG_VERSION"));
            println!("Go Version: none (Rust)");
            println!(
                "Go OS/Arch: {}/{}",
                std::env::consts::OS,
                if cfg!(target_arch = "x86_64") { "amd64" } else { std::env::consts::ARCH }
            );
            return ExitCode::SUCCESS;
        }
        Ok((args, false)) => super::log_outputs::start(args.log_filter(), &args.log_outputs).and_then(|()| server::run(&args, launcher)),
        Err(Refusal::Help) => {
            help();
            return ExitCode::SUCCESS;
        }
        Err(Refusal::Flags(why)) => {
            eprintln!("{why}\n{USAGE}");
            return ExitCode::from(2);
        }
        Err(Refusal::Config(e)) => Err(e.context("error verifying flags, see 'etcd --help'")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("{e:#}");
            ExitCode::from(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &str) -> ServerFlags {
        let words: Vec<String> = words.split(' ').filter(|w| !w.is_empty()).map(str::to_owned).collect();
        match parse(&words, false) {
            Ok((args, _)) => args,
            Err(Refusal::Help) => panic!("{words:?}: help"),
            Err(Refusal::Flags(why)) => panic!("{words:?}: {why}"),
            Err(Refusal::Config(e)) => panic!("{words:?}: {e:#}"),
        }
    }

    fn refused(words: &str) -> String {
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        match parse(&words, false) {
            Err(Refusal::Flags(why)) => why,
            Err(Refusal::Config(e)) => e.to_string(),
            _ => panic!("{words:?} should be refused"),
        }
    }

    #[test]
    fn defaults_are_etcds() {
        let args = parsed("");
        assert_eq!((args.name().as_str(), args.data_dir.as_path()), ("default", Path::new("default.etcd")));
        assert_eq!(args.initial_cluster, "default=http://localhost:2380");
        let args = parsed("--name x --initial-advertise-peer-urls=http://a:1,http://b:1");
        assert_eq!(args.data_dir, Path::new("x.etcd"));
        assert_eq!(args.initial_cluster, "x=http://a:1,x=http://b:1");
    }

    #[test]
    fn flags_are_read_as_go_reads_them() {
        let args = parsed(
            "-name a --name=b -data-dir /d --pre-vote -strict-reconfig-check=false --snapshot-count 10000 -initial-cluster-state new",
        );
        assert_eq!((args.name().as_str(), args.data_dir.as_path()), ("b", Path::new("/d")));
        assert_eq!(parsed("--data-dir=--odd").data_dir, Path::new("--odd"));
        assert_eq!(refused("--nonsense"), "flag provided but not defined: -nonsense");
        assert_eq!(refused("-name"), "flag needs an argument: -name");
        assert_eq!(refused("--pre-vote=maybe"), "invalid boolean value \"maybe\" for -pre-vote: parse error");
        assert_eq!(refused("stray"), "'stray' is not a valid flag");
        assert!(refused("grpc-proxy start --endpoints=a:1").contains("`etcd grpc-proxy` is not supported yet"));
        assert_eq!(refused("--pre-vote true"), "'true' is not a valid flag");
        assert_eq!(refused("---x"), "bad flag syntax: ---x");
        assert_eq!(refused("--heartbeat-interval=x"), "invalid value \"x\" for flag -heartbeat-interval: parse error");
        let url = "invalid value \"127.0.0.1:1\" for flag -listen-peer-urls: URL scheme must be http, https, unix, or unixs: 127.0.0.1:1";
        assert_eq!(refused("--listen-peer-urls 127.0.0.1:1"), url);
        assert!(refused("--advertise-client-urls http://a:1,http://a").ends_with("does not have the form \"host:port\": http://a"));
        assert!(refused("--initial-advertise-peer-urls http://a:1/x").ends_with("URL must not contain a path: http://a:1/x"));
        assert_eq!(refused("--initial-cluster-state=odd"), "invalid value \"odd\" for flag -initial-cluster-state: parse error");
    }

    #[test]
    fn yaml_values_are_read_as_they_were_meant() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("etcd.yml");
        let config = |text: &str| {
            std::fs::write(&path, text).expect("write");
            flags_from_file(&path).and_then(|flags| flags.config()).unwrap_or_else(|e| panic!("{text}: {e:#}"))
        };
        for name in ["01", "1.10", "0x1f", "1e3", "no", "True", "1_000", ".inf", "123456789012345678901234567890"] {
            assert_eq!(config(&format!("# größe\nname: {name} # comment\n")).name, name);
        }
        assert_eq!(config("name: a\nname: b\n").name, "b");
        assert_eq!(config("name: a\nname:\n").name, "default");
        assert_eq!(config("initial-cluster-token: &x 007\nname: *x\n").name, "007");
        assert_eq!(config("base: &base {name: 02}\n<<: *base\n").name, "02");
        let numbers = config("quota-backend-bytes: 8.589934592e+09\nmax-txn-ops: 1e+03\nheartbeat-interval: 50.0\n");
        assert_eq!((numbers.quota_bytes, numbers.txn_ops_max, numbers.heartbeat.as_millis()), (8 << 30, 1000, 50));
    }

    #[test]
    fn a_file_is_all_there_is() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("etcd.yml");
        let text = "# as etcd's sample\nname: 'f'\ndata-dir:\nsnapshot-count: 10000\npre-vote: true\nlisten-client-urls: http://a:1,http://b:2\n\
                    cipher-suites: []\nclient-transport-security:\n  auto-tls: false\npeer-transport-security:\n  auto-tls: false\nunheard-of: 1\n";
        std::fs::write(&path, text).expect("write");
        let args = parsed(&format!("--name flag --config-file {}", path.display()));
        assert_eq!((args.name().as_str(), args.data_dir.as_path()), ("f", Path::new("f.etcd")));
        assert!(refused("--config-file /nowhere/at-all").contains("/nowhere/at-all"));
        // As people save it: Windows' ends of lines, a mark of the byte order, YAML 1.1's booleans, durations in nanoseconds.
        let text = "name: 'f'\r\nlog-level: DEBUG\r\npre-vote: Yes\r\nforce-new-cluster: on\r\nexperimental-watch-progress-notify-interval: 6e11\r\n\
                    peer-transport-security:\r\n  allowed-cn: [a, b]\r\n  client-cert-auth: no\r\n\
                    discovery-config:\r\n  token: t\r\n  client:\r\n    endpoints: [e:1]\r\n    request-timeout: 5000000000\r\n";
        let wide = |order: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(order).collect();
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
            std::fs::write(&path, bytes as Vec<u8>).expect("write");
            let args = parsed(&format!("--config-file {}", path.display()));
            let config = args.config().expect("a configuration");
            assert!(config.force_new_cluster && !config.peer_tls.cert_auth && config.name == "f");
            assert_eq!((config.watch_progress_interval.as_secs(), config.discovery[0].timeout.as_secs()), (600, 5));
            assert_eq!(config.peer_tls.allowed.common_names, ["a", "b"]);
        }
        for bad in [
            "client-transport-security:\n  client-cert-auth: maybe",
            "pre-vote: 2",
            "name: {a: b}",
            "log-level: loud",
            "name: \"\\xff",
            "a: [",
        ] {
            std::fs::write(&path, bad).expect("write");
            assert!(refused(&format!("--config-file {}", path.display())).contains("etcd.yml"), "{bad}");
        }
        std::fs::write(&path, "a: [").expect("write");
        assert!(refused(&format!("--config-file {}", path.display())).contains("YAML"));
    }
}
