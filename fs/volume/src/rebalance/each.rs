//! Many operations in few requests.

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::gate::MOVER_TIME;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;

/// Most bytes that one request carries, or reads.
pub(super) const REQUEST_BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

/// Carries out each operation, whatever becomes of the others.
pub(super) fn each<V: Translator>(group: &V, fops: &[Fop]) -> Vec<Outcome> {
    let steps: Vec<Step> = fops.iter().cloned().map(Step::plain).collect();
    let mut outcomes = Vec::with_capacity(steps.len());
    while outcomes.len() < steps.len() {
        let rest = &steps[outcomes.len()..];
        let read = |step: &Step| match step.fop() {
            Some(Fop::Read { len, .. } | Fop::ReadDir { bytes: len, .. }) => *len as usize,
            Some(Fop::GetXattr { .. }) => 64 << 10,
            _ => 0,
        };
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

/// Changes that the group has in flight together. Those of one object or directory keep their order.
pub(super) struct Batch<'a, V> {
    group: &'a V,
    steps: Vec<Step>,
    payload: Vec<u8>,
    /// Of the payload, and of long texts and values in the steps.
    bytes: usize,
}

impl<'a, V: Translator> Batch<'a, V> {
    pub(super) fn new(group: &'a V) -> Self {
        Self { group, steps: Vec::new(), payload: Vec::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, fop: Fop) -> Result<(), Errno> {
        self.push_with(fop, &[])
    }

    pub(super) fn push_with(&mut self, fop: Fop, data: &[u8]) -> Result<(), Errno> {
        let size =
            data.len() + if let Fop::SetXattr { value: text, .. } | Fop::Symlink { target: text, .. } = &fop { text.len() } else { 0 };
        if self.steps.len() >= LATE_MAX || (self.bytes > 0 && self.bytes + size > REQUEST_BYTES_MAX) {
            self.send()?;
        }
        let bytes = u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?;
        self.steps.push(Step::Late { fop, bytes, time: MOVER_TIME });
        self.payload.extend_from_slice(data);
        self.bytes += size;
        Ok(())
    }

    /// See [`Request::send`].
    pub(super) fn send(&mut self) -> Result<(), Errno> {
        self.take().send(self.group)
    }

    /// What has not been sent yet.
    pub(super) fn take(&mut self) -> Request {
        self.bytes = 0;
        Request { steps: std::mem::take(&mut self.steps), payload: std::mem::take(&mut self.payload) }
    }
}

/// A part of a [`Batch`] that fits into one request.
pub(super) struct Request {
    steps: Vec<Step>,
    payload: Vec<u8>,
}

impl Request {
    pub(super) const fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Fails with the first refusal. Later changes were still tried.
    pub(super) fn send(self, group: &impl Translator) -> Result<(), Errno> {
        let Self { steps, payload } = self;
        let mut outcomes = if steps.is_empty() { Vec::new() } else { group.compound_as(&Caller::process(), &steps, &payload) }.into_iter();
        for step in &steps {
            let result = match outcomes.next().unwrap_or(Err(Errno::EIO)) {
                Ok((Reply::Written { len, .. }, _)) if (len as usize) < step.bytes() => Err(Errno::ENOSPC),
                outcome => outcome.map(drop),
            };
            result.inspect_err(|e| tracing::debug!(?step, %e, "a change was refused while a bucket moves"))?;
        }
        Ok(())
    }
}
