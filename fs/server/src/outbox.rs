//! The responses that wait to be sent on one connection. Flow control bounds them.
//!
//! A channel to a second task would do, but with thousands of busy connections each task and each slot of a channel costs cache misses.
//! This queue holds no memory while it is empty, and lets one task receive a request and send its response in a single poll.

use crate::transport::Message;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// See the module's text. It has one consumer.
#[derive(Default)]
pub(crate) struct Outbox {
    messages: RefCell<Vec<Message>>,
    consumer: Cell<Option<Waker>>,
}

impl Outbox {
    pub(crate) fn push(&self, message: Message) {
        self.messages.borrow_mut().push(message);
        self.consumer.take().into_iter().for_each(Waker::wake);
    }

    /// Waits for messages, and takes all of them.
    pub(crate) async fn take(&self) -> Vec<Message> {
        poll_fn(|cx| {
            let batch = self.messages.take();
            self.consumer.set(batch.is_empty().then(|| cx.waker().clone()));
            if batch.is_empty() { Poll::Pending } else { Poll::Ready(batch) }
        })
        .await
    }

    /// Keeps the consumer's task from waking itself. It must poll this first and the consumer last, each time it runs.
    pub(crate) async fn suppress_wakeups(&self) -> Infallible {
        poll_fn(|_| {
            self.consumer.set(None);
            Poll::Pending
        })
        .await
    }
}
