//! Adds a checksum to the data in requests, and verifies the data in responses.

use crate::shared::network::Connection;
use crate::shared::view::View;
use brickraft_vocabulary::checksum::{verify_trailer, with_trailer};
use brickraft_vocabulary::level::FormatLevel;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// A connection for requests. A mismatch on either side ends it, so the request is repeated on a new one.
#[derive(Debug)]
pub(crate) struct VerifiedConnection {
    pub(crate) inner: Box<dyn Connection>,
    pub(crate) view: Arc<View>,
}

impl VerifiedConnection {
    fn with_checksum(&self, head: &[u8], payload: &[u8]) -> Option<Bytes> {
        (!payload.is_empty() && self.view.format_level() >= FormatLevel::V4).then(|| with_trailer(head, payload))
    }
}

fn verify((mut head, payload): (Bytes, Bytes)) -> io::Result<(Bytes, Bytes)> {
    verify_trailer(&mut head, &payload).inspect_err(|error| tracing::warn!(%error, "repeating a request"))?;
    Ok((head, payload))
}

impl Connection for VerifiedConnection {
    fn call(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        let extended = self.with_checksum(head, payload);
        verify(self.inner.call(extended.as_deref().unwrap_or(head), payload, go_on)?)
    }

    fn send(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        let extended = self.with_checksum(head, payload);
        self.inner.send(extended.as_deref().unwrap_or(head), payload, go_on)
    }

    fn receive(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        verify(self.inner.receive(go_on)?)
    }
}
