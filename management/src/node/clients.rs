//! The connections of mounts.

use super::access::Caller;
use super::atime;
use super::bricks::Bricks;
use super::desk::{Desk, Place};
use super::guests::Stay;
use super::leases::Passage;
use super::port::invalid;
use super::shares::Line;
use super::sole::{OF_LATE, Sessions};
use brickraft_brick::replica::{ClientRequest, ReplicaError, ReplicaEvent};
use brickraft_net::frame::{Frame, encode};
use brickraft_net::server::{Accepted, PATIENCE, answer, send};
use brickraft_vocabulary::fop::{Errno, Reply};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::wire::{Behind, ClientHello, ClientMessage, FEATURES, ServerMessage, VERSION};
use brickraft_volume::Through;
use bytes::Bytes;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

/// A session without a connection for so long is over: what it had open is released.
const SESSION_GRACE: Duration = Duration::from_secs(60);

/// How often the groups' primaries are noted.
const FOLLOW: Duration = Duration::from_secs(1);
/// How often a mount that waits for others is looked after.
const AWAIT: Duration = Duration::from_millis(50);

/// The sessions of all mounts, which follow the groups' primaries.
pub(super) fn sessions(bricks: &Rc<Bricks>) -> Rc<RefCell<Sessions>> {
    let sessions = Rc::new(RefCell::new(Sessions::new(Instant::now())));
    let (followed, weak) = (bricks.clone(), Rc::downgrade(&sessions));
    spawn_local(async move {
        while let Some(sessions) = weak.upgrade() {
            follow(&followed, &sessions);
            followed.leases().tidy();
            drop(sessions);
            tokio::time::sleep(FOLLOW).await;
        }
    });
    sessions
}

fn follow(bricks: &Bricks, sessions: &RefCell<Sessions>) {
    let view = bricks.view();
    for deposed in sessions.borrow_mut().follow(Instant::now(), view.groups.iter()) {
        bricks.leases().void(deposed);
    }
}

/// Counts a connection, and waits until it can be served without breaking what other mounts were told.
async fn admit(hello: &ClientHello, bricks: &Bricks, sessions: &RefCell<Sessions>) {
    follow(bricks, sessions);
    if let Some(buckets) = &hello.reclaims {
        bricks.leases().reclaim(hello.brick, hello.session, buckets);
    }
    let served = hello.silence_ms.map(|ms| (Duration::from_millis(ms.into()), hello.was_alone == Some(true)));
    let free = sessions.borrow_mut().connected(Instant::now(), hello.brick, hello.session, served);
    if free > Instant::now() {
        tokio::time::sleep_until(free.into()).await;
        follow(bricks, sessions);
    }
    let writers = || bricks.with_core(hello.brick, |core, _, _| core.writers(OF_LATE).collect()).unwrap_or_default();
    while hello.was_alone != Some(true) && sessions.borrow_mut().awaits(Instant::now(), hello.brick, writers) {
        tokio::time::sleep(AWAIT).await;
    }
}

/// Serves one connection until its end.
pub(super) async fn serve(mut peer: Accepted, caller: &Caller, bricks: &Rc<Bricks>, sessions: &Rc<RefCell<Sessions>>) -> io::Result<()> {
    let hello = ClientHello::read(&peer.hello.head).map_err(|e| invalid(format!("client's greeting: {e}")))?;
    tracing::debug!(%caller, brick = format_args!("{:016x}", hello.brick), session = format_args!("{:016x}", hello.session), "a mount's connection");
    let stay = bricks.guests().enter(hello.brick, (hello.session, hello.key), caller).await?;
    if stay.is_refused() {
        return refuse(peer, &stay).await;
    }
    admit(&hello, bricks, sessions).await;
    let (frames, queue) = mpsc::unbounded_channel();
    let conn = bricks.connected(frames.clone());
    let line = bricks.shares().connect(hello.session);
    let (sent, passages) = (line.clone(), Rc::<RefCell<HashMap<u64, Passage>>>::default());
    let ended = passages.clone();
    let mut writer = spawn_local(answer(peer.write, queue, PATIENCE, move |id, bytes| {
        sent.answered(id, bytes);
        if let Some(passage) = ended.borrow_mut().remove(&id) {
            passage.ends();
        }
    }));
    let result = tokio::select! {
        result = requests((&mut peer.frames, &line), &hello, conn, (bricks, sessions), &stay, (&frames, &passages)) => result,
        broken = &mut writer => broken.unwrap_or(Ok(())),
        () = stay.ends() => Ok(()),
    };
    bricks.disconnected(conn);
    writer.abort();
    if sessions.borrow_mut().disconnected(Instant::now(), hello.brick, hello.session) {
        let (bricks, sessions) = (bricks.clone(), sessions.clone());
        spawn_local(async move {
            tokio::time::sleep(SESSION_GRACE).await;
            if !sessions.borrow().is_connected(hello.brick, hello.session) {
                bricks.guests().opened.forget(hello.session);
                bricks.deliver(hello.brick, ReplicaEvent::SessionGone(hello.session));
            }
        });
    }
    result
}

