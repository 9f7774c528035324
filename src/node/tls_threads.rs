//! Encrypts direct reads on a pool of threads, so that a brick's one thread does not limit them to the speed of one core.
//!
//! The brick's thread still checks each read. It exchanges messages with the connection through bounded channels.

use super::transport::{Reader, Writer, split};
use brickraft_driver::{LocalFuture, task, thread};
use brickraft_fs::server::{Connection, Incoming, Message, Outgoing};
use brickraft_net::places::Place;
use brickraft_net::server::Greeted;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{mpsc, oneshot};

/// Enough for 100 Gbit/s.
const THREADS_MAX: usize = 16;
/// Requests that are read ahead of the brick, and the size of each. A direct read has under 100 bytes.
const REQUESTS_MAX: usize = 32;
const REQUEST_BYTES_MAX: usize = 4096;

type Start = Box<dyn FnOnce() -> LocalFuture<'static> + Send>;
/// Responses, and where to report that they were sent.
type Batch = (Vec<Message>, oneshot::Sender<io::Result<()>>);

/// One thread for every two cores, beside those of the bricks. Each queue holds connections, which have their [`Place`]s.
static THREADS: LazyLock<Vec<mpsc::UnboundedSender<Start>>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (0..(cores / 2).min(THREADS_MAX)).map_while(|_| start_thread().ok()).collect()
});
static NEXT: AtomicUsize = AtomicUsize::new(0);

fn start_thread() -> io::Result<mpsc::UnboundedSender<Start>> {
    let (starts, mut queue) = mpsc::unbounded_channel::<Start>();
    let main = async move {
        while let Some(start) = queue.recv().await {
            task::spawn(start());
        }
    };
    let run = move || task::run_event_loop(Box::pin(main)).inspect_err(|e| tracing::error!(%e, "cannot start an event loop for TLS"));
    thread::spawn("tls", run).map(|_| starts)
}

/// Moves a connection to the pool. On a single core it stays on the calling thread.
pub(super) fn connection(greeted: Greeted, place: Place) -> io::Result<Connection> {
    if THREADS.is_empty() {
        return Ok(super::transport::connection(greeted.adopt()?, place));
    }
    let ((requests, incoming), (outgoing, responses)) = (mpsc::channel(REQUESTS_MAX), mpsc::channel(1));
    let relay = move || async move {
        let (reader, writer) = match greeted.adopt() {
            Ok(accepted) => split(accepted, place),
            Err(e) => return drop(requests.send(Err(e)).await),
        };
        tokio::select! {
            biased;
            () = send_all(writer, responses) => {}
            () = receive_all(reader, requests) => {}
        }
    };
    let thread = &THREADS[NEXT.fetch_add(1, Relaxed) % THREADS.len()];
    thread.send(Box::new(move || Box::pin(relay()))).map_err(|_| io::ErrorKind::BrokenPipe)?;
    Ok(Connection { incoming: Box::new(Requests(incoming)), outgoing: Box::new(Responses(outgoing)) })
}

async fn receive_all(mut reader: Reader, requests: mpsc::Sender<io::Result<Message>>) {
    while let Some(received) = reader.next().await.transpose() {
        let is_small = |request: &Message| request.head.len() + request.payload.len() <= REQUEST_BYTES_MAX;
        let request = received.and_then(|request| if is_small(&request) { Ok(request) } else { Err(io::ErrorKind::InvalidData.into()) });
        let is_last = request.is_err();
        if requests.send(request).await.is_err() || is_last {
            return;
        }
    }
}

async fn send_all(mut writer: Writer, mut responses: mpsc::Receiver<Batch>) {
    while let Some((messages, sent)) = responses.recv().await {
        let _ = sent.send(writer.send(&messages).await);
    }
}

struct Requests(mpsc::Receiver<io::Result<Message>>);

impl Incoming for Requests {
    fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>> {
        Box::pin(async { self.0.recv().await.transpose() })
    }
}

struct Responses(mpsc::Sender<Batch>);

impl Outgoing for Responses {
    fn send<'a>(&'a mut self, messages: &'a [Message]) -> LocalFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let (sent, result) = oneshot::channel();
            self.0.send((messages.to_vec(), sent)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            result.await.map_err(|_| io::ErrorKind::BrokenPipe)?
        })
    }
}
