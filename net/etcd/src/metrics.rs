//! What is counted, and the page that shows it, under etcd's names, so that its dashboards and alerts work on.
//!
//! Counting is a relaxed addition; everything else is done when somebody asks for the page.

use super::{Api, pb};
use brickraft_engine::histogram::Histogram;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::member::stats::SharedStats;
use brickraft_engine::types::NodeId;
use brickraft_net_transport::prometheus::{Labels, Page, labels};
use brickraft_net_transport::traffic::{PeerTraffic, Traffic};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tonic::Code;

/// gRPC's codes by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Upper bounds of the times that calls take, in microseconds: those of Prometheus' client libraries.
const HANDLING_BOUNDS_US: [u64; 11] =
    [5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000];

/// One method's counts.
#[derive(Debug)]
pub(super) struct Method {
    service: &'static str,
    name: &'static str,
    kind: &'static str,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    /// From the first to the last word of it.
    handling: Histogram,
    /// Messages, of streams only.
    received: AtomicU64,
    sent: AtomicU64,
}

impl Method {
    /// Counts a call that begins.
    pub(super) fn start(self: &Arc<Self>) -> Handling {
        self.started.fetch_add(1, Ordering::Relaxed);
        Handling { method: self.clone(), begun: Instant::now(), code: Code::Cancelled }
    }

    /// Counts messages that came on a stream.
    pub(super) fn received(&self, messages: u64) {
        self.received.fetch_add(messages, Ordering::Relaxed);
    }

    /// Counts messages that went out on a stream.
    pub(super) fn sent(&self, messages: u64) {
        self.sent.fetch_add(messages, Ordering::Relaxed);
    }

    /// Messages that came and went. A call that is no stream has one request, and one answer if it went well.
    fn messages(&self) -> (u64, u64) {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        if self.streams() { (load(&self.received), load(&self.sent)) } else { (load(&self.started), load(&self.handled[0])) }
    }

    /// True when the outcome stands at the end of a stream.
    pub(super) fn streams(&self) -> bool {
        self.kind != "unary"
    }
}

/// A call that is under way. Its outcome is counted when this is dropped; that is all that a client hears who goes away before.
pub(super) struct Handling {
    pub(super) method: Arc<Method>,
    begun: Instant,
    pub(super) code: Code,
}

impl Handling {
    /// The call has its outcome.
    pub(super) fn end(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        if let Some(count) = self.method.handled.get(self.code as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.method.handling.record(self.begun.elapsed());
    }
}

/// How one of the checks behind `/livez` and `/readyz` went so far.
#[derive(Clone, Copy, Debug, Default)]
struct CheckCounts {
    well: bool,
    successes: u64,
    errors: u64,
}

/// Streams that clients can break off.
#[derive(Clone, Copy, Debug)]
pub(super) enum StreamApi {
    Watch,
    LeaseKeepAlive,
}

/// What the client ports of one server count together.
#[derive(Debug)]
pub struct Metrics {
    methods: HashMap<String, Arc<Method>>,
    pub(super) proposals_pending: AtomicU64,
    pub(super) proposals_failed: AtomicU64,
    /// Bytes from and to clients, TLS excluded.
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    /// Outcomes of `/health`.
    health_successes: AtomicU64,
    health_failures: AtomicU64,
    /// By page and name.
    checks: Mutex<BTreeMap<(&'static str, &'static str), CheckCounts>>,
    /// Streams that ended without an end from the client, by [`StreamApi`].
    stream_failures: [AtomicU64; 2],
    /// Open Watch streams, and events that were given to such.
    watch_streams: AtomicU64,
    pub(super) watch_events: AtomicU64,
    /// The members' connections to each other.
    traffic: Arc<Traffic>,
    /// The member's own.
    pub(super) member: SharedStats,
    /// The process's figures in Prometheus' text format, from whoever may read files.
    pub(super) process: fn() -> String,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new(SharedStats::default(), Arc::default(), String::new)
    }
}

impl Metrics {
    /// Counts of nothing yet. `process` yields the process's own figures.
    #[must_use]
    pub fn new(member: SharedStats, traffic: Arc<Traffic>, process: fn() -> String) -> Self {
        let mut methods = HashMap::new();
        for (service, name, client_streams, server_streams) in pb::METHODS {
            let kind = match (client_streams, server_streams) {
                (false, false) => "unary",
                (false, true) => "server_stream",
                (true, false) => "client_stream",
                (true, true) => "bidi_stream",
            };
            let counts = Method {
                service,
                name,
                kind,
                started: AtomicU64::new(0),
                handled: Default::default(),
                handling: Histogram::new(HANDLING_BOUNDS_US),
                received: AtomicU64::new(0),
                sent: AtomicU64::new(0),
            };
            methods.insert(format!("/{service}/{name}"), Arc::new(counts));
        }
        Self {
            methods,
            proposals_pending: AtomicU64::new(0),
            proposals_failed: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            health_successes: AtomicU64::new(0),
            health_failures: AtomicU64::new(0),
            checks: Mutex::default(),
            stream_failures: Default::default(),
            watch_streams: AtomicU64::new(0),
            watch_events: AtomicU64::new(0),
            traffic,
            member,
            process,
        }
    }

