//! The brick port: mounts, other bricks and management questions come in here.

use super::access::Caller;
use super::admin::Admin;
use super::bricks::Bricks;
use super::clients;
use super::direct;
use super::notices;
use super::sole::Sessions;
use crate::records::ClusterView;
use crate::speaker::socket_name;
use brickraft_brick::replica::{PeerMsg, ReplicaEvent};
use brickraft_net::frame::{Preface, encode};
use brickraft_net::identity::{Guard, Shown};
use brickraft_net::places::Place;
use brickraft_net::server::{Accepted, PATIENCE, greet, meet, send};
use brickraft_net::stream::Stream;
use brickraft_vocabulary::wire::BrickHello;
use std::cell::RefCell;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::spawn_local;

/// What happens to many is told so often.
const TELL_INTERVAL: Duration = Duration::from_secs(10);

/// Serves the port until the listener fails for good.
pub async fn serve(listener: TcpListener, bricks: Rc<Bricks>, admin: Rc<Admin>) {
    let sessions = clients::sessions(&bricks);
    let local = listen_locally(&listener);
    let mut told: Option<Instant> = None;
    loop {
        match accept(&listener, local.as_ref()).await {
            Ok((stream, caller)) => {
                let (bricks, admin, sessions) = (bricks.clone(), admin.clone(), sessions.clone());
                let Some(place) = Place::take() else {
                    if told.is_none_or(|at| at.elapsed() >= TELL_INTERVAL) {
                        told = Some(Instant::now());
                        tracing::warn!(
                            %caller,
                            "refusing connections: the open file limit is reached (ulimit -n; LimitNOFILE= in a systemd unit)"
                        );
                    }
                    continue;
                };
                spawn_local(async move {
                    let _place = place;
                    if let Err(e) = connection(stream, caller.clone(), &bricks, &admin, &sessions).await {
                        tracing::debug!(%caller, %e, "connection ended");
                    }
                });
            }
            Err(e) => {
                tracing::warn!(%e, "accept on the brick port");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// The port's twin for this machine alone, on which the kernel says who comes.
fn listen_locally(listener: &TcpListener) -> Option<UnixListener> {
    let listen = || {
        let listener = std::os::unix::net::UnixListener::bind_addr(&socket_name(listener.local_addr()?)?)?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener)
    };
    listen()
        .inspect_err(|e| tracing::warn!(%e, "cannot listen on the local Unix socket; root will need a credential in a secured cluster"))
        .ok()
}

async fn accept(listener: &TcpListener, local: Option<&UnixListener>) -> io::Result<(Stream, Caller)> {
    let accept_local = async {
        match local {
            Some(local) => local.accept().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        accepted = listener.accept() => {
            let (stream, from) = accepted?;
            Ok((Stream::Tcp(stream), Caller::at(from.ip().to_canonical())))
        }
        accepted = accept_local => {
            let (stream, _) = accepted?;
            let uid = stream.peer_cred()?.uid();
            let is_master = uid == 0 || uid == rustix::process::geteuid().as_raw();
            Ok((Stream::Unix(stream), Caller { is_master, ..Caller::at(Ipv4Addr::LOCALHOST.into()) }))
        }
    }
}

pub(super) fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

async fn connection(
    stream: Stream,
    mut caller: Caller,
    bricks: &Rc<Bricks>,
    admin: &Rc<Admin>,
    sessions: &Rc<RefCell<Sessions>>,
) -> io::Result<()> {
    let seen_by = match &stream {
        Stream::Tcp(stream) => stream.local_addr()?,
        Stream::Unix(_) | Stream::Tls(_) => (Ipv4Addr::LOCALHOST, 0).into(),
    };
    let stream = meet(stream, Some(&admin.keys.pool().acceptor)).await?;
    caller.shown = stream.peer_certificate().and_then(Shown::read);
    let accepted = greet(stream).await?;
    match accepted.preface {
        Preface::Client => clients::serve(accepted, &caller, bricks, sessions).await,
        Preface::Notices => notices::serve(accepted, &caller, bricks).await,
        Preface::Direct => Box::pin(direct::serve(accepted, &caller, bricks)).await,
        Preface::Brick => Box::pin(brick(accepted, &caller, bricks, admin)).await,
        // Its many questions take much room, which a mount's connection need not have.
        Preface::Management => Box::pin(management(accepted, &caller, seen_by, admin)).await,
        Preface::Member | Preface::Members => Err(invalid("members must connect to the peer port")),
    }
}

async fn brick(mut peer: Accepted, caller: &Caller, bricks: &Rc<Bricks>, admin: &Admin) -> io::Result<()> {
    let hello: BrickHello = postcard::from_bytes(&peer.hello.head).map_err(|e| invalid(format!("brick's greeting: {e}")))?;
    let check = |view: &ClusterView| {
        let of = |id| view.bricks.get(&id);
        let group = |id| of(id).map(|b| (b.volume.as_str(), b.group));
        if !of(hello.from).is_some_and(|b| caller.is_server(b.node, view, &admin.keys)) {
            return Err(invalid(format!("the peer is not authenticated as the server of brick {:016x}", hello.from)));
        }
        if group(hello.from) != group(hello.to) {
            return Err(invalid(format!("brick {:016x} is not in the same replica group as brick {:016x}", hello.from, hello.to)));
        }
        Ok(())
    };
    // A stranger is not even listened to. Who is proved may know of a brick before we do.
    if admin.keys.guard() == Guard::Closed && caller.shown.is_none() {
        check(&bricks.view())?;
    }
    while let Some(frame) = peer.frames.next().await? {
        check(&bricks.view())?;
        let msg: PeerMsg = postcard::from_bytes(&frame.head).map_err(|e| invalid(format!("brick's message: {e}")))?;
        if !bricks.deliver(hello.to, ReplicaEvent::Peer { from: hello.from, msg, payload: frame.payload }) {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("brick {:016x} is not running on this server", hello.to)));
        }
    }
    Ok(())
}

async fn management(mut peer: Accepted, caller: &Caller, seen_by: SocketAddr, admin: &Rc<Admin>) -> io::Result<()> {
    while let Some(frame) = peer.frames.next().await? {
        let result = match serde_json::from_slice(&frame.head) {
            Ok(ask) => admin.answer(ask, caller, seen_by).await,
            Err(e) => Err(format!("invalid request (is it from another version of brickraft?): {e}")),
        };
        let head = serde_json::to_vec(&result).expect("plain data");
        // Who does not read this is not asked for more.
        send(&mut peer.write, &mut [encode(frame.id, &head, 0)], PATIENCE).await?;
    }
    Ok(())
}
