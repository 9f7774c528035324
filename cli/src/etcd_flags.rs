//! etcd's flags that mean nothing here: accepted, so that scripts and unit files go on working, and told in the log
//! once. A flag whose meaning would be missed is accepted only with the values that ask for nothing.
//!
//! docs/etcd.md lists them; a test compares. A flag that gets a meaning moves to [`super::server::ServerFlags`]: what is
//! defined there is left out here.

use anyhow::{Result, bail};
use clap::builder::Resettable;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

/// What may be said to a flag.
#[derive(Clone, Copy, Debug)]
enum Takes {
    /// True or false, `--flag` alone being true.
    Bool,
    /// Anything.
    Text,
    /// One of these; anything else is refused.
    Only(&'static [&'static str]),
}

/// A flag: its name, what it takes, and why it has no effect.
struct Flag(&'static str, Takes, &'static str);

const LOG: &str = "WAL segments are recycled, and checkpoints depend on the WAL's size";
const STORE: &str = "it tunes bbolt, which is not used";
const GRPC: &str = "the default is always used";
const V2: &str = "the v2 API is not served";
const CHECKS: &str = "members always compare what they have applied, every few seconds";
const TRACE: &str = "tracing is not supported";
const OUTPUT: &str = "there is only one log format";
const DISCOVERY: &str = "each discovery request uses a new connection";