    /// How many calls have ended so far, and how long they took together: ranges, puts and deletes, transactions.
    #[must_use]
    pub fn key_calls(&self) -> [(u64, Duration); 3] {
        [&["Range"][..], &["Put", "DeleteRange"], &["Txn"]].map(|names| {
            let views = names.iter().filter_map(|name| self.method(&format!("/etcdserverpb.KV/{name}"))).map(|m| m.handling.view());
            views.fold((0, Duration::ZERO), |(calls, took), view| (calls + view.count, took + Duration::from_secs_f64(view.sum_s)))
        })
    }

    /// Counts a look at `/health`.
    pub(super) fn health_checked(&self, well: bool) {
        let count = if well { &self.health_successes } else { &self.health_failures };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a check of `page`, `livez` or `readyz`.
    pub(super) fn checked(&self, page: &'static str, name: &'static str, well: bool) {
        let mut checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = checks.entry((page, name)).or_default();
        counts.well = well;
        *(if well { &mut counts.successes } else { &mut counts.errors }) += 1;
    }

    /// Counts a client's stream that broke off.
    pub(super) fn stream_failed(&self, api: StreamApi) {
        self.stream_failures[api as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The counts of the method at `path`, as in a request's URL.
    pub(super) fn method(&self, path: &str) -> Option<&Arc<Method>> {
        self.methods.get(path)
    }
}

/// A Watch stream, counted until it is dropped.
pub(super) struct OpenStream(Arc<Metrics>);

impl OpenStream {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        metrics.watch_streams.fetch_add(1, Ordering::Relaxed);
        Self(metrics)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.watch_streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The page.
pub(super) fn page(api: &Api) -> String {
    let mut page = Page::default();
    let metrics = &api.settings().metrics;
    server(&mut page, api, metrics);
    store(&mut page, api);
    watches(&mut page, metrics);
    page.histogram("etcd_disk_wal_fsync_duration_seconds", "Time to make a batch of log entries durable.", metrics.member.log_write.view());
    page.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Time to sync one part of a store checkpoint. Requests do not wait for it.",
        api.handle().store().syncs(),
    );
    page.histogram("brickraft_checkpoint_duration_seconds", "Duration of store checkpoints.", metrics.member.checkpoint.view());
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    // A gauge in etcd as well.
    page.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", load(&metrics.member.log_bytes));
    peers(&mut page, api, metrics);
    page.counter("etcd_network_client_grpc_received_bytes_total", "Bytes received from clients.", load(&metrics.received_bytes));
    page.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients.", load(&metrics.sent_bytes));
    calls(&mut page, metrics);
    page.into_text() + &(metrics.process)()
}

fn server(page: &mut Page, api: &Api, metrics: &Metrics) {
    let status = api.0.status.borrow().clone();
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    page.gauge("etcd_server_has_leader", "Whether a leader is known. 1 is known, 0 is not.", status.leader.is_some());
    page.gauge("etcd_server_is_leader", "Whether this member leads. 1 if it does, 0 otherwise.", status.is_leader());
    page.gauge("etcd_server_is_learner", "Whether this member is a learner. 1 if it is, 0 otherwise.", status.is_learner);
    page.gauge("brickraft_store_disk_stalled", "1 while the data directory's disk hangs or refuses writes, else 0.", status.disk_stalled);
    page.counter("brickraft_store_disk_stalls_total", "Times that the data directory's disk stalled.", load(&metrics.member.disk_stalls));
    page.counter("etcd_server_leader_changes_seen_total", "Changes of leader that this member saw.", load(&metrics.member.leader_changes));
    // The status is shown when something else changes in it.
    let committed = load(&metrics.member.committed).max(status.committed.0);
    let applied = load(&metrics.member.applied).max(status.applied.0);
    page.gauge("etcd_server_proposals_committed_total", "Index of the last committed log entry.", committed);
    page.gauge("etcd_server_proposals_applied_total", "Index of the last applied log entry.", applied);
    page.gauge("etcd_server_proposals_pending", "Pending proposals of this member's clients.", load(&metrics.proposals_pending));
    page.counter("etcd_server_proposals_failed_total", "Proposals that failed or timed out.", load(&metrics.proposals_failed));
    let figures = &metrics.member;
    page.counter("etcd_server_learner_promote_successes", "Learners promoted while this member leads.", load(&figures.learners_promoted));
    page.counter(
        "etcd_server_heartbeat_send_failures_total",
        "Heartbeats that were sent more than an interval late, as the leader.",
        load(&figures.late_heartbeats),
    );
    page.counter("etcd_server_slow_apply_total", "Entries applied in a batch that took more than 100 ms.", load(&figures.slow_applies));
    page.counter("etcd_server_slow_read_indexes_total", "Linearizable reads that timed out.", load(&figures.reads_late));
    page.counter("etcd_server_read_indexes_failed_total", "Linearizable reads that failed otherwise.", load(&figures.reads_failed));
    page.counter("etcd_server_health_success", "Successful /health checks.", load(&metrics.health_successes));
    page.counter("etcd_server_health_failures", "Failed /health checks.", load(&metrics.health_failures));
    checks(page, metrics);
    // 0 would be a quota that is always exceeded, for those who compare.
    let quota = Some(api.settings().quota_bytes).filter(|quota| *quota > 0).map_or(f64::INFINITY, |quota| quota as f64);
    page.gauge("etcd_server_quota_backend_bytes", "The store's quota in bytes; +Inf without a limit.", quota);
    let mut info = |name, help, label, value: &str| page.gauges(name, help, [(labels(&[(label, value)]), 1)]);
    info("etcd_server_id", "This member's id, in hexadecimal.", "server_id", &hex(status.id));
    info("etcd_server_version", "The etcd version whose API is implemented.", "server_version", &api.settings().version);
    info("etcd_cluster_version", "The etcd version without its patch level.", "cluster_version", api.settings().minor_version());
}

fn hex(id: NodeId) -> String {
    format!("{:x}", id.0)
}

fn checks(page: &mut Page, metrics: &Metrics) {
    let checks = metrics.checks.lock().unwrap_or_else(PoisonError::into_inner).clone();
    if checks.is_empty() {
        return;
    }
    let last = checks.iter().map(|((page, name), counts)| (labels(&[("name", name), ("type", page)]), counts.well));
    page.gauges("etcd_server_healthcheck", "The last outcome of each check of /livez and /readyz. 1 is success, 0 is failure.", last);
    let all = checks.iter().flat_map(|((page, name), counts)| {
        let with = |status| labels(&[("name", name), ("status", status), ("type", page)]);
        [(with("success"), counts.successes), (with("error"), counts.errors)]
    });
    page.counters("etcd_server_healthchecks_total", "Checks of /livez and /readyz.", all);
}

fn store(page: &mut Page, api: &Api) {
    let store = api.handle().store();
    let sizes = store.sizes();
    page.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the store in bytes.", sizes.file_bytes);
    page.gauge("etcd_debugging_mvcc_db_total_size_in_bytes", "Size of the store in bytes.", sizes.file_bytes);
    page.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the store that are in use.", sizes.in_use_bytes);
    let tally = store.tally();
    for (what, help, count) in [
        ("put", "Puts applied.", tally.puts),
        ("delete", "Delete requests applied, and keys deleted with their lease.", tally.deletes),
        ("range", "Ranges read, including comparisons in transactions.", tally.ranges),
        ("txn", "Transactions of more than one operation.", tally.txns),
    ] {
        page.counter(&format!("etcd_mvcc_{what}_total"), help, count);
        page.counter(&format!("etcd_debugging_mvcc_{what}_total"), help, count);
    }
    page.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values that were put.", tally.put_bytes);
    page.gauge("etcd_mvcc_db_open_read_transactions", "Checkpoints of the store that are open for reading.", store.open_reads());
    page.gauge("etcd_debugging_auth_revision", "The revision of users and roles.", store.auth().revision());
    page.counter("etcd_debugging_lease_granted_total", "Leases granted.", tally.leases_granted);
    page.counter("etcd_debugging_lease_revoked_total", "Leases revoked or expired.", tally.leases_revoked);
    let member = &api.settings().metrics.member;
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    page.counter("etcd_debugging_lease_renewed_total", "Leases renewed while this member leads.", load(&member.leases_renewed));
    page.counter("etcd_debugging_server_lease_expired_total", "Leases that expired while this member leads.", load(&member.leases_expired));
    page.histogram("etcd_debugging_lease_ttl_total", "TTLs of granted leases, in seconds.", member.lease_ttls.0.view());
    page.gauge("etcd_debugging_mvcc_current_revision", "The current revision.", store.revision(Keyspace::User).0);
    page.gauge("etcd_debugging_mvcc_keys_total", "Keys.", store.user_keys());
    page.gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction.", store.compact_revision(Keyspace::User).0);
}

fn watches(page: &mut Page, metrics: &Metrics) {
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    let member = &metrics.member;
    page.gauge("etcd_debugging_mvcc_watch_stream_total", "Open Watch streams.", load(&metrics.watch_streams));
    page.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", load(&member.watchers));
    page.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that lag behind.", load(&member.slow_watchers));
    page.gauge("etcd_debugging_mvcc_pending_events_total", "Events waiting to be sent.", load(&member.pending_events));
    page.counter("etcd_debugging_mvcc_events_total", "Events sent to Watch streams.", load(&metrics.watch_events));
}

fn peers(page: &mut Page, api: &Api, metrics: &Metrics) {
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    let peers = metrics.traffic.peers();
    if peers.is_empty() {
        return;
    }
    let of = |label, count: fn(&PeerTraffic) -> &AtomicU64| -> Vec<(Labels, u64)> {
        peers.iter().map(|(id, peer)| (vec![(label, hex(*id))], load(count(peer)))).collect()
    };
    page.counters("etcd_network_peer_sent_bytes_total", "Bytes sent to peers.", of("To", |peer| &peer.sent_bytes));
    page.counters("etcd_network_peer_sent_failures_total", "Messages to peers that were lost.", of("To", |peer| &peer.send_failures));
    page.counters("etcd_network_peer_received_bytes_total", "Bytes received from peers.", of("From", |peer| &peer.received_bytes));
    let pair = |id: &NodeId| vec![("Local", format!("{:x}", api.0.member_id)), ("Remote", hex(*id))];
    page.gauges("etcd_network_known_peers", "The other members.", peers.iter().map(|(id, _)| (pair(id), 1)));
    let lost = peers.iter().map(|(id, peer)| (pair(id), load(&peer.disconnections)));
    page.counters("etcd_network_disconnected_peers_total", "Connections to peers that were lost.", lost);
    let active = peers.iter().map(|(id, peer)| (pair(id), peer.connected.load(Ordering::Relaxed)));
    page.gauges("etcd_network_active_peers", "Whether the connection to a peer is open.", active);
    let mut round_trips = metrics.member.round_trips.views();
    round_trips.retain(|(id, _)| peers.iter().any(|(peer, _)| peer == id));
    if !round_trips.is_empty() {
        page.histograms(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time of heartbeats, measured while this member leads.",
            round_trips.into_iter().map(|(id, view)| (vec![("To", hex(id))], view)),
        );
    }
}

fn calls(page: &mut Page, metrics: &Metrics) {
    let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
    let mut methods: Vec<&Arc<Method>> = metrics.methods.values().collect();
    methods.sort_by_key(|m| (m.service, m.name));
    let of = |m: &Method| labels(&[("grpc_method", m.name), ("grpc_service", m.service), ("grpc_type", m.kind)]);
    page.counters("grpc_server_started_total", "Calls started on the server.", methods.iter().map(|m| (of(m), load(&m.started))));
    let times = methods.iter().map(|m| (of(m), m.handling.view())).filter(|(_, view)| view.count > 0);
    page.histograms("grpc_server_handling_seconds", "Duration of calls. Methods that were never called are omitted.", times);
    let failures = [(StreamApi::Watch, "watch"), (StreamApi::LeaseKeepAlive, "lease-keepalive")]
        .map(|(api, name)| (labels(&[("API", name), ("Type", "receive")]), load(&metrics.stream_failures[api as usize])));
    page.counters("etcd_network_server_stream_failures_total", "Streams that clients aborted.", failures);
    page.counters("grpc_server_msg_received_total", "Messages received from clients.", methods.iter().map(|m| (of(m), m.messages().0)));
    page.counters("grpc_server_msg_sent_total", "Messages sent to clients.", methods.iter().map(|m| (of(m), m.messages().1)));
    let handled = methods.iter().flat_map(|m| {
        // What never happened is shown for OK alone: all codes of all methods are a long page.
        let shown = CODES.into_iter().zip(m.handled.iter().map(load)).filter(|(code, count)| *count > 0 || *code == "OK");
        shown.map(move |(code, count)| ([labels(&[("grpc_code", code)]), of(m)].concat(), count))
    });
    page.counters("grpc_server_handled_total", "Calls completed on the server, successfully or not.", handled);
}
