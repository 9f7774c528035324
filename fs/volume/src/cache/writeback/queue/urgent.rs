//! Lets the operations that a caller or a recall waits for overtake a backlog of other files' data.

use super::{Deferred, Needs, Queue, names};
use brickraft_driver::collections::HashSet;
use brickraft_vocabulary::fop::{Gfid, PAYLOAD_BYTES_MAX};
use std::collections::VecDeque;

impl Needs {
    fn includes(&self, deferred: &Deferred) -> bool {
        deferred.touches().any(|gfid| self.buckets.contains(&gfid.bucket()))
            || names(&deferred.fop).any(|name| self.all_names || self.names.contains(&name))
            || deferred.author.lock_scope.is_some_and(|scope| Some(scope.id) == self.lock_scope)
    }
}

impl Queue {
    /// Moves what `needs` waits for to the front, with all earlier operations on the same objects and directories.
    pub(in crate::cache::writeback) fn expedite(&mut self, needs: &Needs) {
        if needs.all || self.bytes < PAYLOAD_BYTES_MAX {
            return;
        }
        let mut objects: HashSet<Gfid> = needs.objects.iter().copied().chain(needs.range.as_ref().map(|(gfid, _)| *gfid)).collect();
        let (mut urgent, mut others, mut takes_all) = (VecDeque::new(), VecDeque::new(), false);
        for mut deferred in std::mem::take(&mut self.waiting).into_iter().rev() {
            deferred.is_urgent |= takes_all || needs.includes(&deferred) || deferred.touches().any(|gfid| objects.contains(&gfid));
            if deferred.is_urgent {
                objects.extend(deferred.touches());
                takes_all |= deferred.follows_all;
                urgent.push_front(deferred);
            } else {
                others.push_front(deferred);
            }
        }
        self.waiting = urgent.into_iter().chain(others).collect();
    }

    /// Whether the next batch has only such operations.
    pub(in crate::cache::writeback) fn has_urgent(&self) -> bool {
        self.waiting.front().is_some_and(|deferred| deferred.is_urgent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_driver::buffer::Buffer;
    use brickraft_vocabulary::caller::Caller;
    use brickraft_vocabulary::fop::{Fop, TimeSpec};

    #[test]
    fn a_rename_takes_its_files_data_along_and_leaves_an_upload_behind() {
        let (mut queue, [dir, film, note]) = (Queue::default(), [3, 4, 5].map(|n| Gfid([n; 16])));
        let op =
            |fop, len| Deferred { data: Buffer::concat(&[&vec![0; len]]), ..Deferred::new(&Caller::process(), fop, TimeSpec::default()) };
        let (write, rename) =
            (Fop::Append { gfid: note }, Fop::Rename { parent: dir, name: "a".into(), new_parent: dir, new_name: "b".into(), flags: 0 });
        queue.push(op(Fop::Append { gfid: film }, PAYLOAD_BYTES_MAX / 2));
        queue.push(op(write.clone(), 1));
        queue.push(op(Fop::Append { gfid: film }, PAYLOAD_BYTES_MAX / 2));
        queue.push(Deferred { also: vec![note], ..op(rename.clone(), 0) });
        queue.expedite(&Needs::object(dir));
        let batch = queue.take().expect("a batch").operations;
        assert_eq!(batch.iter().map(|deferred| &deferred.fop).collect::<Vec<_>>(), [&write, &rename]);
        queue.done(&batch, 1);
        assert!(!queue.blocks(&Needs::object(dir)) && queue.has_changes_of(film));
        assert_eq!(queue.confirmed(), 0, "a sync still waits for the upload");
    }
}
