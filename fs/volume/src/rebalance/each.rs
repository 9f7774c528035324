//! Many operations in few requests.

use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Reply};
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;

/// Most bytes that one request carries, or reads.
pub(super) const REQUEST_BYTES_MAX: usize = 512 << 10;

/// Carries out each operation, whatever becomes of the others.
pub(super) fn each<V: Translator>(group: &V, fops: &[Fop]) -> Vec<Outcome> {
    let steps: Vec<Step> = fops.iter().cloned().map(Step::plain).collect();
    let mut outcomes = Vec::with_capacity(steps.len());
    while outcomes.len() < steps.len() {
        let rest = &steps[outcomes.len()..];
        let read = |step: &Step| if let Step::Do { fop: Fop::Read { len, .. }, .. } = step { *len as usize } else { 0 };
        let mut bytes = 0;
        let fit = rest.iter().take(STEPS_MAX).take_while(|step| {
            bytes += read(step);
            bytes <= REQUEST_BYTES_MAX || bytes == read(step)
        });
        let fit = fit.count();
        let some = group.compound_as(&Caller::process(), &rest[..fit], &[]);
        if some.is_empty() {
            outcomes.push(Err(Errno::EIO));
        }
        outcomes.extend(some);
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

/// Changes that build on each other. The first refusal ends them.
pub(super) struct Changes<'a, V> {
    group: &'a V,
    steps: Vec<Step>,
    payload: Vec<u8>,
    /// Those that were sent.
    pub(super) sent: u64,
}

impl<'a, V: Translator> Changes<'a, V> {
    pub(super) fn new(group: &'a V) -> Self {
        Self { group, steps: Vec::new(), payload: Vec::new(), sent: 0 }
    }

    pub(super) fn push(&mut self, fop: Fop) -> Result<(), Errno> {
        self.push_with(fop, &[])
    }

    pub(super) fn push_with(&mut self, fop: Fop, data: &[u8]) -> Result<(), Errno> {
        if self.steps.len() >= STEPS_MAX || self.payload.len() + data.len() > REQUEST_BYTES_MAX {
            self.send()?;
        }
        let bytes = u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?;
        self.steps.push(Step::Do { fop, through: Through::default(), bytes });
        self.payload.extend_from_slice(data);
        Ok(())
    }

    pub(super) fn send(&mut self) -> Result<(), Errno> {
        let (steps, payload) = (std::mem::take(&mut self.steps), std::mem::take(&mut self.payload));
        if steps.is_empty() {
            return Ok(());
        }
        match self.group.in_order_as(&Caller::process(), &steps, &payload) {
            Ok(_) => {
                self.sent += steps.len() as u64;
                Ok(())
            }
            Err(e) => {
                tracing::debug!(?steps, %e, "a change was refused while a bucket moves");
                Err(e)
            }
        }
    }
}
