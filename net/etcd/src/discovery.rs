//! How founders of a cluster find each other: by a list that an etcd keeps for them, through its v2 API (`--discovery`) or its
//! v3 API (`--discovery-token`).

use crate::pb::etcdserverpb::kv_client::KvClient;
use crate::pb::etcdserverpb::{PutRequest, RangeRequest};
use brickraft_net_transport::stream::Stream;
use brickraft_net_transport::tcp;
use brickraft_net_transport::tls::Connector;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use std::time::Duration;
use thiserror::Error;
use tonic::transport::{Channel, Endpoint};

/// The largest answer of the v2 API that is read.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Founders that a list may ask for.
const SIZE_MAX: usize = 64;
/// Where the v3 API has the lists.
const REGISTRY: &str = "/_etcd/registry";

/// Why there is no list.
#[derive(Debug, Error)]
pub enum DiscoveryError {
    /// Nobody ever said how many there are to be.
    #[error("{0}: size key not found: set the expected cluster size under the discovery token")]
    SizeNotFound(String),
    /// Not a number that a cluster can have.
    #[error("{0}: size key is bad: {1:?} is not a number from 1 to {SIZE_MAX}")]
    BadSize(String, String),
    /// The service refuses.
    #[error("{0}: the discovery service says {1}")]
    Refused(String, String),
    /// The service does not answer, which may change.
    #[error("{0}: the discovery service does not answer: {1}")]
    Silent(String, String),
}

/// A place where a list is kept.
#[derive(Clone, Debug)]
pub struct Registry {
    /// `host:port`.
    pub address: String,
    /// What speaks TLS, where it does.
    pub tls: Option<Connector>,
    /// Which list.
    pub list: List,
    /// How long a request may take.
    pub timeout: Duration,
}

/// A list, by how it is spoken to.
#[derive(Clone, Debug)]
pub enum List {
    /// The path of the list's URL.
    V2(String),
    /// The token.
    V3(String),
}

