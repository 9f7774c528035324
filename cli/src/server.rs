//! `brickraft server`: etcd's flags, and a few of our own. `etcd` (see `etcd.rs`) takes the same; what a configuration file says is below them
//! (`config/layers.rs`).

use super::auth_flags::AuthArgs;
use super::check_flags::CheckArgs;
pub(crate) use super::config::layers::ServerArgs;
use super::config::layers::Source;
use super::config::numbers::number;
use super::discovery_flags::DiscoveryArgs;
use super::etcd_flags::Unused;
use super::log_outputs::LogOutputs;
use super::tls_flags::{TlsArgs, list};
use crate::Launcher;
use anyhow::{Context, Result, bail, ensure};
use brickraft_management::node::ServerConfig;
use brickraft_management::node::config::{AutoCompaction, DEFAULT_TOKEN, REQUEST_BYTES_LIMIT, initial_cluster, url_address};
use brickraft_management::node::join::is_member;
use brickraft_management::node::url::Url;
use brickraft_net::congestion;
use brickraft_net::duration::parse_duration;
use brickraft_net::etcd::{Access, WATCH_PROGRESS_INTERVAL};
use clap::Args;
use clap::builder::BoolishValueParser;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct ServerFlags {
    /// Human-readable name for this member; the host name by default
    #[arg(long, env = "ETCD_NAME")]
    name: Option<String>,
    /// Path to the data directory
    #[arg(long, env = "ETCD_DATA_DIR", default_value = "/var/lib/brickraft")]
    pub(super) data_dir: PathBuf,
    /// Comma-separated URLs to listen on for client traffic
    #[arg(long, env = "ETCD_LISTEN_CLIENT_URLS", default_value = "http://0.0.0.0:2379")]
    listen_client_urls: String,
    /// Comma-separated additional URLs to listen on for HTTP client traffic
    #[arg(long, env = "ETCD_LISTEN_CLIENT_HTTP_URLS", default_value = "", hide_default_value = true)]
    listen_client_http_urls: String,
    /// Comma-separated client URLs to advertise
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", default_value = "")]
    advertise_client_urls: String,
    /// Comma-separated URLs to listen on for peer traffic
    #[arg(long, env = "ETCD_LISTEN_PEER_URLS", default_value = "http://0.0.0.0:2380")]
    listen_peer_urls: String,
    /// Comma-separated URLs to listen on for /metrics and the health endpoints only
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", default_value = "")]
    listen_metrics_urls: String,
    /// Comma-separated peer URLs to advertise to the rest of the cluster
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS", default_value = "")]
    pub(super) initial_advertise_peer_urls: String,
    /// Initial cluster configuration: name=url,name=url; if omitted, start a single-server cluster that `peer probe` can extend
    #[arg(long, env = "ETCD_INITIAL_CLUSTER", default_value = "")]
    pub(super) initial_cluster: String,
    /// Initial cluster state: "new" or "existing"
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    initial_cluster_state: String,
    /// Initial cluster token; distinguishes clusters that have the same members
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = DEFAULT_TOKEN)]
    initial_cluster_token: String,
    /// Heartbeat interval, in milliseconds
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", default_value_t = 100, value_parser = number::<u64>("heartbeat-interval"))]
    heartbeat_interval: u64,
    /// Election timeout, in milliseconds
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", default_value_t = 1000, value_parser = number::<u64>("election-timeout"))]
    election_timeout: u64,
    /// Serve linearizable reads from the leader's lease instead of contacting a quorum each time. Safe only if the members'
    /// clock rates differ by less than 10%. Set it on all members
    #[arg(long, env = "BRICKRAFT_LEASE_READS")]
    lease_reads: bool,
    /// Reject adding a voter while another voter is unreachable; with =false, only a quorum is required
    #[arg(long, env = "ETCD_STRICT_RECONFIG_CHECK", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_parser = BoolishValueParser::new())]
    strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster
    #[arg(long, env = "ETCD_MAX_LEARNERS", visible_alias = "experimental-max-learners", default_value_t = 1)]
    max_learners: usize,
    /// Force a new single-member cluster from this member's data; use it only when the other members are permanently lost
    #[arg(long, env = "ETCD_FORCE_NEW_CLUSTER", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_parser = BoolishValueParser::new())]
    force_new_cluster: bool,
    /// Raise the NOSPACE alarm and reject writes when the store exceeds this size in bytes; 0 is unlimited
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0, allow_negative_numbers = true, value_parser = number::<i64>("quota-backend-bytes"))]
    quota_backend_bytes: i64,
    /// Maximum client request size, in bytes
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = brickraft_management::node::config::REQUEST_BYTES_MAX, value_parser = number::<usize>("max-request-bytes"))]
    max_request_bytes: usize,
    /// Maximum number of operations in a transaction
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = brickraft_management::node::config::TXN_OPS_MAX)]
    max_txn_ops: usize,
    /// Auto-compaction mode: "periodic" or "revision"
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic")]
    auto_compaction_mode: String,
    /// History to retain: hours or a duration (periodic), or a number of revisions (revision); 0 disables auto-compaction
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION", default_value = "0")]
    auto_compaction_retention: String,
    /// Interval of progress notifications on idle watches: at least 100ms; 0 means 10m
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", default_value = "0s")]
    watch_progress_notify_interval: String,
    /// etcd 3.5's name for --watch-progress-notify-interval
    #[arg(long, env = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", default_value = "0s")]
    experimental_watch_progress_notify_interval: String,
    /// Log level: debug, info, warn, error, panic or fatal; BRICKRAFT_LOG sets levels per module
    #[arg(long, env = "ETCD_LOG_LEVEL", default_value = "info", ignore_case = true, value_parser = ["debug", "info", "warn", "error", "panic", "fatal"])]
    log_level: String,
    #[command(flatten)]
    checks: CheckArgs,
    #[command(flatten)]
    pub(super) log_outputs: LogOutputs,
    /// Comma-separated origins allowed for cross-origin requests (CORS) to the HTTP endpoints and the JSON gateway
    #[arg(long, env = "ETCD_CORS", default_value = "*")]
    cors: String,
    /// Comma-separated host names accepted in HTTP requests without TLS
    #[arg(long, env = "ETCD_HOST_WHITELIST", default_value = "*")]
    host_whitelist: String,
    /// Serve the JSON gateway under /v3/
    #[arg(
        long, env = "ETCD_ENABLE_GRPC_GATEWAY", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "true", default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    enable_grpc_gateway: bool,
    /// HOST:PORT to listen on for brick, mount and management traffic
    #[arg(long, env = "BRICKRAFT_LISTEN_BRICK_ADDR", default_value = "0.0.0.0:24007")]
    listen_brick_addr: String,
    /// TCP congestion control for what bricks send to mounts and to each other; "system" keeps the host's default
    #[arg(long, env = "BRICKRAFT_TCP_CONGESTION", default_value = congestion::DEFAULT)]
    tcp_congestion: String,
    /// Started as `etcd`: a member of the coordination store and nothing else.
    #[arg(skip)]
    pub(super) store_only: bool,
    /// What the log is to say once it has begun.
    #[arg(skip)]
    pub(super) notes: Vec<String>,
    /// The configuration file, if there is one.
    #[arg(skip)]
    pub(super) source: Option<Source>,
    /// Why it is not taken.
    #[arg(skip)]
    pub(super) refused: Option<String>,
    #[command(flatten)]
    pub(super) discovery: DiscoveryArgs,
    #[command(flatten)]
    auth: AuthArgs,
    #[command(flatten)]
    tls: TlsArgs,
    // Last: what stands above is not "unused".
    #[command(flatten)]
    unused: Unused,
}

