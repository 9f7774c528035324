//! A one-way connection that opens itself again, with the timing of `brickraft_net::link`.

use crate::os::net::{self, Packet, Socket};
use crate::os::{Host, ms};
use brickraft_driver::task::{Guard, sleep, spawn, timeout};
use brickraft_net::link::LinkEvent;
use brickraft_net::tcp::SilenceLimit;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The first and the longest wait between two attempts.
const RETRY: (Duration, Duration) = (ms(20), ms(500));
const CONNECT_TIMEOUT: Duration = ms(2000);

/// The sending end. Dropping it closes the connection.
pub struct Link {
    socket: Rc<RefCell<Option<Socket>>>,
    _task: Guard,
}

impl Link {
    /// Each connection begins with `hello`.
    pub fn start(host: Host, port: u16, hello: Packet, on_event: impl Fn(LinkEvent) + 'static) -> Self {
        let socket = Rc::<RefCell<Option<Socket>>>::default();
        let current = socket.clone();
        let task = spawn(async move {
            let mut wait = RETRY.0;
            loop {
                match timeout(CONNECT_TIMEOUT, net::connect(host, port, SilenceLimit::SHORT)).await {
                    Ok(Ok(socket)) => {
                        wait = RETRY.0;
                        let _ = socket.send(hello.clone());
                        current.replace(Some(socket.clone()));
                        on_event(LinkEvent::Up);
                        socket.recv().await;
                        current.take();
                        on_event(LinkEvent::Down);
                    }
                    Ok(Err(_)) => on_event(LinkEvent::Refused),
                    Err(_) => {}
                }
                sleep(wait).await;
                wait = (wait * 2).min(RETRY.1);
            }
        });
        Self { socket, _task: task.guard() }
    }

    /// The message is lost while the link is down.
    pub fn send(&self, packet: Packet) {
        if let Some(socket) = &*self.socket.borrow() {
            let _ = socket.send(packet);
        }
    }
}
