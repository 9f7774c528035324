//! The brick port: mounts, other bricks and management questions come in here. This thread reads each greeting; the rest of a
//! connection to a brick is served on that brick's thread.

use super::{tls_threads, transport};
use brickraft_management::node::access::Caller;
use brickraft_management::node::admin::Admin;
use brickraft_management::speaker::socket_name;
use brickraft_net::frame::{Preface, encode};
use brickraft_net::identity::Shown;
use brickraft_net::places::Place;
use brickraft_net::server::{Accepted, Greeted, PATIENCE, meet, send};
use brickraft_net::stream::Stream;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::task::spawn_local;

/// Serves the port until the listener fails for good.
pub async fn serve(listener: TcpListener, admin: Rc<Admin>) {
    brickraft_net::congestion::apply(&listener);
    let local = listen_locally(&listener);
    loop {
        match accept(&listener, local.as_ref()).await {
            Ok((stream, caller)) => {
                let admin = admin.clone();
                let Some(place) = Place::take() else { continue };
                spawn_local(async move {
                    if let Err(e) = connection(stream, place, caller.clone(), &admin).await {
                        tracing::debug!(%caller, %e, "connection ended");
                    }
                });
            }
            Err(e) => {
                tracing::warn!(%e, "cannot accept a connection on the brick port");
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

async fn connection(stream: Stream, place: Place, mut caller: Caller, admin: &Admin) -> io::Result<()> {
    let seen_by = match &stream {
        Stream::Tcp(stream) => stream.local_addr()?,
        Stream::Unix(_) | Stream::Tls(_) => (Ipv4Addr::LOCALHOST, 0).into(),
    };
    let stream = meet(stream, Some(&admin.keys().pool().acceptor)).await?;
    caller.shown = stream.peer_certificate().and_then(Shown::read);
    let has_tls = matches!(stream, Stream::Tls(_));
    let greeted = Greeted::read(stream).await?;
    if greeted.preface == Preface::Management {
        // Boxed, because this future is large and most connections are those of mounts.
        return Box::pin(management(greeted.split(), &caller, seen_by, admin)).await;
    }
    let (preface, hello) = (greeted.preface, greeted.hello.head.clone());
    let adopt = move || match preface {
        Preface::Direct if has_tls => tls_threads::connection(greeted, place),
        _ => Ok(transport::connection(greeted.adopt()?, place)),
    };
    admin.accept(preface, &hello, &caller, Box::new(adopt)).await
}

async fn management(mut peer: Accepted, caller: &Caller, seen_by: SocketAddr, admin: &Admin) -> io::Result<()> {
    while let Some(frame) = peer.frames.next().await? {
        let answer = admin.answer_json(&frame.head, caller, seen_by).await;
        send(&mut peer.write, &mut [encode(frame.id, &answer, 0)], PATIENCE).await?;
    }
    Ok(())
}