/// What is named, where it is not everything.
fn named(text: &str) -> Option<Vec<String>> {
    Some(list(text)).filter(|all| !all.is_empty() && !all.iter().any(|one| one == "*"))
}

fn listen(flag: &str, text: &str) -> Result<Vec<Url>> {
    list(text).iter().map(|u| u.parse()).collect::<Result<_>>().with_context(|| flag.to_owned())
}

impl ServerFlags {
    /// `--name`, else the host name. An `--initial-cluster` that lists a member `default` relies on etcd's default name.
    pub(super) fn name(&self) -> String {
        let is_listed = self.initial_cluster.split(',').any(|member| member.trim().starts_with("default="));
        self.name.clone().or_else(|| brickraft_management::address::hostname().filter(|_| !is_listed)).unwrap_or_else(|| "default".into())
    }

    pub(super) fn config(&self) -> Result<ServerConfig> {
        self.checks.schedule()?;
        self.unused.check()?;
        ensure!(
            !self.discovery.is_given() || self.initial_cluster.is_empty() || is_member(&self.data_dir),
            "multiple discovery or bootstrap flags are set: choose one of --initial-cluster, --discovery and --discovery-token"
        );
        for url in list(&self.initial_advertise_peer_urls) {
            url_address(&url).context("--initial-advertise-peer-urls")?;
        }
        listen("--advertise-client-urls", &self.advertise_client_urls)?;
        if !brickraft_management::protocol::with_port(&self.listen_brick_addr).eq(&self.listen_brick_addr) {
            bail!("--listen-brick-addr: {} is not HOST:PORT", self.listen_brick_addr);
        }
        let most = self.max_request_bytes.min(REQUEST_BYTES_LIMIT);
        if most < self.max_request_bytes {
            tracing::warn!("--max-request-bytes={} exceeds the maximum; using {most}", self.max_request_bytes);
        }
        // Once it is a member, nobody asks how the cluster began: as in etcd.
        let cluster = initial_cluster(&self.initial_cluster);
        Ok(ServerConfig {
            name: self.name(),
            data_dir: self.data_dir.clone(),
            listen_client: listen("--listen-client-urls", &self.listen_client_urls)?,
            advertise_client_urls: list(&self.advertise_client_urls),
            listen_peer: listen("--listen-peer-urls", &self.listen_peer_urls)?,
            listen_http: listen("--listen-client-http-urls", &self.listen_client_http_urls)?,
            listen_metrics: listen("--listen-metrics-urls", &self.listen_metrics_urls)?,
            advertise_peer_urls: list(&self.initial_advertise_peer_urls),
            join_existing: self.initial_cluster_state == "existing" || cluster.is_err(),
            initial_cluster: cluster.or_else(|e| if is_member(&self.data_dir) { Ok(Vec::new()) } else { Err(e) })?,
            discovery: self.discovery.registries()?,
            token: self.initial_cluster_token.clone(),
            heartbeat: Duration::from_millis(self.heartbeat_interval),
            election_timeout: Duration::from_millis(self.election_timeout),
            lease_reads: self.lease_reads,
            strict_changes: self.strict_reconfig_check,
            learners_max: self.max_learners,
            listen_brick: (!self.store_only).then(|| self.listen_brick_addr.clone()),
            force_new_cluster: self.force_new_cluster,
            quota_bytes: u64::try_from(self.quota_backend_bytes).unwrap_or(0),
            auto_compaction: AutoCompaction::parse(&self.auto_compaction_mode, &self.auto_compaction_retention)?,
            host: None,
            client_tls: self.tls.client(),
            peer_tls: self.tls.peer(),
            tls_policy: self.tls.policy(),
            self_signed_years: self.tls.validity_years(),
            access: Access { origins: named(&self.cors), hosts: named(&self.host_whitelist) },
            log_files: self.log_outputs.files(),
            gateway: self.enable_grpc_gateway,
            txn_ops_max: self.max_txn_ops,
            request_bytes_max: most,
            watch_progress_interval: self.watch_progress_interval()?,
            auth: self.auth.settings()?,
        })
    }