/// Answers whatever a mount asks with "permission denied", which is final: one that is cut off would try again for a minute. It does not
/// count as a mount.
async fn refuse(mut peer: Accepted, stay: &Stay) -> io::Result<()> {
    let no: ServerMessage = Err(ReplicaError::Errno(Errno::EACCES));
    let head = Bytes::from(postcard::to_allocvec(&no).expect("plain data"));
    let answers = async {
        while let Some(frame) = peer.frames.next().await? {
            send(&mut peer.write, &mut [encode(frame.id, &head, 0)], PATIENCE).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = answers => ended,
        () = stay.ends() => Ok(()),
    }
}

fn answer_to(id: u64, answer: &impl Serialize, payload: Bytes) -> Frame {
    Frame { id, head: Bytes::from(postcard::to_allocvec(answer).expect("plain data")), payload }
}

/// Takes requests until the end.
async fn requests(
    (incoming, line): (&mut brickraft_net::frame::FrameReader<brickraft_net::stream::ReadHalf>, &Line),
    hello: &ClientHello,
    conn: u64,
    (bricks, sessions): (&Rc<Bricks>, &RefCell<Sessions>),
    stay: &Stay,
    (frames, passages): (&mpsc::UnboundedSender<Frame>, &RefCell<HashMap<u64, Passage>>),
) -> io::Result<()> {
    let (brick, leases) = ((hello.brick, hello.session), bricks.leases());
    let answer = |id: u64, answer: ServerMessage| {
        let _ = frames.send(answer_to(id, &answer, Bytes::new()));
    };
    let is_alone = || stay.is_same_for_all() && sessions.borrow_mut().is_alone(Instant::now(), hello.brick, hello.session);
    let (mut desk, open_desk) = (None, || Desk::new(bricks, hello.brick, hello.session));
    while let Some(frame) = line.next(incoming).await? {
        let (message, Behind { hold, user }, no_atime) =
            ClientMessage::read_with(&frame.head).map_err(|e| invalid(format!("client's message: {e}")))?;
        match message {
            ClientMessage::Op { op, acked, retry, epoch, fence, fop } => {
                line.expect(frame.id, &fop);
                if let Some(refusal) = stay.refusal(&fop) {
                    answer(frame.id, Err(refusal));
                    continue;
                }
                let passage = leases.clear((bricks, stay), brick, std::iter::once(&fop)).await;
                atime::prepare(bricks, hello.brick, &fop, no_atime);
                if stay.anonymous(user) != Ok(None) {
                    let (place, through) = (Place { op, acked, retry, epoch }, Through { fence, hold });
                    let (reply, payload) =
                        match desk.get_or_insert_with(open_desk).operation((stay, user), place, through, fop, frame.payload).await {
                            Ok((reply, data)) => (Ok(reply), data),
                            Err(e) => (Err(e), Bytes::new()),
                        };
                    let _ = frames.send(answer_to(frame.id, &reply, payload));
                    passage.ends();
                    continue;
                }
                passages.borrow_mut().insert(frame.id, passage);
                let request = ClientRequest {
                    conn,
                    request: frame.id,
                    session: hello.session,
                    op,
                    acked,
                    retry,
                    epoch,
                    fence,
                    hold,
                    time: None,
                    fop,
                    payload: frame.payload,
                };
                if !bricks.deliver(hello.brick, ReplicaEvent::Client(request)) {
                    answer(frame.id, Err(ReplicaError::Busy));
                }
            }
            ClientMessage::Several { first, acked, retry, epoch, steps } => {
                steps.iter().filter_map(Step::fop).for_each(|fop| line.expect(frame.id, fop));
                let place = Place { op: first, acked, retry, epoch };
                let passage = leases.clear((bricks, stay), brick, steps.iter().filter_map(Step::fop)).await;
                steps.iter().filter_map(Step::fop).for_each(|fop| atime::prepare(bricks, hello.brick, fop, no_atime));
                let (outcomes, data) = desk.get_or_insert_with(open_desk).several((stay, user), place, &steps, frame.payload).await;
                if outcomes.is_ok() {
                    passage.ends();
                }
                let _ = frames.send(answer_to(frame.id, &outcomes, data));
            }
            ClientMessage::Session { version, features } => {
                tracing::debug!(version, features, "what the mount speaks");
                answer(frame.id, Ok(Reply::Session { version: VERSION, features: FEATURES }));
            }
            ClientMessage::Alone => {
                answer(frame.id, if is_alone() { Ok(Reply::Done) } else { Err(ReplicaError::Busy) });
            }
            ClientMessage::Here => {
                // An option may have come between: what its users make is not theirs then, and only the servers know whose.
                if !stay.is_same_for_all() {
                    leases.recall(hello.brick, hello.session);
                }
                let term = leases.renew(hello.brick, hello.session, Sessions::over(Instant::now()));
                answer(frame.id, Ok(if is_alone() { Reply::Done } else { Reply::Term(term) }));
            }
            ClientMessage::Goodbye => {
                sessions.borrow_mut().farewell(hello.brick, hello.session);
                leases.leave(hello.brick, hello.session);
                bricks.guests().opened.forget(hello.session);
                bricks.deliver(hello.brick, ReplicaEvent::SessionGone(hello.session));
                return Ok(());
            }
        }
    }
    Ok(())
}
