//! Removes `:authority` from HTTP/2 requests.
//!
//! On a Unix socket, gRPC's C library and many Go programs (kubelet before 1.26) send the socket's path as the authority, and h2 resets
//! such requests. The header is optional, so each header block is decoded and passed on without it.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// HTTP/2's default, which the server does not raise. A request's headers must fit into one frame.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// HPACK's default.
const TABLE_BYTES_MAX: usize = 4096;

/// The connection as the gRPC server shall see it.
pub(crate) fn strip(mut client: UnixStream) -> DuplexStream {
    let (server, relay) = tokio::io::duplex(FRAME_BYTES_MAX);
    tokio::spawn(async move {
        let ((from_client, mut to_client), (mut from_server, to_server)) = (client.split(), tokio::io::split(relay));
        tokio::select! {
            Err(e) = forward(from_client, to_server) => if e.kind() == io::ErrorKind::InvalidData {
                tracing::warn!("closing a connection: {e}");
            },
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    });
    server
}

async fn forward(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "not gRPC, or more than 16 KiB of headers");
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    let mut decoder = loona_hpack::Decoder::new();
    decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
    loop {
        let (length_and_kind, mut flags, stream) = (from.read_u32().await?, from.read_u8().await?, from.read_u32().await?);
        let (length, kind) = (length_and_kind as usize >> 8, length_and_kind as u8);
        if length > FRAME_BYTES_MAX {
            return Err(invalid());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        if kind == HEADERS {
            payload = rewrite(&mut decoder, &payload, flags).ok_or_else(invalid)?;
            flags &= !(PADDED | PRIORITY);
        }
        let length = (payload.len() as u32).to_be_bytes();
        to.write_all(&[&length[1..], &[kind, flags], &stream.to_be_bytes(), &payload].concat()).await?;
    }
}

/// The payload of a HEADERS frame without authority, padding and priority.
fn rewrite(decoder: &mut loona_hpack::Decoder<'_>, mut block: &[u8], flags: u8) -> Option<Vec<u8>> {
    if flags & PADDED != 0 {
        block = block.get(1..block.len().checked_sub(usize::from(*block.first()?))?)?;
    }
    if flags & PRIORITY != 0 {
        block = block.get(5..)?;
    }
    let fields = decoder.decode(block).ok()?;
    let kept = fields.iter().filter(|(name, _)| name != b":authority").map(|(name, value)| (&name[..], &value[..]));
    // A new encoder refers only to table entries of this block, which are the server's newest too.
    Some(loona_hpack::Encoder::new().encode(kept)).filter(|block| flags & END_HEADERS != 0 && block.len() <= FRAME_BYTES_MAX)
}
