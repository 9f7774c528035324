//! Many operations in few requests.

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, PAYLOAD_BYTES_MAX, Reply, if_any};
use brickraft_vocabulary::gate::MOVER_TIME;
use brickraft_vocabulary::pipeline;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;

/// Most bytes that one request carries, or reads.
pub(super) const REQUEST_BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

/// Carries out each operation, whatever becomes of the others.
pub(super) fn each<V: Translator>(group: &V, fops: &[Fop]) -> Vec<Outcome> {
    let steps: Vec<Step> = fops.iter().cloned().map(Step::plain).collect();
    let mut outcomes = Vec::with_capacity(steps.len());
    while outcomes.len() < steps.len() {
        let rest = &steps[outcomes.len()..];
        let read = |step: &Step| step.fop().map_or(0, Fop::answer_bytes);
        let mut bytes = 0;
        let fit = rest.iter().take(STEPS_MAX).take_while(|step| {
            bytes += read(step);
            bytes <= REQUEST_BYTES_MAX || bytes == read(step)
        });
        let fit = fit.count();
        let some = group.compound_as(&Caller::process(), &rest[..fit], &[]);
        let is_down = some.last().is_none_or(|last| *last == Err(Errno::ENOTCONN));
        outcomes.extend(some);
        if is_down {
            outcomes.resize(steps.len(), Err(Errno::ENOTCONN));
        }
    }
    outcomes
}

/// The attributes of each object, `None` for those that are not there.
pub(super) fn attributes<V: Translator>(group: &V, fops: &[Fop]) -> Result<Vec<Option<Attr>>, Errno> {
    let attr = |outcome: Outcome| match outcome {
        Ok((Reply::Attr(attr), _)) => Ok(Some(attr)),
        Err(Errno::ENOENT) => Ok(None),
        Ok(_) => Err(Errno::EIO),
        Err(e) => Err(e),
    };
    each(group, fops).into_iter().map(attr).collect()
}

/// Sends operations without data as the mover's deferred steps. Unlike with [`each`], a refusal costs no extra request.
pub(super) fn try_all<V: Translator>(group: &V, fops: impl IntoIterator<Item = Fop>) -> Vec<FopResult> {
    let (mut fops, mut all) = (fops.into_iter().peekable(), Vec::new());
    while fops.peek().is_some() {
        let steps: Vec<Step> = fops.by_ref().take(LATE_MAX).map(|fop| Step::Late { fop, bytes: 0, time: MOVER_TIME }).collect();
        let mut outcomes = group.compound_as(&Caller::process(), &steps, &[]);
        outcomes.resize(steps.len(), Err(Errno::EIO));
        let is_down = outcomes.contains(&Err(Errno::ENOTCONN));
        all.extend(outcomes.into_iter().map(|outcome| outcome.map(|(reply, _)| reply)));
        if is_down {
            all.extend(fops.by_ref().map(|_| Err(Errno::ENOTCONN)));
        }
    }
    all
}

/// The answer to each query, or `None` for `ENOENT`.
pub(super) fn find_all<V: Translator>(group: &V, queries: impl IntoIterator<Item = Fop>) -> Result<Vec<Option<Reply>>, Errno> {
    try_all(group, queries).into_iter().map(if_any).collect()
}

/// Changes without data, in as many requests as they need. The first refusal is returned; later changes of its request were still tried.
pub(super) struct Batch<'a, V> {
    group: &'a V,
    request: Request,
}

impl<'a, V: Translator> Batch<'a, V> {
    pub(super) fn new(group: &'a V) -> Self {
        Self { group, request: Request::default() }
    }

    pub(super) fn push(&mut self, fop: Fop) -> Result<(), Errno> {
        let change = [(fop, Bytes::new())];
        if !self.request.has_room_for(&change) {
            self.send()?;
        }
        change.into_iter().try_for_each(|(fop, data)| self.request.push(fop, &data))
    }

    pub(super) fn send(&mut self) -> Result<(), Errno> {
        let pipeline::Request { steps, payload } = std::mem::take(&mut self.request).finish();
        let outcomes = if steps.is_empty() { Vec::new() } else { self.group.compound_as(&Caller::process(), &steps, &payload) };
        results(&steps, outcomes).into_iter().try_for_each(|result| result.map(drop))
    }
}

/// Operations that the group has in flight together. Those of one object or directory keep their order.
#[derive(Default)]
pub(super) struct Request {
    steps: Vec<Step>,
    payload: Vec<u8>,
    /// Of the payload, of long texts and values in the steps, and of the answers.
    bytes: usize,
}

fn size(fop: &Fop, data: &[u8]) -> usize {
    data.len()
        + fop.answer_bytes()
        + if let Fop::SetXattr { value: text, .. } | Fop::Symlink { target: text, .. } = fop { text.len() } else { 0 }
}

impl Request {
    pub(super) const fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub(super) fn has_room_for(&self, changes: &[(Fop, Bytes)]) -> bool {
        let bytes: usize = changes.iter().map(|(fop, data)| size(fop, data)).sum();
        self.steps.len() + changes.len() <= LATE_MAX && self.bytes + bytes <= REQUEST_BYTES_MAX
    }

    pub(super) fn push(&mut self, fop: Fop, data: &[u8]) -> Result<(), Errno> {
        self.bytes += size(&fop, data);
        self.steps.push(Step::Late { fop, bytes: u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?, time: MOVER_TIME });
        self.payload.extend_from_slice(data);
        Ok(())
    }

    pub(super) fn finish(self) -> pipeline::Request {
        pipeline::Request { steps: self.steps, payload: self.payload.into() }
    }
}

/// One outcome for each of the steps of a [`Request`]. A short write is an error.
pub(super) fn results(steps: &[Step], outcomes: Vec<Outcome>) -> Vec<Outcome> {
    let mut outcomes = outcomes.into_iter();
    let result = |step: &Step| {
        let result = match outcomes.next().unwrap_or(Err(Errno::EIO)) {
            Ok((Reply::Written { len, .. }, _)) if (len as usize) < step.bytes() => Err(Errno::ENOSPC),
            outcome => outcome,
        };
        result.inspect_err(|e| tracing::debug!(?step, %e, "an operation failed during the move of a bucket"))
    };
    steps.iter().map(result).collect()
}