    fn select_congestion_control(&self) -> Result<()> {
        let name = &self.tcp_congestion;
        congestion::select(name).ok().with_context(|| {
            format!("--tcp-congestion={name}: not available; use cubic, system, or one of `sysctl net.ipv4.tcp_allowed_congestion_control`")
        })
    }

    fn watch_progress_interval(&self) -> Result<Duration> {
        let read =
            |flag: &str, text: &str| parse_duration(text).with_context(|| format!("--{flag}={text}: expected a duration such as 10m"));
        let new = read("watch-progress-notify-interval", &self.watch_progress_notify_interval)?;
        let old = read("experimental-watch-progress-notify-interval", &self.experimental_watch_progress_notify_interval)?;
        let chosen = if new.is_zero() { old } else { new };
        // etcd's bounds.
        Ok(if chosen.is_zero() { WATCH_PROGRESS_INTERVAL } else { chosen.max(Duration::from_millis(100)) })
    }

    /// Flags that were given and do nothing.
    pub(super) fn without_effect(&self) -> Vec<String> {
        self.unused.given().map(|(flag, why)| format!("--{flag} has no effect: {why}")).chain(self.checks.without_effect()).collect()
    }

    /// The log's level in tracing's words.
    pub(super) fn log_filter(&self) -> &str {
        // Tracing minds no capitals.
        if ["panic", "fatal"].iter().any(|level| self.log_level.eq_ignore_ascii_case(level)) { "error" } else { &self.log_level }
    }
}

pub(crate) fn run(args: &ServerFlags, launcher: &dyn Launcher) -> Result<()> {
    if let Some(why) = &args.refused {
        bail!("{why}");
    }
    for note in &args.notes {
        tracing::warn!("{note}");
    }
    let settings = args.select_congestion_control().and_then(|()| Ok((args.config()?, args.checks.schedule()?)));
    let (config, checks) = settings.map_err(|e| match &args.source {
        Some(source) => source.place(e),
        None => e,
    })?;
    for note in args.without_effect() {
        tracing::warn!("{note}");
    }
    launcher.server_with(&config, checks)
}