/// See the module's text.
const FLAGS: &[Flag] = &[
    Flag("wal-dir", Takes::Text, "the WAL is kept in the data directory"),
    Flag("snapshot-count", Takes::Text, LOG),
    Flag("max-snapshots", Takes::Text, LOG),
    Flag("max-wals", Takes::Text, LOG),
    Flag("experimental-snapshot-catchup-entries", Takes::Text, LOG),
    Flag("snapshot-catchup-entries", Takes::Text, LOG),
    Flag("initial-election-tick-advance", Takes::Bool, "elections do not use ticks"),
    Flag("experimental-wait-cluster-ready-timeout", Takes::Text, "clients are served immediately"),
    Flag("backend-bbolt-freelist-type", Takes::Text, STORE),
    Flag("experimental-backend-bbolt-freelist-type", Takes::Text, STORE),
    Flag("backend-batch-interval", Takes::Text, STORE),
    Flag("backend-batch-limit", Takes::Text, STORE),
    Flag("experimental-compaction-batch-limit", Takes::Text, STORE),
    Flag("compaction-batch-limit", Takes::Text, STORE),
    Flag("experimental-compaction-sleep-interval", Takes::Text, STORE),
    Flag("compaction-sleep-interval", Takes::Text, STORE),
    Flag("experimental-txn-mode-write-with-shared-buffer", Takes::Bool, STORE),
    Flag("experimental-bootstrap-defrag-threshold-megabytes", Takes::Text, STORE),
    Flag("bootstrap-defrag-threshold-megabytes", Takes::Text, STORE),
    Flag("experimental-memory-mlock", Takes::Bool, STORE),
    Flag("memory-mlock", Takes::Bool, STORE),
    Flag("experimental-stop-grpc-service-on-defrag", Takes::Bool, "defragmentation does not block requests"),
    Flag("max-concurrent-streams", Takes::Text, GRPC),
    Flag("grpc-keepalive-min-time", Takes::Text, "client pings are not rate-limited"),
    Flag("grpc-keepalive-interval", Takes::Text, GRPC),
    Flag("grpc-keepalive-timeout", Takes::Text, GRPC),
    Flag("socket-reuse-port", Takes::Bool, "SO_REUSEPORT is not used"),
    Flag("socket-reuse-address", Takes::Bool, "SO_REUSEADDR is always set"),
    Flag("raft-read-timeout", Takes::Text, "members use brickraft's own peer protocol"),
    Flag("raft-write-timeout", Takes::Text, "members use brickraft's own peer protocol"),
    Flag("experimental-set-member-localaddr", Takes::Bool, "the kernel chooses the source address"),
    Flag("discovery-fallback", Takes::Text, "a server exits if discovery fails"),
    Flag("discovery-proxy", Takes::Only(&[""]), "not supported yet"),
    Flag("discovery-srv", Takes::Only(&[""]), "not supported yet"),
    Flag("discovery-srv-name", Takes::Text, "it applies only to --discovery-srv"),
    Flag("discovery-user", Takes::Only(&[""]), "not supported yet"),
    Flag("discovery-password", Takes::Only(&[""]), "not supported yet"),
    Flag("discovery-keepalive-timeout", Takes::Text, DISCOVERY),
    Flag("discovery-keepalive-time", Takes::Text, DISCOVERY),
    Flag("discovery-dial-timeout", Takes::Text, DISCOVERY),
    Flag("pre-vote", Takes::Bool, "it is always on"),
    Flag("enable-v2", Takes::Bool, V2),
    Flag("v2-deprecation", Takes::Text, V2),
    Flag("experimental-enable-v2v3", Takes::Text, V2),
    Flag("proxy", Takes::Only(&["off", ""]), "not supported yet"),
    Flag("proxy-failure-wait", Takes::Text, V2),
    Flag("proxy-refresh-interval", Takes::Text, V2),
    Flag("proxy-dial-timeout", Takes::Text, V2),
    Flag("proxy-write-timeout", Takes::Text, V2),
    Flag("proxy-read-timeout", Takes::Text, V2),
    Flag("client-cert-file", Takes::Text, "the server makes no connections to clients"),
    Flag("client-key-file", Takes::Text, "the server makes no connections to clients"),
    Flag("experimental-peer-skip-client-san-verification", Takes::Bool, "peer certificates are not checked against the peer's address"),
    Flag("peer-skip-client-san-verification", Takes::Bool, "peer certificates are not checked against the peer's address"),
    Flag("enable-pprof", Takes::Bool, "Go profiles are not available; use perf(1)"),
    Flag("metrics", Takes::Text, "all metrics are always exported"),
    Flag("logger", Takes::Text, "there is only one logger"),
    Flag("log-format", Takes::Text, OUTPUT),
    Flag("disable-log-sampling", Takes::Bool, "log lines are not sampled"),
    Flag("debug", Takes::Bool, "use --log-level=debug"),
    Flag("log-package-levels", Takes::Text, "use BRICKRAFT_LOG"),
    Flag("experimental-enable-distributed-tracing", Takes::Bool, TRACE),
    Flag("enable-distributed-tracing", Takes::Bool, TRACE),
    Flag("experimental-distributed-tracing-address", Takes::Text, TRACE),
    Flag("distributed-tracing-address", Takes::Text, TRACE),
    Flag("experimental-distributed-tracing-service-name", Takes::Text, TRACE),
    Flag("distributed-tracing-service-name", Takes::Text, TRACE),
    Flag("experimental-distributed-tracing-instance-id", Takes::Text, TRACE),
    Flag("distributed-tracing-instance-id", Takes::Text, TRACE),
    Flag("experimental-distributed-tracing-sampling-rate", Takes::Text, TRACE),
    Flag("distributed-tracing-sampling-rate", Takes::Text, TRACE),
    Flag("experimental-compact-hash-check-enabled", Takes::Bool, CHECKS),
    Flag("experimental-compact-hash-check-time", Takes::Text, CHECKS),
    Flag("compact-hash-check-time", Takes::Text, CHECKS),
    Flag("experimental-enable-lease-checkpoint", Takes::Bool, "lease checkpoints are always on"),
    Flag("experimental-enable-lease-checkpoint-persist", Takes::Bool, "lease checkpoints are always on"),
    Flag("experimental-downgrade-check-time", Takes::Text, "downgrades are not supported"),
    Flag("downgrade-check-time", Takes::Text, "downgrades are not supported"),
    Flag("experimental-warning-apply-duration", Takes::Text, "slow requests are not logged"),
    Flag("warning-apply-duration", Takes::Text, "slow requests are not logged"),
    Flag("experimental-warning-unary-request-duration", Takes::Text, "slow requests are not logged"),
    Flag("warning-unary-request-duration", Takes::Text, "slow requests are not logged"),
    Flag("unsafe-no-fsync", Takes::Bool, "acknowledged writes are always synced to disk"),
];

