//! Flags of the commands that speak etcd's protocol to an endpoint, with etcdctl's names.

use super::tls_flags::list;
use anyhow::{Context, Result, ensure};
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, Whoami, ask_async, with_port};
use brickraft_net::duration::parse_duration;
use brickraft_net::etcd::client::{Client, Dial, endpoint_tls};
use brickraft_net::tls::{Connector, Trust};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;
use unit_prefix::NumberPrefix;

const ENDPOINT: &str = "127.0.0.1:2379";

/// Flags that may also stand before the command: defined there, and read here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Everywhere {
    /// `--json`.
    pub(crate) json: bool,
    /// `--server`, where it was given.
    server: Option<String>,
}

impl FromArgMatches for Everywhere {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let json = matches.try_get_one("json").ok().flatten().copied().unwrap_or(false);
        let server = matches.try_get_one::<String>("server").ok().flatten();
        let server = server.filter(|_| matches.value_source("server") != Some(ValueSource::DefaultValue));
        Ok(Self { json, server: server.cloned() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Everywhere {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// All texts, because etcdctl counts an empty variable as none.
#[derive(Debug, Args)]
pub(crate) struct Endpoint {
    /// Comma-separated client URLs [default: those of --server, or 127.0.0.1:2379]
    #[arg(long, env = "ETCDCTL_ENDPOINTS", default_value = "", hide_default_value = true)]
    endpoints: String,
    /// NAME[:PASSWORD] for authentication; prompts for the password if it is omitted
    #[arg(long, env = "ETCDCTL_USER", default_value = "", hide_default_value = true)]
    user: String,
    /// Password for authentication; --user is then only the name
    #[arg(long, env = "ETCDCTL_PASSWORD", default_value = "", hide_default_value = true, hide_env_values = true)]
    password: String,
    /// CA bundle for verifying server certificates [default: the system's]
    #[arg(long, env = "ETCDCTL_CACERT", default_value = "", hide_default_value = true)]
    cacert: String,
    /// TLS client certificate file
    #[arg(long, env = "ETCDCTL_CERT", default_value = "", hide_default_value = true)]
    cert: String,
    /// TLS client key file
    #[arg(long, env = "ETCDCTL_KEY", default_value = "", hide_default_value = true)]
    key: String,
    /// Skip verification of server certificates
    #[arg(
        long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true"
    )]
    insecure_skip_tls_verify: String,
    /// With =false, use TLS for endpoints without a scheme
    #[arg(
        long, env = "ETCDCTL_INSECURE_TRANSPORT", num_args = 0..=1, require_equals = true,
        default_value = "true", default_missing_value = "true"
    )]
    insecure_transport: String,
    /// Timeout for establishing a connection
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", default_value = "2s")]
    dial_timeout: String,
    /// Timeout for a request, excluding the dial timeout; does not apply to snapshots
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", default_value = "5s")]
    command_timeout: String,
    /// Output format
    #[arg(
        short = 'w', long = "write-out", env = "ETCDCTL_WRITE_OUT", default_value = "simple",
        value_parser = ["simple", "table", "json"]
    )]
    write_out: String,
    #[command(flatten)]
    everywhere: Everywhere,
}

