//! Encodes large answers of tonic's services on the blocking pool, so that they do not delay heartbeats.
//!
//! tonic encodes a message when the response's body is polled. A service puts an [`Offload`] into its response's extensions and
//! requests that the next poll run on another thread.

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use http_body::{Body as HttpBody, Frame};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

/// Whether the next poll of a response's body runs on the blocking pool.
#[derive(Clone, Debug, Default)]
pub(super) struct Offload(Arc<AtomicBool>);

impl Offload {
    /// A response whose one message is encoded on the blocking pool.
    pub(super) fn response<T>(message: T) -> tonic::Response<T> {
        Self(Arc::new(AtomicBool::new(true))).attach(message)
    }

    pub(super) fn attach<T>(self, message: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        response.extensions_mut().insert(self);
        response
    }

    /// For the function of a stream: what follows, up to the encoding of its next answer, runs on the blocking pool.
    pub(super) async fn switch(&self) {
        self.0.store(true, Ordering::Relaxed);
        tokio::task::yield_now().await;
    }
}

/// A service whose responses may hold an [`Offload`].
#[derive(Clone)]
pub(super) struct Offloading<S>(pub S);

impl<S: NamedService> NamedService for Offloading<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Offloading<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(wrap as fn(Response<Body>) -> Response<Body>)
    }
}

fn wrap(mut response: Response<Body>) -> Response<Body> {
    match response.extensions_mut().remove::<Offload>() {
        Some(offload) => response.map(|body| Body::new(OffloadedBody { body, offload, away: None })),
        None => response,
    }
}

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

struct OffloadedBody {
    /// Empty while it is away.
    body: Body,
    offload: Offload,
    away: Option<JoinHandle<(Body, Polled)>>,
}

impl HttpBody for OffloadedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        loop {
            if let Some(away) = &mut this.away {
                let back = ready!(Pin::new(away).poll(cx));
                this.away = None;
                let (body, polled) = back.map_err(|e| Status::internal(e.to_string()))?;
                this.body = body;
                // Otherwise it is polled again here, since its wake-up may have come while it was away.
                if polled.is_ready() {
                    return polled;
                }
            }
            if !this.offload.0.swap(false, Ordering::Relaxed) {
                return Pin::new(&mut this.body).poll_frame(cx);
            }
            let (mut body, waker) = (std::mem::replace(&mut this.body, Body::empty()), cx.waker().clone());
            this.away = Some(tokio::task::spawn_blocking(move || {
                let polled = Pin::new(&mut body).poll_frame(&mut Context::from_waker(&waker));
                (body, polled)
            }));
        }
    }
}
