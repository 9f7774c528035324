//! What a client may do to its connection.

use super::*;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short one").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// As Go's clients do whose context ends. By hand, since a client's library would not even begin such calls.
#[test]
fn cancelled_calls_leave_the_connection_open() {
    with_server(|s| async move {
        let mut socket = TcpStream::connect(s.address.trim_start_matches("http://")).await.expect("connect");
        // POST, http, and the path and the kind of content as they are.
        let text = |name: &[u8], value: &str| [name, &[u8::try_from(value.len()).expect("a short one")], value.as_bytes()].concat();
        let head = [&[0x83, 0x86][..], &text(&[0x04], "/etcdserverpb.KV/Range"), &text(&[0x0f, 0x10], "application/grpc")].concat();
        let mut bytes = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat();
        for stream in (1..10_001).step_by(2) {
            bytes.extend(frame(1, 4, stream, &head));
            bytes.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
        }
        bytes.extend(frame(1, 4, 10_001, &head));
        bytes.extend(frame(0, 1, 10_001, &[0, 0, 0, 0, 3, 10, 1, b'a']));
        socket.write_all(&bytes).await.expect("ask");
        loop {
            let mut start = [0; 9];
            socket.read_exact(&mut start).await.expect("the connection goes on");
            let [a, b, c, kind, _, stream @ ..] = start;
            let mut rest = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            socket.read_exact(&mut rest).await.expect("a frame");
            assert_ne!(kind, 7, "go away: {}", String::from_utf8_lossy(&rest));
            if kind == 0 && stream == 10_001_u32.to_be_bytes() {
                return;
            }
        }
    });
}

#[test]
fn thousands_of_watches_are_asked_for_at_once_in_a_frame_each() {
    const WATCHES: usize = 4000;
    with_server(|s| async move {
        let mut socket = TcpStream::connect(s.address.trim_start_matches("http://")).await.expect("connect");
        let text = |name: &[u8], value: &str| [name, &[u8::try_from(value.len()).expect("a short one")], value.as_bytes()].concat();
        let head = [&[0x83, 0x86][..], &text(&[0x04], "/etcdserverpb.Watch/Watch"), &text(&[0x0f, 0x10], "application/grpc")].concat();
        // Windows of 16 MiB for the answers.
        let mut bytes =
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[0, 4, 1, 0, 0, 0]), &frame(8, 0, 0, &[1, 0, 0, 0])].concat();
        bytes.extend(frame(1, 4, 1, &head));
        bytes.extend(frame(0, 0, 1, &[0, 0, 0, 0, 5, 10, 3, 10, 1, b'a']).repeat(WATCHES));
        socket.write_all(&bytes).await.expect("ask");
        let (mut answers, mut created) = (Vec::<u8>::new(), 0);
        while created < WATCHES {
            let mut start = [0; 9];
            socket.read_exact(&mut start).await.expect("the connection goes on");
            let [a, b, c, kind, ..] = start;
            let mut rest = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            socket.read_exact(&mut rest).await.expect("a frame");
            assert_ne!(kind, 7, "go away: {}", String::from_utf8_lossy(&rest));
            answers.extend(rest.into_iter().filter(|_| kind == 0));
            while let Some(end) = answers.get(4).map(|length| 5 + usize::from(*length)).filter(|end| *end <= answers.len()) {
                let answer = <pb::WatchResponse as prost::Message>::decode(&answers[5..end]).expect("an answer");
                assert!(answer.created && !answer.canceled, "{answer:?}");
                answers.drain(..end);
                created += 1;
            }
        }
    });
}

async fn open(s: &Server, path: &str, protocol: &str) -> tokio_tungstenite::WebSocketStream<TcpStream> {
    let host = s.address.trim_start_matches("http://");
    let mut request = format!("ws://{host}{path}").into_client_request().expect("a request");
    if !protocol.is_empty() {
        request.headers_mut().insert("sec-websocket-protocol", protocol.parse().expect("a protocol"));
    }
    let socket = TcpStream::connect(host).await.expect("connect");
    tokio_tungstenite::client_async(request, socket).await.expect("a WebSocket").0
}

async fn next(socket: &mut tokio_tungstenite::WebSocketStream<TcpStream>) -> Value {
    let message = socket.next().await.expect("no end").expect("a message");
    serde_json::from_str(message.to_text().expect("text")).expect("JSON")
}

#[test]
fn a_websocket_asks_and_listens_at_once() {
    with_server(|s| async move {
        let mut watch = open(&s, "/v3/watch", "").await;
        for key in ["YQ==", "Yg=="] {
            let create = json!({ "create_request": { "key": key } }).to_string();
            watch.send(Message::text(create)).await.expect("ask");
            assert_eq!(next(&mut watch).await["result"]["created"], true);
        }
        s.put("b", "1").await;
        assert_eq!(next(&mut watch).await["result"]["events"][0]["kv"]["value"], "MQ==");
        watch.send(Message::text(r#"{"progress_request":{}}"#)).await.expect("ask");
        assert_eq!(next(&mut watch).await["result"]["header"]["revision"], "2");
        watch.close(None).await.expect("close");

        // A method that does not stream has one answer, and then the end.
        let mut range = open(&s, "/v3/kv/range", "").await;
        range.send(Message::text(r#"{"key":"Yg=="}"#)).await.expect("ask");
        assert_eq!(next(&mut range).await["count"], "1");
        assert!(matches!(range.next().await, Some(Ok(Message::Close(_)))));

        super::auth::closed(&s).await;
        let login = pb::AuthenticateRequest { name: "root".into(), password: "rootpw".into() };
        let token = pb::auth_client::AuthClient::new(s.channel.clone()).authenticate(login).await.expect("log in").into_inner().token;
        let mut range = open(&s, "/v3/kv/range", &format!("Bearer, {token}")).await;
        range.send(Message::text(r#"{"key":"Yg=="}"#)).await.expect("ask");
        assert_eq!(next(&mut range).await["count"], "1");
    });
}