pub(super) fn given(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn truth(flag: &str, text: &str, default: bool) -> Result<bool> {
    match given(text) {
        None => Ok(default),
        Some(text) => super::etcd::truth(text).with_context(|| format!("--{flag}={text}: expected true or false")),
    }
}

pub(super) fn duration(flag: &str, text: &str, default: Duration) -> Result<Duration> {
    match given(text) {
        None => Ok(default),
        Some(text) => parse_duration(text).with_context(|| format!("--{flag}={text}: expected a duration such as 5s")),
    }
}

/// The system's authorities.
pub(super) fn systems_trust() -> Result<Trust> {
    let found = rustls_native_certs::load_native_certs();
    ensure!(!found.certs.is_empty(), "no CA certificates found on this system (package ca-certificates); specify a bundle with --cacert");
    Ok(Trust::Der(found.certs.iter().map(|c| c.to_vec()).collect()))
}

impl Endpoint {
    /// How the answer is printed: `simple`, `table` or `json`.
    pub(crate) fn form(&self) -> &str {
        if self.everywhere.json { "json" } else { &self.write_out }
    }

    /// Those given; else where the server says that its clients reach it.
    async fn all(&self) -> Result<Vec<String>> {
        if let Some(endpoints) = given(&self.endpoints) {
            let endpoints = list(endpoints);
            ensure!(!endpoints.is_empty(), "--endpoints: no endpoint given");
            return Ok(endpoints);
        }
        let Some(server) = &self.everywhere.server else { return Ok(vec![ENDPOINT.into()]) };
        let server = with_port(server);
        let them: Whoami =
            ask_async(&server, &Ask::Whoami, ANSWER_TIMEOUT).await.with_context(|| format!("ask {server} for its client URLs"))?;
        if !them.client_urls.is_empty() {
            return Ok(them.client_urls);
        }
        let host = server.rsplit_once(':').map_or(server.as_str(), |(host, _)| host);
        Ok(vec![format!("{host}:{}", them.client_port)])
    }

    /// The only endpoint, for what one member is asked.
    async fn one(&self) -> Result<String> {
        let all = self.all().await?;
        // What a server says are the URLs of one member.
        ensure!(all.len() == 1 || self.endpoints.is_empty(), "snapshot must be requested to one selected node, not multiple {all:?}");
        all.into_iter().next().context("--endpoints: no endpoint given")
    }

    /// What speaks TLS to `endpoint`; `None` where it speaks none. As in etcdctl: the scheme decides, and without one, whether
    /// a flag about TLS is given.
    fn tls(&self, endpoint: &str) -> Result<Option<Connector>> {
        let (cacert, cert, key) = (given(&self.cacert), given(&self.cert), given(&self.key));
        ensure!(
            cert.is_some() == key.is_some(),
            "KeyFile and CertFile must both be present[key: {}, cert: {}]",
            key.unwrap_or_default(),
            cert.unwrap_or_default()
        );
        let insecure = truth("insecure-transport", &self.insecure_transport, true)?;
        let anybody = truth("insecure-skip-tls-verify", &self.insecure_skip_tls_verify, false)?;
        let wanted = cacert.is_some() || cert.is_some() || !insecure;
        if !endpoint_tls(endpoint).unwrap_or(wanted) {
            return Ok(None);
        }
        let read = |flag: &str, path: &str| std::fs::read(path).with_context(|| format!("--{flag}: read {path}"));
        let trust = match cacert {
            _ if anybody => Trust::Anybody,
            Some(path) => Trust::Pem(read("cacert", path)?),
            None => systems_trust()?,
        };
        let shown = match (cert, key) {
            (Some(cert), Some(key)) => Some((read("cert", cert)?, read("key", key)?)),
            _ => None,
        };
        let connector = Connector::for_client(&trust, shown.as_ref().map(|(cert, key)| (cert.as_slice(), key.as_slice())));
        Ok(Some(connector.context("TLS for endpoints (--cacert, --cert, --key)")?))
    }

    fn dial(&self, endpoint: &str) -> Result<Dial> {
        let default = Dial::default();
        let answer = default.request_timeout.unwrap_or_default();
        Ok(Dial {
            tls: self.tls(endpoint)?,
            connect_timeout: duration("dial-timeout", &self.dial_timeout, default.connect_timeout)?,
            request_timeout: Some(duration("command-timeout", &self.command_timeout, answer)?),
        })
    }

    async fn login(&self, mut client: Client) -> Result<Client> {
        if let Some(user) = given(&self.user) {
            let (name, password) = match (user.split_once(':'), given(&self.password)) {
                // With --password, all of --user is the name.
                (_, Some(password)) => (user, password.to_owned()),
                (Some((name, password)), None) => (name, password.to_owned()),
                (None, None) => (user, ask_password()?),
            };
            client.login(name, &password).await?;
        }
        Ok(client)
    }

    /// A connection to whatever member, nobody being logged in.
    pub(crate) async fn open(&self, endpoint: &str) -> Result<Client> {
        Ok(Client::connect(endpoint, &self.dial(endpoint)?).await?)
    }

    /// For a backup, which takes as long as it does.
    pub(crate) async fn connect_one(&self) -> Result<Client> {
        let endpoint = self.one().await?;
        let dial = Dial { request_timeout: None, ..self.dial(&endpoint)? };
        self.login(Client::connect(&endpoint, &dial).await?).await
    }

    /// The first endpoint that answers.
    pub(crate) async fn connect(&self) -> Result<Client> {
        let mut last = None;
        for endpoint in self.all().await? {
            match self.open(&endpoint).await {
                Ok(client) => return self.login(client).await,
                Err(e) => last = Some(e),
            }
        }
        Err(last.unwrap_or_else(|| anyhow::anyhow!("--endpoints: no endpoint given")))
    }
}

/// Keeps a terminal from showing what is typed, until it is dropped.
struct Silent;

impl Silent {
    fn stty(word: &str) {
        // Where there is no stty the password is seen, and no more.
        let _ = std::fs::File::open("/dev/tty").and_then(|tty| Command::new("stty").arg(word).stdin(tty).stderr(Stdio::null()).status());
    }

    fn start() -> Self {
        Self::stty("-echo");
        Self
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        Self::stty("echo");
    }
}

fn ask_password() -> Result<String> {
    let tty = || std::fs::File::options().read(true).write(true).open("/dev/tty");
    let mut out = tty().context("--user has no password, and there is no terminal to prompt for one")?;
    let silent = Silent::start();
    write!(out, "Password: ").context("prompt for the password")?;
    let mut password = String::new();
    BufReader::new(tty()?).read_line(&mut password).context("read the password")?;
    drop(silent);
    writeln!(out).context("prompt for the password")?;
    Ok(password.trim_end_matches(['\r', '\n']).to_owned())
}

/// Runs a command's conversation with a server.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?.block_on(work)
}

