//! The gateway over a WebSocket, where a client can go on asking while it listens: each message that it sends is a line of the request's
//! body, and each line of the answer is a message. So etcd has it.

use super::{Gateway, PIECES_MAX, misdirected};
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};

/// After the last answer a client has so long to say that it has heard it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Browsers can send no token but as a "protocol", behind this one.
const BEARER: &str = "Bearer";

/// Whether a request is one for a WebSocket.
pub(super) fn asked(headers: &HeaderMap) -> bool {
    has_word(headers, &header::UPGRADE, "websocket")
}

fn has_word(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    let mut words = headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    words.any(|found| found.trim().eq_ignore_ascii_case(word))
}

/// The token among the protocols that a client offers: `Bearer, TOKEN`.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (first, token) = offered.split_once(',')?;
    if first.trim() != BEARER {
        return None;
    }
    HeaderValue::from_str(&format!("{BEARER} {}", token.trim())).ok()
}

/// Opens the WebSocket; `streams`: the method takes more than one request.
pub(super) fn open(gateway: Gateway, mut request: Request<Body>, streams: bool) -> Response<Body> {
    let headers = request.headers();
    let version = headers.get(header::SEC_WEBSOCKET_VERSION).is_some_and(|version| version == "13");
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| version) else {
        let mut refused = misdirected(StatusCode::BAD_REQUEST);
        refused.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return refused;
    };
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes()));
    let token = token(headers);
    let upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, _) = request.into_parts();
    parts.method = Method::POST;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let answer = response.headers_mut();
    answer.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    answer.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    answer.extend(accept.ok().map(|accept| (header::SEC_WEBSOCKET_ACCEPT, accept)));
    if let Some(token) = token {
        parts.headers.insert(header::AUTHORIZATION, token);
        answer.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    tokio::spawn(talk(gateway, parts, upgrade, streams));
    response
}

async fn talk(gateway: Gateway, parts: Parts, upgrade: OnUpgrade, streams: bool) {
    let upgraded = match upgrade.await {
        Ok(upgraded) => upgraded,
        Err(e) => return tracing::debug!(%e, "cannot open a WebSocket"),
    };
    let mut config = WebSocketConfig::default();
    config.max_message_size = Some(gateway.bytes_max);
    config.max_frame_size = Some(gateway.bytes_max);
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = socket.split();
    let (lines, body) = mpsc::channel::<Result<Frame<Bytes>, Status>>(PIECES_MAX);
    let mut lines = Some(lines);
    let hear = async {
        while let Some(Ok(message)) = from_client.next().await {
            let Some(open) = lines.as_ref().filter(|_| message.is_text() || message.is_binary()) else { continue };
            let line = BytesMut::from_iter(message.into_data().iter().chain(b"\n"));
            // A service that takes no more may still answer.
            if open.send(Ok(Frame::data(line.freeze()))).await.is_err() || !streams {
                lines = None;
            }
        }
    };
    let request = Request::from_parts(parts, Body::new(StreamBody::new(ReceiverStream::new(body))));
    let say = answer(gateway, request, &mut to_client);
    tokio::pin!(hear);
    tokio::select! {
        // The client is gone, and with it whoever would read the rest.
        () = &mut hear => {}
        () = say => {
            let _ = to_client.close().await;
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, hear).await;
        }
    }
}

type ToClient = futures_util::stream::SplitSink<WebSocketStream<TokioIo<Upgraded>>, Message>;

/// Sends the answer line by line.
async fn answer(gateway: Gateway, request: Request<Body>, to_client: &mut ToClient) {
    // In a box, since it is what may bring us here.
    let mut body = Box::pin(gateway.serve(request)).await.into_body();
    let mut rest = BytesMut::new();
    loop {
        let ended = match body.frame().await {
            Some(Ok(frame)) => {
                rest.extend(frame.into_data().into_iter().flatten());
                false
            }
            Some(Err(_)) | None => true,
        };
        while let Some(length) = rest.iter().position(|byte| *byte == b'\n').or((ended && !rest.is_empty()).then_some(rest.len())) {
            let line = rest.split_to(length).freeze();
            let _ = rest.split_to(rest.len().min(1));
            let Ok(text) = Utf8Bytes::try_from(line) else { continue };
            if to_client.send(Message::Text(text)).await.is_err() {
                return;
            }
        }
        if ended {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_client_says_of_itself() {
        let headers = |name: HeaderName, value: &'static str| HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
        assert!(asked(&headers(header::UPGRADE, "h2c, WebSocket")) && !asked(&headers(header::UPGRADE, "h2c")));
        let of = |value| token(&headers(header::SEC_WEBSOCKET_PROTOCOL, value));
        assert_eq!(of("Bearer, abc.1"), Some(HeaderValue::from_static("Bearer abc.1")));
        assert_eq!((of("Bearer"), of("chat, abc")), (None, None));
    }
}
