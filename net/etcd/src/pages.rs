//! The plain HTTP pages: `/metrics`, `/version`, and the health checks of etcd and of Kubernetes' kubelet.

use super::{Api, metrics};
use brickraft_engine::kv::types::{Keyspace, RangeRequest};
use bytes::Bytes;
use http_body_util::Full;
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, header};

/// A health check that takes longer has failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// What a page says.
struct Page {
    status: StatusCode,
    kind: &'static str,
    text: String,
}

pub(super) fn response(status: StatusCode, kind: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// True for what [`serve`] knows.
pub(super) fn is_page(path: &str) -> bool {
    let first = path.strip_prefix('/').unwrap_or(path).split('/').next().unwrap_or_default();
    matches!(first, "metrics" | "version" | "health" | "livez" | "readyz")
}

pub(super) async fn serve(api: Api, request: Request<Body>) -> Response<Body> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut refused = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
        refused.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
        return refused;
    }
    let query = Query(request.uri().query().unwrap_or_default());
    let page = match request.uri().path() {
        "/metrics" => Page { status: StatusCode::OK, kind: brickraft_net_transport::prometheus::CONTENT_TYPE, text: metrics::page(&api) },
        "/version" => Page { status: StatusCode::OK, kind: JSON, text: super::versions(&api.settings().version) },
        "/health" => health(&api, &query).await,
        path => match checks(path) {
            Some(wanted) => probe(&api, &query, &wanted).await,
            None => Page { status: StatusCode::NOT_FOUND, kind: TEXT, text: "404 page not found\n".into() },
        },
    };
    response(page.status, page.kind, page.text)
}

/// A URL's query, `name=value&name=value`; what we look for needs no escapes.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn all(&self, name: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.0.split('&').filter_map(move |pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (key == name).then_some(value)
        })
    }

    fn has(&self, name: &'a str) -> bool {
        self.all(name).next().is_some()
    }
}

/// One check, by the name that it has in `/readyz?verbose`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    LinearizableRead,
    NonLearner,
    SerializableRead,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, api: &Api) -> Result<(), String> {
        match self {
            Self::DataCorruption => match api.alarms().iter().find(|a| **a == "CORRUPT") {
                Some(alarm) => Err(format!("alarm activated: {alarm}")),
                None => Ok(()),
            },
            Self::SerializableRead => read(api, true).await,
            Self::LinearizableRead => read(api, false).await,
            Self::NonLearner if api.0.status.borrow().is_learner => Err("not supported for learner".into()),
            Self::NonLearner => Ok(()),
        }
    }
}

/// Reads a key that nobody has.
async fn read(api: &Api, serializable: bool) -> Result<(), String> {
    if api.0.status.borrow().stopped.is_some() {
        return Err("server is stopping".into());
    }
    let request = RangeRequest { key: Bytes::from_static(b"\0health"), limit: 1, ..Default::default() };
    if !serializable && api.0.status.borrow().disk_stalled {
        return Err("disk stalled".into());
    }
    let read = async {
        if !serializable {
            api.published().await;
        } else if api.handle().store().may_block() {
            // A member that applies a large request is alive, and must not be restarted for it.
            return Ok(());
        }
        api.handle().range(Keyspace::User, &request, serializable).await.map(drop)
    };
    match tokio::time::timeout(CHECK_TIMEOUT, read).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) => Err(format!("range error: {e}")),
        Err(_) => Err("range error: request timed out".into()),
    }
}

async fn health(api: &Api, query: &Query<'_>) -> Page {
    let alarms = api.alarms();
    let alarm = alarms.iter().find(|alarm| !query.all("exclude").any(|e| e == **alarm));
    let serializable = query.all("serializable").any(|v| v == "true");
    let reason = match alarm {
        Some(alarm) => format!("ALARM {alarm}"),
        None if !serializable && !api.has_leader() => "RAFT NO LEADER".into(),
        None => match read(api, serializable).await {
            Ok(()) => String::new(),
            Err(e) => e.replacen("range error", "RANGE ERROR", 1),
        },
    };
    let status = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let health = if reason.is_empty() { "true" } else { "false" };
    api.settings().metrics.health_checked(reason.is_empty());
    Page { status, kind: JSON, text: serde_json::json!({ "health": health, "reason": reason }).to_string() }
}

/// What a path asks for.
#[derive(Debug, PartialEq, Eq)]
struct Wanted {
    page: &'static str,
    checks: &'static [Check],
    /// One by its name: then nothing is excluded.
    one: bool,
}

/// The checks behind a path, in the order of their names.
fn checks(path: &str) -> Option<Wanted> {
    const LIVEZ: &[Check] = &[Check::SerializableRead];
    const READYZ: &[Check] = &[Check::DataCorruption, Check::LinearizableRead, Check::NonLearner, Check::SerializableRead];
    let (page, checks, rest) = match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
        (Some(rest), _) => ("livez", LIVEZ, rest),
        (_, Some(rest)) => ("readyz", READYZ, rest),
        _ => return None,
    };
    if matches!(rest, "" | "/") {
        return Some(Wanted { page, checks, one: false });
    }
    let place = checks.iter().position(|check| rest.strip_prefix('/') == Some(check.name()))?;
    Some(Wanted { page, checks: &checks[place..=place], one: true })
}

async fn probe(api: &Api, query: &Query<'_>, wanted: &Wanted) -> Page {
    let mut lines = String::new();
    let mut status = StatusCode::OK;
    for check in wanted.checks {
        let name = check.name();
        if !wanted.one && query.all("exclude").any(|excluded| excluded == name) {
            continue;
        }
        let outcome = check.run(api).await;
        api.settings().metrics.checked(wanted.page, name, outcome.is_ok());
        match outcome {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(e) => {
                status = StatusCode::SERVICE_UNAVAILABLE;
                lines += &format!("[-]{name} failed: {e}\n");
            }
        }
    }
    let text = match (status, query.has("verbose")) {
        (StatusCode::OK, true) => lines + "ok\n",
        (StatusCode::OK, false) => "ok\n".into(),
        _ => lines + "\n",
    };
    Page { status, kind: TEXT, text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_checks() {
        assert!(["/metrics", "/health", "/livez", "/readyz/data_corruption"].iter().all(|p| is_page(p)));
        assert!(!is_page("/etcdserverpb.KV/Range") && !is_page("/v3/kv/range") && !is_page("/"));
        assert_eq!(checks("/livez"), Some(Wanted { page: "livez", checks: &[Check::SerializableRead], one: false }));
        assert_eq!(checks("/readyz/").map(|wanted| wanted.checks.len()), Some(4));
        let one = Wanted { page: "readyz", checks: &[Check::LinearizableRead], one: true };
        assert_eq!(checks("/readyz/linearizable_read"), Some(one));
        assert!(["/livez/linearizable_read", "/livezz", "/x", "/readyz/x"].iter().all(|p| checks(p).is_none()));
    }

    #[test]
    fn queries_are_read() {
        let query = Query("serializable=true&exclude=NOSPACE&exclude=X&verbose");
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["NOSPACE", "X"]);
        assert!(query.has("verbose") && !query.has("verb"));
    }
}
