//! The connections for direct reads (`fs/volume/src/direct.rs`). They do not count as a session of the brick: what it remembers of the
//! mount does not end with them.

use super::access::Caller;
use super::atime;
use super::bricks::Bricks;
use super::port::invalid;
use super::splice::Pages;
use brickraft_brick::replica::{BrickId, ReplicaEvent};
use brickraft_net::frame::{HEADER_BYTES, encode};
use brickraft_net::server::{Accepted, PATIENCE, send};
use brickraft_net::stream::WriteHalf;
use brickraft_vocabulary::fop::{PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::wire::{DirectRead, NoAtime, NoticeHello, ServerMessage};
use std::io;
use std::rc::Rc;
use tokio::sync::{Semaphore, mpsc};

/// Copying fewer costs less than a pipe and the way to another thread.
const SPLICE_BYTES_MIN: usize = 256 << 10;
/// Reads that are spliced at once: each takes a thread and a pipe. Those beyond are copied.
const SPLICES_MAX: usize = 64;
static SPLICES: Semaphore = Semaphore::const_new(SPLICES_MAX);

/// Serves one connection until its end, a read at a time. Who may not read is hung up on, and hears why when he asks in the usual way.
pub(super) async fn serve(mut peer: Accepted, caller: &Caller, bricks: &Rc<Bricks>) -> io::Result<()> {
    let NoticeHello { brick, session, key } =
        NoticeHello::read(&peer.hello.head).map_err(|e| invalid(format!("reader's greeting: {e}")))?;
    let stay = bricks.guests().enter(brick, (session, key), caller).await?;
    let (frames, mut answers) = mpsc::unbounded_channel();
    let (conn, line) = (bricks.connected(frames), bricks.shares().connect(session));
    let requests = async {
        while let Some(frame) = line.next(&mut peer.frames).await? {
            let read: DirectRead = postcard::from_bytes(&frame.head).map_err(|e| invalid(format!("reader's message: {e}")))?;
            // The rights of single users are not checked here.
            if stay.refusal(&read.fop()).is_some() || !stay.is_same_for_all() {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            line.expect(frame.id, &read.fop());
            // A file's first read went through the primary, which has updated the access time if the mount wants that.
            atime::prepare(bricks, brick, &read.fop(), NoAtime { files: true, dirs: true });
            if let Some(sent) = splice(bricks, (brick, session), (frame.id, &read), &mut peer.write).await? {
                line.answered(frame.id, sent);
                continue;
            }
            if !bricks.deliver(brick, ReplicaEvent::DirectRead { conn, request: frame.id, session, read }) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let answer = tokio::time::timeout(PATIENCE, answers.recv()).await?.ok_or(io::ErrorKind::NotFound)?;
            let sent = HEADER_BYTES + answer.head.len() + answer.payload.len();
            send(&mut peer.write, &mut [encode(answer.id, &answer.head, answer.payload.len()), answer.payload], PATIENCE).await?;
            line.answered(frame.id, sent);
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = requests => ended,
        () = stay.ends() => Ok(()),
    };
    bricks.disconnected(conn);
    ended
}

/// Answers a read without a copy: the bytes sent. `None`, with nothing sent: it is small, must be encrypted, or cannot be done so.
async fn splice(bricks: &Bricks, reader: (BrickId, u64), (id, read): (u64, &DirectRead), to: &mut WriteHalf) -> io::Result<Option<usize>> {
    let pays = (SPLICE_BYTES_MIN..=PAYLOAD_BYTES_MAX).contains(&read.bytes()) && matches!(to, WriteHalf::Tcp(_));
    let Some(_place) = pays.then(|| SPLICES.try_acquire().ok()).flatten() else { return Ok(None) };
    let Some(pages) = pages(bricks, reader, *read).await else { return Ok(None) };
    let head = postcard::to_allocvec(&ServerMessage::Ok(Reply::Payload)).expect("plain data");
    send(to, &mut [encode(id, &head, read.bytes())], PATIENCE).await?;
    let WriteHalf::Tcp(socket) = to else { unreachable!("it was above") };
    pages.send(socket.as_ref(), PATIENCE).await?;
    Ok(Some(HEADER_BYTES + head.len() + read.bytes()))
}

async fn pages(bricks: &Bricks, (brick, session): (BrickId, u64), read: DirectRead) -> Option<Pages> {
    let (file, began) =
        bricks.with_core(brick, |core, now, _| Some((core.may_read(&read).then(|| core.store().file(read.gfid))?.ok()?, now)))??;
    // io_uring would hand a splice to a thread too.
    let pages = tokio::task::spawn_blocking(move || Pages::of(&file, read.offset, read.bytes())).await.ok()?;
    let pages = pages.inspect_err(|e| tracing::debug!(%e, "a read cannot be spliced")).ok()?;
    bricks.with_meter(brick, |meter, now| meter.spliced(began..now, session, &read))?;
    Some(pages)
}
