//! Keeps a window of compound requests in flight on one connection to the primary.
//!
//! One connection delivers the requests one after the other, so the primary replicates the first while it receives the next. On several
//! connections they would share the link and all arrive at the end.
//!
//! Only the case without trouble is pipelined. After a refusal or a broken connection the remaining requests are retried one by one,
//! in order and under the same numbers. When one times out, those behind it fail too, so that none overtakes it.

use crate::group::Again;
use crate::group::Client;
use crate::group::session::Ticket;
use crate::shared::network::Connection;
use crate::shared::view::Route;
use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::pipeline::{Pipeline, Request};
use brickraft_vocabulary::steps::{LATE_MAX, Outcome};
use brickraft_vocabulary::wire::{ClientMessage, PIPELINING, SeveralAnswer};
use std::collections::VecDeque;
use std::time::Instant;

/// Data in flight. Each brick of a chain holds one request before it passes it on; the rest covers 400 Mbit/s for 100 ms.
pub(crate) const WINDOW_BYTES_MAX: usize = 8 << 20;
/// Operations in flight. A brick remembers the outcomes of 1,024 for retries.
const WINDOW_STEPS_MAX: usize = 3 * LATE_MAX;

/// A request that has not been received.
struct Unanswered<'a> {
    request: Request,
    ticket: Ticket<'a>,
    /// When it began to be written to a connection.
    sent: Option<Instant>,
}

/// See the module's text.
pub(super) struct Window<'a> {
    client: &'a Client,
    caller: Caller,
    requests: VecDeque<Unanswered<'a>>,
    /// While there is one, all of `requests` are in flight on it.
    link: Option<(Route, Box<dyn Connection>)>,
    /// A request ahead of all `requests` has timed out.
    has_timed_out: bool,
}

impl<'a> Window<'a> {
    pub(super) const fn new(client: &'a Client, caller: Caller) -> Self {
        Self { client, caller, requests: VecDeque::new(), link: None, has_timed_out: false }
    }

    fn deadline(&self) -> Instant {
        driver::now() + self.client.deferred_timeout()
    }

    /// A connection to a primary that knows this mount and pipelines.
    fn connect(&self) -> Option<(Route, Box<dyn Connection>)> {
        let Client { view, session, .. } = self.client;
        let route = view.route();
        let is_ready = session.features(route.life()).is_some_and(|features| features & PIPELINING != 0);
        let connection = (is_ready && view.is_in_service() && !self.client.is_closed()).then(|| self.client.connection(&route).ok())??;
        Some((route, connection))
    }

    fn write(&mut self, first: u64, request: &Request) -> Result<(), Again> {
        let (client, deadline) = (self.client, self.deadline());
        let (route, connection) = self.link.as_mut().ok_or(Again::Broken)?;
        let (acked, epoch, steps) = (client.session.acked(), route.epoch, request.steps.clone());
        let message = match self.requests.is_empty() {
            true => ClientMessage::Several { first, acked, retry: false, epoch, steps },
            false => ClientMessage::Following { first, acked, epoch, steps },
        };
        let mut head = client.conditions(&self.caller, route, &message)?.map_err(|_| Again::Broken)?;
        head.extend(message.encode_with(0, self.caller.user(), client.view.no_atime()));
        connection.send(&head, &request.payload, &mut client.patience(&self.caller, route, deadline)).map_err(|_| Again::Broken)
    }

    /// The outcomes of the oldest request. `None`: it must be retried.
    fn read(&mut self, oldest: &Unanswered<'_>) -> Option<Vec<Outcome>> {
        let (client, deadline, sent) = (self.client, self.deadline(), oldest.sent?);
        let (route, connection) = self.link.as_mut()?;
        let (head, data) = connection.receive(&mut client.patience(&self.caller, route, deadline)).ok()?;
        let answer = postcard::from_bytes::<SeveralAnswer>(&head).ok()?.ok()?;
        client.exclusive.served(route.life(), sent, None);
        client.view.stats().round_trip(driver::since(sent));
        client.session.attempted(true);
        client.view.troubles().tell(client.session.id, Some((oldest.ticket.op(), &oldest.request.steps)), driver::since(sent), None);
        let outcomes = crate::group::compound::outcomes(answer, data);
        client.note_opens(&oldest.request.steps, &outcomes);
        Some(outcomes)
    }
}

impl Pipeline for Window<'_> {
    fn has_room(&self) -> bool {
        let bytes: usize = self.requests.iter().map(|unanswered| unanswered.request.payload.len()).sum();
        let steps: usize = self.requests.iter().map(|unanswered| unanswered.request.steps.len()).sum();
        let fits = bytes + PAYLOAD_BYTES_MAX <= WINDOW_BYTES_MAX && steps + LATE_MAX <= WINDOW_STEPS_MAX;
        self.requests.is_empty() || (self.link.is_some() && fits)
    }

    fn send(&mut self, request: Request) {
        if self.requests.is_empty() {
            (self.link, self.has_timed_out) = (self.connect(), false);
        }
        let ticket = self.client.session.begin(request.steps.len()).opening(request.steps.iter().filter_map(|step| step.fop()));
        let sent = self.link.is_some().then(driver::now);
        if self.write(ticket.op(), &request).is_err() {
            self.link = None;
        }
        self.requests.push_back(Unanswered { request, ticket, sent });
    }

    fn receive(&mut self) -> Option<(Request, Vec<Outcome>)> {
        let oldest = self.requests.pop_front()?;
        let deadline = self.deadline();
        let outcomes = self.read(&oldest).unwrap_or_else(|| {
            self.link = None;
            let Request { steps, payload } = &oldest.request;
            let timeout = deadline.saturating_duration_since(driver::now());
            if self.has_timed_out || timeout.is_zero() {
                return vec![Err(Errno::ENOTCONN)];
            }
            if Mutation::RenumberPipelinedRetry.is_on() {
                return self.client.compound(&self.caller, steps, payload, None);
            }
            self.client.compound_numbered(&self.caller, (oldest.ticket.op(), oldest.sent.is_some()), timeout, steps, payload, None)
        });
        self.has_timed_out |= outcomes == [Err(Errno::ENOTCONN)];
        if let Some((route, connection)) = self.link.take_if(|_| self.requests.is_empty()) {
            self.client.keep(route.primary, connection);
        }
        Some((oldest.request, outcomes))
    }
}