/// A table as etcdctl draws it.
pub(crate) fn grid(head: &[&str], rows: &[Vec<String>]) -> String {
    let width = |i: usize| rows.iter().map(|r| r[i].chars().count()).chain([head[i].len()]).max().unwrap_or(0);
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let rule = widths.iter().map(|w| "-".repeat(w + 2)).collect::<Vec<_>>().join("+");
    // Heads stand in the middle, numbers to the right.
    let head: Vec<String> = head.iter().zip(&widths).map(|(h, &w)| format!(" {h:^w$} ")).collect();
    let cell = |text: &String, w: usize| if text.parse::<f64>().is_ok() { format!(" {text:>w$} ") } else { format!(" {text:<w$} ") };
    let mut out = format!("+{rule}+\n|{}|\n+{rule}+\n", head.join("|"));
    for row in rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(text, &w)| cell(text, w)).collect();
        out.push_str(&format!("|{}|\n", cells.join("|")));
    }
    out.push_str(&format!("+{rule}+"));
    out
}

/// A size as etcdctl writes it: powers of 1000, two digits.
pub(crate) fn human_bytes(bytes: u64) -> String {
    let NumberPrefix::Prefixed(prefix, value) = NumberPrefix::decimal(bytes as f64) else { return format!("{bytes} B") };
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    if value < 10.0 { format!("{value:.1} {prefix}B") } else { format!("{value:.0} {prefix}B") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_and_sizes_look_like_etcds() {
        let drawn = grid(&["HASH", "REVISION"], &[vec!["fe01cf57".into(), "10".into()]]);
        assert_eq!(
            drawn,
            "+----------+----------+\n|   HASH   | REVISION |\n+----------+----------+\n| fe01cf57 |       10 |\n+----------+----------+"
        );
        for (bytes, text) in [(9, "9 B"), (20_480, "20 kB"), (2_100_000, "2.1 MB"), (999, "999 B")] {
            assert_eq!(human_bytes(bytes), text);
        }
    }
}
