//! What a peer port says to those who speak HTTP: scripts and dashboards ask etcd's peer ports for the version and the members. It only
//! tells; nobody is let in by it.

use crate::etcd_version::{ETCD_VERSION, versions};
use crate::stream::Stream;
use brickraft_engine::raft::{MemberInfo, Membership};
use brickraft_engine::types::NodeId;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde::Serialize;
use std::convert::Infallible;
use std::error::Error;
use std::future::ready;
use std::io::Cursor;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;

/// Whoever has no answer after so long gets none.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });
/// What is kept of a request at most: hyper takes no less.
const REQUEST_BYTES_MAX: usize = 8192;
/// Requests at once on a connection of HTTP/2.
const STREAMS_MAX: u32 = 4;

/// True for the first bytes of a connection on which HTTP is spoken, plainly or as version 2.
pub(crate) fn is_http(first: [u8; 8]) -> bool {
    [&b"GET "[..], b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"OPTIONS ", b"PATCH ", b"PRI * "].iter().any(|m| first.starts_with(m))
}

/// A member as etcd shows it there.
#[derive(Serialize)]
struct Member<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'a [String],
}

impl<'a> Member<'a> {
    fn of(membership: &'a Membership, id: NodeId) -> Option<Self> {
        let MemberInfo { name, peer_urls, client_urls } = membership.info(id)?;
        Some(Self { id: id.0, peer_urls, is_learner: membership.learners.contains_key(&id), name, client_urls })
    }
}

type Page = Response<Full<Bytes>>;

fn page(status: StatusCode, kind: &'static str, text: impl Into<Bytes>) -> Page {
    let mut page = Response::new(Full::new(text.into()));
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    page
}

fn answer<B>(request: &Request<B>, cluster_id: u64, membership: &Membership) -> Page {
    const JSON: &str = "application/json";
    const TEXT: &str = "text/plain; charset=utf-8";
    let path = request.uri().path();
    if !matches!(path, "/version" | "/members") {
        return page(StatusCode::NOT_FOUND, TEXT, "404 page not found\n");
    }
    if request.method() != Method::GET {
        let mut refused = page(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
        refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return refused;
    }
    if path == "/version" {
        return page(StatusCode::OK, JSON, versions(ETCD_VERSION));
    }
    let mut members: Vec<_> = membership.ids().filter_map(|id| Member::of(membership, id)).collect();
    members.sort_by_key(|member| member.id);
    let mut page = page(StatusCode::OK, JSON, serde_json::to_string(&members).expect("plain data") + "\n");
    let id = HeaderValue::try_from(format!("{cluster_id:x}")).expect("digits");
    page.headers_mut().insert("x-etcd-cluster-id", id);
    page
}

/// Answers the requests of a connection that began with `first`.
pub(crate) async fn serve(
    first: [u8; 8],
    stream: Stream,
    cluster_id: u64,
    membership: Membership,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (read, write) = tokio::io::split(stream);
    let whole = tokio::io::join(Cursor::new(first).chain(read), write);
    let answers = service_fn(move |request: Request<Incoming>| ready(Ok::<_, Infallible>(answer(&request, cluster_id, &membership))));
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http1().max_buf_size(REQUEST_BYTES_MAX).keep_alive(false);
    http.http2().max_header_list_size(REQUEST_BYTES_MAX as u32).max_concurrent_streams(STREAMS_MAX);
    tokio::time::timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(whole), answers)).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::UnixStream;

    fn membership() -> Membership {
        let info = |name: &str, port| MemberInfo {
            name: name.into(),
            peer_urls: vec![format!("http://a:{port}")],
            client_urls: if name.is_empty() { Vec::new() } else { vec!["http://a:1".into()] },
        };
        Membership { voters: [(NodeId(7), info("x", 2))].into(), learners: [(NodeId(5), info("", 3))].into() }
    }

    /// What is said to `request`, and how long it took.
    async fn ask(request: &[u8]) -> (String, Duration) {
        let (mut ours, theirs) = UnixStream::pair().expect("sockets");
        let began = std::time::Instant::now();
        let first = request[..8].try_into().expect("eight bytes");
        assert!(is_http(first));
        let served = serve(first, Stream::Unix(theirs), 0xab, membership());
        let asked = async {
            // Who is refused in the middle may find the connection reset.
            let _ = ours.write_all(&request[8..]).await;
            let mut answer = Vec::new();
            let _ = ours.read_to_end(&mut answer).await;
            String::from_utf8_lossy(&answer).into_owned()
        };
        let (_, answer) = tokio::join!(served, asked);
        (answer, began.elapsed())
    }

    #[tokio::test]
    async fn etcds_pages() {
        let (members, _) = ask(b"GET /members HTTP/1.1\r\nHost: a\r\n\r\n").await;
        let (head, body) = members.split_once("\r\n\r\n").expect("a head");
        assert!(head.starts_with("HTTP/1.1 200") && head.contains("x-etcd-cluster-id: ab") && head.contains("application/json"), "{head}");
        let learner = r#"{"id":5,"peerURLs":["http://a:3"],"isLearner":true}"#;
        let voter = r#"{"id":7,"peerURLs":["http://a:2"],"name":"x","clientURLs":["http://a:1"]}"#;
        assert_eq!(body, format!("[{learner},{voter}]\n"));
        assert!(ask(b"GET /version HTTP/1.0\r\n\r\n").await.0.ends_with(&versions(ETCD_VERSION)));
        for (request, said) in [
            (&b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n"[..], "HTTP/1.1 404 Not Found\r\n"),
            (b"POST /members HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", "HTTP/1.1 405 Method Not Allowed\r\n"),
            (b"GET nonsense\r\n\r\n", "HTTP/1.1 400 Bad Request\r\n"),
        ] {
            let (answer, _) = ask(request).await;
            assert!(answer.starts_with(said), "{answer}");
        }
        assert!(!is_http(crate::frame::Preface::Member.bytes()));
    }

    #[tokio::test]
    async fn nobody_stays() {
        // A head without an end, and one that never goes on.
        let endless = [b"GET / HTTP/1.1\r\nx: ", &[b'x'; 2 * REQUEST_BYTES_MAX][..]].concat();
        assert!(ask(&endless).await.0.starts_with("HTTP/1.1 431"));
        let (said, took) = ask(b"GET / HTTP/1.1\r\n").await;
        assert!(said.is_empty() && took >= CONNECTION_TIMEOUT, "{said} {took:?}");
    }
}