/// The flags of this table that were given.
#[derive(Debug, Default)]
pub(crate) struct Unused(Vec<(&'static str, String)>);

impl Unused {
    /// Refuses what would be missed.
    pub(super) fn check(&self) -> Result<()> {
        for (name, value) in &self.0 {
            let Some(Flag(_, takes, why)) = FLAGS.iter().find(|f| f.0 == *name) else { continue };
            let fits = match takes {
                Takes::Text => true,
                Takes::Only(values) => values.contains(&value.as_str()),
                Takes::Bool => match super::config::text::truth(value) {
                    Some(_) => true,
                    None => bail!("invalid boolean value {value:?} for -{name}: parse error"),
                },
            };
            if !fits {
                let why = if *why == "not supported yet" { String::new() } else { format!(" ({why})") };
                bail!("--{name}={value} is not supported yet{why}");
            }
        }
        Ok(())
    }

    /// Flags that were given and do nothing, with the reason.
    pub(super) fn given(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.0.iter().filter_map(|(name, _)| FLAGS.iter().find(|f| f.0 == *name).map(|f| (f.0, f.2)))
    }
}

impl FromArgMatches for Unused {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // A name that the server's own flags have taken over is of the type they gave it, and is not ours.
        let value = |f: &Flag| matches.try_get_one::<String>(f.0).ok().flatten().map(|v| (f.0, v.clone()));
        Ok(Self(FLAGS.iter().filter_map(value).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Unused {
    fn augment_args(mut command: Command) -> Command {
        for Flag(name, takes, _) in FLAGS {
            if command.get_arguments().any(|a| a.get_long() == Some(name)) {
                continue;
            }
            let variable: &'static str = format!("ETCD_{}", name.replace('-', "_").to_uppercase()).leak();
            let arg = Arg::new(*name).long(*name).env(variable).hide(true).action(ArgAction::Set);
            command = command.arg(match takes {
                Takes::Bool => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
                Takes::Text | Takes::Only(_) => arg,
            });
        }
        // As for etcd, a variable that is set but empty says nothing. All flags of the server are here by now.
        command.mut_args(|arg| {
            let is_empty = arg.get_env().is_some_and(|name| std::env::var_os(name).is_some_and(|value| value.is_empty()));
            if is_empty { arg.env(Resettable::Reset) } else { arg }
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unused(args: &[&str]) -> Unused {
        let command = Unused::augment_args(Command::new("x"));
        Unused::from_arg_matches(&command.try_get_matches_from([&["x"], args].concat()).expect("known")).expect("plain")
    }

    #[test]
    fn harmless_values_pass_and_others_are_refused() {
        unused(&["--snapshot-count=5", "--pre-vote", "--enable-v2", "--proxy=off", "--unsafe-no-fsync"]).check().expect("harmless");
        for bad in ["--enable-v2=maybe", "--proxy=on", "--discovery-srv=d"] {
            assert!(unused(&[bad]).check().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_page_names_each() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/etcd.md")).expect("docs/etcd.md");
        let command = <super::super::server::ServerFlags as Args>::augment_args(Command::new("x"));
        for arg in command.get_arguments().filter(|a| a.is_hide_set()) {
            let name = arg.get_long().expect("a long name");
            let plain = name.strip_prefix("experimental-").unwrap_or(name);
            assert!(page.contains(&format!("`{plain}`")), "docs/etcd.md does not name {plain}");
        }
    }
}
