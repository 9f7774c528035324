//! The connections for direct reads (`fs/volume/src/group/direct/mod.rs`). They do not count as connections of their session, so closing one
//! releases nothing.

use crate::admission::Admission;
use crate::brick::{BrickServer, Sink};
use crate::flow_control::{RESPONSE_TIMEOUT, Window};
use crate::outbox::Outbox;
use crate::transport::{Connection, FileRange, LoadedPages, Message, Outgoing, PageLoader};
use brickraft_brick::replica::ReplicaEvent;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::wire::{DirectRead, NoAtime, ServerMessage};
use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::{TryStreamExt, stream};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::{Mutex, Semaphore};

/// Reads of one connection that are served at once. A mount's two connections leave a third of its session's budget for other requests.
const READS_MAX: usize = 32;

impl BrickServer {
    /// Serves direct reads until the connection ends. Each is answered as soon as its data is ready.
    ///
    /// # Errors
    /// The connection's own, or a read cannot be served here. The mount then repeats it as an ordinary request, and learns why.
    pub async fn serve_direct_reads(self: &Rc<Self>, session: u64, admission: &Admission, connection: Connection) -> io::Result<()> {
        let outbox = Rc::<Outbox>::default();
        let route = self.route(Sink::Remote(outbox.clone()));
        let reads = &Reads {
            server: self,
            session,
            admission,
            conn: route.conn,
            window: self.flow_control.connect((session, self.id)),
            slots: Semaphore::new(READS_MAX),
            loader: connection.outgoing.page_loader(),
            outgoing: Mutex::new(connection.outgoing),
        };
        let requests = stream::try_unfold(connection.incoming, |mut incoming| async move {
            reads.wait_for_slot().await?;
            Ok(reads.window.next(&mut *incoming).await?.map(|request| (request, incoming)))
        });
        let serve = async {
            let receive = pin!(requests.try_for_each_concurrent(None, |request| reads.start(request)));
            match select(pin!(self.batching(receive)), pin!(reads.send_copied(&outbox))).await {
                Either::Left((ended, _)) => ended,
                Either::Right((Err(e), _)) => Err(e),
            }
        };
        admission.until_disconnected(serve).await
    }
}

/// The reads of one connection.
struct Reads<'a> {
    server: &'a Rc<BrickServer>,
    session: u64,
    admission: &'a Admission,
    conn: u64,
    window: Window,
    slots: Semaphore,
    loader: Option<&'static dyn PageLoader>,
    outgoing: Mutex<Box<dyn Outgoing>>,
}

impl Reads<'_> {
    /// A brick that was closed answers nothing, and the end of the connection cannot be seen meanwhile.
    async fn wait_for_slot(&self) -> io::Result<()> {
        let slot = match self.slots.try_acquire() {
            Ok(slot) => slot,
            Err(_) => task::timeout(RESPONSE_TIMEOUT, self.slots.acquire()).await?.map_err(io::Error::other)?,
        };
        slot.forget();
        Ok(())
    }

    fn responded(&self, id: u64, bytes: usize) {
        self.window.responded(id, bytes);
        self.slots.add_permits(1);
    }

    /// Answers a read from the page cache, or passes it to the core.
    async fn start(&self, request: Message) -> io::Result<()> {
        let Self { server, session, admission, conn, .. } = *self;
        let read: DirectRead = request.decode("direct read")?;
        // The permissions of single users are not checked here.
        if admission.refusal(&read.fop()).is_some() || admission.squashes() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.window.reserve(request.id, read.fop().answer_bytes());
        server.prefetch(&read.fop()).await;
        if !server.may_see(admission, read.gfid) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        // A file's first read went through the primary, which has updated the access time if the mount wants that.
        server.core(|core| core.files().prepare_atime(&read.fop(), NoAtime { files: true, dirs: true }));
        let began = server.clock.now();
        let Some((reply, pages)) = self.load_pages(&read).await else {
            let is_open = server.deliver(ReplicaEvent::DirectRead { conn, request: request.id, session, read });
            return if is_open { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) };
        };
        let response = Message::encode(request.id, &ServerMessage::Ok(reply), Bytes::new());
        self.outgoing.lock().await.send_pages(&response, pages).await?;
        self.responded(request.id, response.wire_bytes() + read.bytes());
        if let Some(host) = server.host() {
            host.observe_zero_copy(began..server.clock.now(), session, &read);
        }
        Ok(())
    }

    async fn load_pages(&self, read: &DirectRead) -> Option<(Reply, LoadedPages)> {
        let loader = self.loader.filter(|loader| (loader.bytes_min()..=PAYLOAD_BYTES_MAX).contains(&read.bytes()))?;
        let file = self.server.core(|core| core.may_read(read).then(|| core.files().shared_file(read.gfid))?)??;
        let pages = loader.load(FileRange { file, offset: read.offset, len: read.bytes() }).await?;
        Some((self.server.core(|core| core.direct_reply(read))?.ok()?, pages))
    }

    /// Sends the core's responses.
    async fn send_copied(&self, outbox: &Outbox) -> io::Result<Infallible> {
        loop {
            let responses = outbox.take().await;
            self.outgoing.lock().await.send(&responses).await?;
            responses.iter().for_each(|response| self.responded(response.id, response.wire_bytes()));
        }
    }
}
