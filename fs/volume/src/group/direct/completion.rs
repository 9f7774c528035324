//! Builds [`PendingRead`]s from closures.

use brickraft_driver::buffer::Buffer;
use brickraft_driver::sync::mpsc;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::translator::PendingRead;
use bytes::Bytes;
use std::ops::Range;

struct Completion<T, B, F> {
    target: T,
    buffer: B,
    done: F,
}

impl<T: Send, B: Fn(&mut T) -> &mut [u8] + Send, F: FnOnce(T, Option<usize>) + Send> PendingRead for Completion<T, B, F> {
    fn buffer(&mut self) -> &mut [u8] {
        (self.buffer)(&mut self.target)
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        (self.done)(self.target, len);
    }
}

fn read_into<T: Send + 'static>(
    target: T,
    buffer: impl Fn(&mut T) -> &mut [u8] + Send + 'static,
    done: impl FnOnce(T, Option<usize>) + Send + 'static,
) -> Box<dyn PendingRead> {
    Box::new(Completion { target, buffer, done })
}

/// A read into a part of another read's buffer. `done` gets that read back.
pub(crate) fn read_into_part(
    whole: Box<dyn PendingRead>,
    part: Range<usize>,
    done: impl FnOnce(Box<dyn PendingRead>, Option<usize>) + Send + 'static,
) -> Box<dyn PendingRead> {
    read_into(whole, move |whole| &mut whole.buffer()[part.clone()], done)
}

/// The same read, with a result that passes through `map`.
pub(crate) fn map_result(
    read: Box<dyn PendingRead>,
    map: impl FnOnce(Option<usize>) -> Option<usize> + Send + 'static,
) -> Box<dyn PendingRead> {
    read_into(read, |read| read.buffer(), |read, len| read.complete(map(len)))
}

/// A read into a new buffer of `len` bytes.
pub(crate) fn read_into_new(len: usize, done: impl FnOnce(Option<Bytes>) + Send + 'static) -> Box<dyn PendingRead> {
    read_into(Buffer::for_overwrite(len), Buffer::as_mut, |data, len| done(len.map(|len| Bytes::from_owner(data).slice(..len))))
}

/// Submits a read and waits for it. A silent brick fails its reads within seconds, so the wait needs no limit of its own.
pub(crate) fn wait_for_read(caller: &Caller, len: usize, submit: impl FnOnce(Box<dyn PendingRead>)) -> Option<Bytes> {
    caller.waits().ok()?;
    let (done, result) = mpsc::channel();
    submit(read_into_new(len, move |data| drop(done.send(data))));
    result.recv().ok()?
}
