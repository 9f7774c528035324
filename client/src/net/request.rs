//! The clients' part of the management protocol: one JSON request and response on each connection (FORMAT.md, "Management").

use super::speaker::Speaker;
use brickraft_net_transport::frame::HEAD_BYTES_MAX;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::time::Duration;

/// The port for management, bricks and mounts; GlusterFS's own management port.
pub const BRICK_PORT: u16 = 24007;
/// How long connecting to a server may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a question may go unanswered.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// The variants of the management protocol's `Ask` that a client sends. The others need the servers' types.
#[derive(Debug, Serialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum Ask {
    VolumeView { name: String, features: u64 },
    WatchView { name: String, features: u64, group: usize, epoch: u64 },
    VolumeUsage { name: String },
    EntryPoint { source: String },
}

/// Why a question got no answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The server says no; its text is for the user.
    #[error("{0}")]
    Refused(String),
    /// The server cannot be reached.
    #[error("{address}: {what} (is `brickraft server` running there? Use --server to choose another server)")]
    Unreachable {
        /// The server.
        address: String,
        /// What happened.
        what: String,
    },
    /// Somebody listens there who does not understand the question.
    #[error(
        "{address}: the service on that port is not a brickraft server. Use port {BRICK_PORT}, or the server's --listen-brick-addr; \
         2379 is for etcd clients"
    )]
    WrongPort {
        /// The server.
        address: String,
    },
}

/// Classifies the errors of a connection to `address`.
pub fn unreachable(address: &str) -> impl Fn(std::io::Error) -> AskError + '_ {
    move |e| match e.kind() {
        ErrorKind::PermissionDenied => AskError::Refused(format!("{address}: {e}")),
        ErrorKind::InvalidData => AskError::WrongPort { address: address.into() },
        // Other protocols' servers hang up on us.
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe if !address.ends_with(&format!(":{BRICK_PORT}")) => {
            AskError::WrongPort { address: address.into() }
        }
        _ => AskError::Unreachable { address: address.into(), what: e.to_string() },
    }
}

/// The end of the refusal of a request that a server does not know.
#[doc(hidden)]
pub const UNKNOWN_REQUEST: &str = "runs an older release that does not support this command; upgrade it";

/// Decodes the response of the server at `address`.
#[doc(hidden)]
pub fn decode<T: DeserializeOwned>(address: &str, answer: &[u8]) -> Result<T, AskError> {
    let result: Result<Result<T, String>, _> = serde_json::from_slice(answer);
    result.map_err(|e| AskError::Unreachable { address: address.into(), what: format!("invalid response: {e}") })?.map_err(|why| {
        match why.contains("unknown variant `") {
            // The JSON parser's message lists every request that the server knows.
            true => AskError::Refused(format!("{address} {UNKNOWN_REQUEST}")),
            false => AskError::Refused(why),
        }
    })
}

pub(super) fn ask_as<T: DeserializeOwned>(speaker: &Speaker, address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
    let request = within_frame("request", serde_json::to_vec(ask).expect("plain data")).map_err(AskError::Refused)?;
    decode(address, &call_encoded(speaker, address, &request, timeout)?)
}

/// Sends an encoded request on a new connection, and waits for the response.
pub fn call_encoded(speaker: &Speaker, address: &str, request: &[u8], timeout: Duration) -> Result<Bytes, AskError> {
    let mut c = speaker.connect(address, CONNECT_TIMEOUT.min(timeout)).map_err(unreachable(address))?;
    Ok(c.call(request, &[], &mut |waited| waited < timeout).map_err(unreachable(address))?.0)
}

/// Refuses a message that no frame can hold. A request grows when it is forwarded, and an answer may quote its request.
#[doc(hidden)]
pub fn within_frame(what: &str, message: Vec<u8>) -> Result<Vec<u8>, String> {
    match message.len() {
        ..=HEAD_BYTES_MAX => Ok(message),
        bytes => Err(format!("the {what} has {bytes} bytes, and the limit is {HEAD_BYTES_MAX}; ask for less at a time")),
    }
}

/// Adds the default port to an address that has none.
#[must_use]
pub fn with_port(address: &str) -> String {
    let address = &super::address::bracketed(address);
    let has_port = match address.rsplit_once(':') {
        Some((host, port)) => port.parse::<u16>().is_ok() && (!host.contains(':') || host.starts_with('[')),
        None => false,
    };
    if has_port { address.to_owned() } else { format!("{address}:{BRICK_PORT}") }
}
