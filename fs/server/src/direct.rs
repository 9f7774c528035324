//! The connections for direct reads (`fs/volume/src/direct.rs`). They do not count as connections of their session, so closing one
//! releases nothing.

use crate::admission::Admission;
use crate::brick::{BrickServer, Sink};
use crate::outbox::Outbox;
use crate::transport::{Connection, FileRange, Message, Outgoing};
use brickraft_brick::replica::ReplicaEvent;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Fop, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::wire::{DirectRead, NoAtime, ServerMessage};
use bytes::Bytes;
use std::io;
use std::rc::Rc;
use std::time::Duration;

/// A brick that was closed answers nothing; the connection is closed after this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

impl BrickServer {
    /// Serves direct reads, one at a time, until the connection ends.
    ///
    /// # Errors
    /// The connection's own, or the read cannot be served here. The mount then repeats it as an ordinary request, and learns why.
    pub async fn serve_direct_reads(self: &Rc<Self>, session: u64, admission: &Admission, mut connection: Connection) -> io::Result<()> {
        let outbox = Rc::<Outbox>::default();
        let (route, window) = (self.route(Sink::Remote(outbox.clone())), self.flow_control.connect((session, self.id)));
        let serve = async {
            while let Some(request) = window.next(&mut *connection.incoming).await? {
                let read: DirectRead = request.decode("direct read")?;
                // The permissions of single users are not checked here.
                if admission.refusal(&read.fop()).is_some() || admission.squashes() {
                    return Err(io::ErrorKind::PermissionDenied.into());
                }
                window.reserve(request.id, read.fop().answer_bytes());
                self.prefetch(&Fop::GetAttr { gfid: read.gfid }).await;
                if !self.may_see(admission, read.gfid) {
                    return Err(io::ErrorKind::PermissionDenied.into());
                }
                // A file's first read went through the primary, which has updated the access time if the mount wants that.
                self.core(|core| core.files().prepare_atime(&read.fop(), NoAtime { files: true, dirs: true }));
                if let Some(sent) = self.read_zero_copy(session, request.id, &read, &mut *connection.outgoing).await? {
                    window.responded(request.id, sent);
                    continue;
                }
                if !self.deliver(ReplicaEvent::DirectRead { conn: route.conn, request: request.id, session, read }) {
                    return Err(io::ErrorKind::NotFound.into());
                }
                let responses = task::timeout(READ_TIMEOUT, outbox.take()).await?;
                connection.outgoing.send(&responses).await?;
                responses.iter().for_each(|response| window.responded(request.id, response.wire_bytes()));
            }
            Ok(())
        };
        admission.until_disconnected(serve).await
    }

    /// Sends the response straight from the page cache, and returns its size. `None`, with nothing sent, if that is not possible.
    async fn read_zero_copy(&self, session: u64, id: u64, read: &DirectRead, to: &mut dyn Outgoing) -> io::Result<Option<usize>> {
        let (began, len) = (self.clock.now(), read.bytes());
        if len > PAYLOAD_BYTES_MAX || !to.is_zero_copy(len) {
            return Ok(None);
        }
        let Some(file) = self.core(|core| core.may_read(read).then(|| core.files().shared_file(read.gfid))?).flatten() else {
            return Ok(None);
        };
        let response = Message::encode(id, &ServerMessage::Ok(Reply::Payload), Bytes::new());
        if !to.send_file(&response, FileRange { file, offset: read.offset, len }).await? {
            return Ok(None);
        }
        if let Some(host) = self.host() {
            host.observe_zero_copy(began..self.clock.now(), session, read);
        }
        Ok(Some(response.wire_bytes() + len))
    }
}