/// One of the founders: when it came, its key, and `name=url`.
type Founder = (i64, String, String);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Node {
    key: String,
    value: String,
    created_index: i64,
    nodes: Vec<Node>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Answer {
    node: Node,
    message: String,
    cause: String,
}

impl Registry {
    fn name(&self) -> String {
        match &self.list {
            List::V2(path) => format!("{}{path}", self.address),
            List::V3(token) => format!("{} (token {token})", self.address),
        }
    }

    fn silent(&self, e: impl std::fmt::Display) -> DiscoveryError {
        DiscoveryError::Silent(self.name(), e.to_string())
    }

    async fn connect(self) -> std::io::Result<TokioIo<Stream>> {
        let stream = Stream::Tcp(tcp::connect(&self.address).await?);
        Ok(TokioIo::new(match &self.tls {
            Some(tls) => tls.connect(&self.address, stream).await?,
            None => stream,
        }))
    }

    async fn within<T>(&self, work: impl Future<Output = Result<T, DiscoveryError>>) -> Result<T, DiscoveryError> {
        tokio::time::timeout(self.timeout, work).await.unwrap_or_else(|_| Err(self.silent(format!("within {:?}", self.timeout))))
    }

    /// How many founders there are to be, and those who are there, in the order in which they came.
    ///
    /// # Errors
    /// The service's.
    pub async fn founders(&self) -> Result<(usize, Vec<(String, String)>), DiscoveryError> {
        let (size, mut founders) = self
            .within(async {
                match &self.list {
                    List::V2(path) => self.founders_v2(path).await,
                    List::V3(token) => self.founders_v3(token).await,
                }
            })
            .await?;
        let size = size.ok_or_else(|| DiscoveryError::SizeNotFound(self.name()))?;
        let count = size.trim().parse().ok().filter(|n| (1..=SIZE_MAX).contains(n));
        let count = count.ok_or_else(|| DiscoveryError::BadSize(self.name(), size))?;
        founders.sort();
        Ok((count, founders.into_iter().map(|(_, key, value)| (key, value)).collect()))
    }

    /// Puts a founder on the list; one that is there already stays as it is, and keeps its place.
    ///
    /// # Errors
    /// The service's.
    pub async fn register(&self, id: &str, value: &str) -> Result<(), DiscoveryError> {
        self.within(async {
            match &self.list {
                List::V2(path) => {
                    let form: String = value.bytes().map(|b| format!("%{b:02X}")).collect();
                    let path = format!("{path}/{id}?prevExist=false");
                    match self.ask(Method::PUT, &path, format!("value={form}")).await? {
                        (StatusCode::OK | StatusCode::CREATED | StatusCode::PRECONDITION_FAILED, _) => Ok(()),
                        (status, answer) => Err(self.refused(status, &answer)),
                    }
                }
                List::V3(token) => {
                    let key = format!("{REGISTRY}/{token}/members/{id}").into_bytes().into();
                    let put = PutRequest { key, value: value.as_bytes().to_vec().into(), ..Default::default() };
                    self.kv().await?.put(put).await.map(drop).map_err(|s| self.status(&s))
                }
            }
        })
        .await
    }

    fn refused(&self, status: StatusCode, answer: &Answer) -> DiscoveryError {
        let why = format!("{status}: {} {}", answer.message, answer.cause);
        if status.is_server_error() { self.silent(why) } else { DiscoveryError::Refused(self.name(), why) }
    }

    fn status(&self, status: &tonic::Status) -> DiscoveryError {
        match status.code() {
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown => self.silent(status.message()),
            _ => DiscoveryError::Refused(self.name(), status.message().to_owned()),
        }
    }

    async fn ask(&self, method: Method, path: &str, form: String) -> Result<(StatusCode, Answer), DiscoveryError> {
        let stream = self.clone().connect().await.map_err(|e| self.silent(e))?;
        let (mut requests, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(|e| self.silent(e))?;
        let request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(Full::new(Bytes::from(form)));
        let request = request.map_err(|e| DiscoveryError::Refused(self.name(), e.to_string()))?;
        let answer = async {
            let answer = requests.send_request(request).await.map_err(|e| self.silent(e))?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(|e| self.silent(e))?.to_bytes();
            match serde_json::from_slice(&body) {
                Ok(answer) => Ok((status, answer)),
                Err(_) if !status.is_success() => Ok((status, Answer::default())),
                Err(e) => Err(DiscoveryError::Refused(self.name(), format!("not a response of etcd's v2 API: {e}"))),
            }
        };
        tokio::pin!(answer);
        tokio::select! {
            biased;
            answer = &mut answer => answer,
            // The connection may end with the answer.
            _ = connection => answer.await,
        }
    }

    async fn founders_v2(&self, path: &str) -> Result<(Option<String>, Vec<Founder>), DiscoveryError> {
        let size = match self.ask(Method::GET, &format!("{path}/_config/size"), String::new()).await? {
            (StatusCode::OK, answer) => answer.node.value,
            (StatusCode::NOT_FOUND, _) => return Ok((None, Vec::new())),
            (status, answer) => return Err(self.refused(status, &answer)),
        };
        let nodes = match self.ask(Method::GET, path, String::new()).await? {
            (StatusCode::OK, answer) => answer.node.nodes,
            (status, answer) => return Err(self.refused(status, &answer)),
        };
        let key = |node: &Node| node.key.rsplit('/').next().unwrap_or_default().to_owned();
        // What is hidden is not listed.
        let founders = nodes.into_iter().map(|node| (node.created_index, key(&node), node.value)).collect();
        Ok((Some(size), founders))
    }

    async fn kv(&self) -> Result<KvClient<Channel>, DiscoveryError> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).map_err(|e| self.silent(e))?;
        let this = self.clone();
        let channel = endpoint.connect_with_connector(tower::service_fn(move |_| this.clone().connect())).await;
        Ok(KvClient::new(channel.map_err(|e| self.silent(std::error::Error::source(&e).unwrap_or(&e)))?))
    }

    async fn founders_v3(&self, token: &str) -> Result<(Option<String>, Vec<Founder>), DiscoveryError> {
        let mut kv = self.kv().await?;
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let size = RangeRequest { key: format!("{REGISTRY}/{token}/_config/size").into_bytes().into(), ..Default::default() };
        let size = kv.range(size).await.map_err(|s| self.status(&s))?.into_inner().kvs;
        let prefix = format!("{REGISTRY}/{token}/members/");
        // '0' follows '/'.
        let end = format!("{REGISTRY}/{token}/members0");
        let all = RangeRequest { key: prefix.clone().into_bytes().into(), range_end: end.into_bytes().into(), ..Default::default() };
        let all = kv.range(all).await.map_err(|s| self.status(&s))?.into_inner().kvs;
        let founder = |kv: &crate::pb::mvccpb::KeyValue| {
            let key = text(&kv.key).strip_prefix(&prefix).unwrap_or_default().to_owned();
            (kv.create_revision, key, text(&kv.value))
        };
        Ok((size.first().map(|kv| text(&kv.value)), all.iter().map(founder).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    /// Answers one request after the other as etcd's v2 API did; what was asked.
    async fn serve(listener: TcpListener, answers: &[(u16, &str)]) -> Vec<String> {
        let mut asked = Vec::new();
        for (status, body) in answers {
            let (mut stream, _) = listener.accept().await.expect("accept");
            let mut request = vec![0; 4096];
            let length = stream.read(&mut request).await.expect("read");
            let answer = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(answer.as_bytes()).await.expect("write");
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            asked.push(request.lines().next().unwrap_or_default().to_owned());
        }
        asked
    }

    #[tokio::test]
    async fn a_list_of_the_v2_api() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("an address").to_string();
        let registry = Registry { address, tls: None, list: List::V2("/v2/keys/t".into()), timeout: Duration::from_secs(20) };
        let size = r#"{"action":"get","node":{"key":"/t/_config/size","value":"3","createdIndex":4}}"#;
        let nodes = r#"{"action":"get","node":{"key":"/t","dir":true,"nodes":[{"key":"/t/b","value":"m2=http://b:1","createdIndex":9},
            {"key":"/t/a","value":"m1=http://a:1","createdIndex":12}],"createdIndex":4}}"#;
        let there = r#"{"errorCode":105,"message":"Key already exists","cause":"/t/a","index":12}"#;
        let missing = r#"{"errorCode":100,"message":"Key not found","cause":"/t/_config/size","index":3}"#;
        let answers = [(200, size), (200, nodes), (412, there), (404, missing), (200, "<html>"), (503, "")];
        let asks = async {
            let (size, founders) = registry.founders().await.expect("a list");
            // In the order in which they came.
            assert_eq!((size, founders[0].1.as_str(), founders[1].0.as_str()), (3, "m2=http://b:1", "a"));
            registry.register("a", "m1=http://a:1").await.expect("there already");
            assert!(matches!(registry.founders().await, Err(DiscoveryError::SizeNotFound(_))));
            assert!(matches!(registry.founders().await, Err(DiscoveryError::Refused(..))));
            assert!(matches!(registry.founders().await, Err(DiscoveryError::Silent(..))));
        };
        let (asked, ()) = tokio::join!(serve(listener, &answers), asks);
        assert_eq!(asked[0], "GET /v2/keys/t/_config/size HTTP/1.1");
        assert_eq!(asked[2], "PUT /v2/keys/t/a?prevExist=false HTTP/1.1");
    }
}
