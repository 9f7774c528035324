//! Support for the interface of 0.2.0, whose callers pass requests to a brick's core themselves.

use crate::brick::{BrickServer, Response, Sink};
use crate::transport::Message;
use brickraft_brick::replica::{ClientRequest, ReplicaEvent};
use std::rc::Rc;
use tokio::sync::mpsc;

impl BrickServer {
    /// Gives the core a request without admission, flow control or leases, and returns the encoded response. `None` if the brick is
    /// closed. If it closes meanwhile, this never returns.
    pub async fn execute_unchecked(self: &Rc<Self>, request: ClientRequest) -> Option<Message> {
        let (sink, mut responses) = mpsc::unbounded_channel();
        let route = self.route(Sink::Local(sink));
        self.deliver(ReplicaEvent::Client(ClientRequest { conn: route.conn, ..request })).then_some(())?;
        let Response { request, result, payload } = responses.recv().await?;
        Some(Message::encode(request, &result, payload))
    }
}
