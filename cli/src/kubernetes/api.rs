//! Reads and changes Secrets in the pod's namespace, as its service account.

use crate::endpoint::block_on;
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_management::address::bracketed;
use brickraft_management::protocol::ANSWER_TIMEOUT;
use brickraft_net::stream::Stream;
use brickraft_net::tcp;
use brickraft_net::tls::{Connector, Trust};
use http_body_util::{BodyExt, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// A Secret holds up to 1 MiB, in base64.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

pub(super) fn get_secret(name: &str) -> Result<Value> {
    call(Method::GET, name, String::new())
}

/// Applies a JSON merge patch.
pub(super) fn patch_secret(name: &str, patch: &Value) -> Result<Value> {
    call(Method::PATCH, name, patch.to_string())
}

/// Reads the account's files each time, because kubelet renews the token.
fn call(method: Method, secret: &str, body: String) -> Result<Value> {
    let read = |name| std::fs::read_to_string(format!("{ACCOUNT}/{name}")).with_context(|| format!("read {ACCOUNT}/{name}"));
    let variable = |name| std::env::var(name).context(name);
    let address = format!("{}:{}", bracketed(&variable("KUBERNETES_SERVICE_HOST")?), variable("KUBERNETES_SERVICE_PORT")?);
    let tls = Connector::for_protocol(b"http/1.1", &Trust::Pem(read("ca.crt")?.into()), None)?;
    let request = Request::builder()
        .method(method)
        .uri(format!("/api/v1/namespaces/{}/secrets/{secret}?fieldManager=brickraft", read("namespace")?.trim()))
        .header(HOST, &address)
        .header(AUTHORIZATION, format!("Bearer {}", read("token")?.trim()))
        .header(CONTENT_TYPE, "application/merge-patch+json")
        .body(body)?;
    block_on(async { tokio::time::timeout(ANSWER_TIMEOUT, send(&address, &tls, request)).await? })
        .with_context(|| format!("the Secret {secret} at {address}"))
}

async fn send(address: &str, tls: &Connector, request: Request<String>) -> Result<Value> {
    let stream = tls.connect(address, Stream::Tcp(tcp::connect(address).await?)).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|e| anyhow!(e))?.to_bytes();
    ensure!(head.status.is_success(), "{}: {}", head.status, String::from_utf8_lossy(&body).trim());
    Ok(serde_json::from_slice(&body)?)
}
