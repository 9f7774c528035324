//! Several compound requests in flight to one group, so that their data fills the link however long a round trip takes.

use crate::caller::Caller;
use crate::steps::{Outcome, Step};
use crate::translator::Translator;
use bytes::Bytes;
use std::collections::VecDeque;

/// A compound request of [`Step::Late`] only.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// They must [fit](crate::steps::fits) one request.
    pub steps: Vec<Step>,
    /// The data of all writes, concatenated.
    pub payload: Bytes,
}

/// The group executes requests in the order in which they were sent, as if they were one.
pub trait Pipeline {
    /// Whether another request may be sent now. An empty pipeline always has room.
    fn has_room(&self) -> bool;

    /// Sends a request. It may block until the link has taken the data.
    fn send(&mut self, request: Request);

    /// Waits for the oldest request, and returns it with its outcomes as [`Translator::compound_as`] would. `None`: there is none.
    fn receive(&mut self) -> Option<(Request, Vec<Outcome>)>;
}

/// A pipeline of one request, for a translator that cannot do better.
pub(crate) struct Serial<'a, T: ?Sized> {
    pub(crate) translator: &'a T,
    pub(crate) caller: Caller,
    pub(crate) requests: VecDeque<Request>,
}

impl<T: Translator + ?Sized> Pipeline for Serial<'_, T> {
    fn has_room(&self) -> bool {
        self.requests.is_empty()
    }

    fn send(&mut self, request: Request) {
        self.requests.push_back(request);
    }

    fn receive(&mut self) -> Option<(Request, Vec<Outcome>)> {
        let request = self.requests.pop_front()?;
        let outcomes = self.translator.compound_as(&self.caller, &request.steps, &request.payload);
        Some((request, outcomes))
    }
}
