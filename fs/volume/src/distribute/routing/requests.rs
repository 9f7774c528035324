//! Requests to the group that has an object: one operation, several in order, or many that are independent.

use super::Router;
use crate::distribute::unexpected;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, FopResult, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::{DIRECTORY, UNCACHED, intent_name};
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::collections::BTreeMap;

/// An operation and the token of the intent that it is done under, or [`UNCACHED`].
pub(crate) type Fenced = (Fop, u64);

/// The replies to the first steps of a request, and the error of the next one.
pub(crate) type Partial = (Vec<Reply>, Option<Errno>);

/// As in [`Reply::Objects`].
pub(crate) type Objects = Vec<(Gfid, FileKind, bool)>;

/// Whether the servers may have carried out a request that failed like this, or still may.
pub(crate) const fn is_unanswered(e: Errno) -> bool {
    matches!(e, Errno::ENOTCONN | Errno::EINTR)
}

/// Makes the last change in `FAR` or `INTENTS` durable, and with it all earlier changes of names in that group.
pub(crate) const fn sync(dir: Gfid) -> Fenced {
    (Fop::Fsync { gfid: dir, data_only: false }, UNCACHED)
}

pub(crate) fn erase(intent: Gfid, done: bool) -> Fenced {
    (Fop::Unlink { parent: Gfid::INTENTS, name: intent_name(intent, done) }, UNCACHED)
}

fn step((fop, fence): &Fenced, label: &[u8]) -> Step {
    let bytes = if matches!(fop.creates(), Some((Gfid::FAR, _))) { label.len() as u32 } else { 0 };
    Step::Do { fop: fop.clone(), through: Through { fence: *fence, hold: 0 }, bytes }
}

impl<V: Translator> Router<V> {
    /// An operation of the group that has `of`. The mount may answer it from its cache, or defer it.
    pub(crate) fn ask(&self, caller: &Caller, of: Gfid, fop: &Fop) -> FopResult {
        self.at_home(caller, of, |number, group| self.carry_out(caller, (number, group), fop, &[], Through::default()))
            .map(|(reply, _)| reply)
    }

    pub(crate) fn ask_attr(&self, caller: &Caller, of: Gfid, fop: &Fop) -> Result<Attr, Errno> {
        match self.ask(caller, of, fop)? {
            Reply::Attr(attr) => Ok(attr),
            other => Err(unexpected(fop, &other)),
        }
    }

    /// An operation that the group itself answers.
    pub(crate) fn send(&self, caller: &Caller, of: Gfid, fenced: Fenced) -> FopResult {
        self.send_all(caller, of, &[fenced])?.pop().ok_or(Errno::EIO)
    }

    /// Several in one request, up to the first that fails.
    pub(crate) fn send_all(&self, caller: &Caller, of: Gfid, all: &[Fenced]) -> Result<Vec<Reply>, Errno> {
        self.send_labelled(caller, of, all, &[])
    }

    /// The same, where one of them creates an object in `FAR` with this project `label`.
    pub(crate) fn send_labelled(&self, caller: &Caller, of: Gfid, all: &[Fenced], label: &[u8]) -> Result<Vec<Reply>, Errno> {
        let mut replies = Vec::new();
        self.send_rest(caller, of, all, label, &mut replies).map(|()| replies)
    }

    /// The last outcome of steps that are never split. If the object has moved, all are sent again.
    pub(crate) fn in_one_request(&self, caller: &Caller, of: Gfid, steps: &[Step], payload: &[u8]) -> Outcome {
        self.at_home(caller, of, |_, group| group.in_order_as(caller, steps, payload))
    }

    /// Sends those that have no reply yet.
    pub(crate) fn send_rest(&self, caller: &Caller, of: Gfid, all: &[Fenced], label: &[u8], replies: &mut Vec<Reply>) -> Result<(), Errno> {
        self.at_home(caller, of, |number, group| self.send_to(caller, (number, group), all, label, replies))
    }

    /// Steps for objects of several buckets in one request, up to the first that fails. `None`: `objects` are in several groups.
    /// Unlike other requests it does not follow a bucket that has moved, but fails with `EREMCHG`.
    pub(crate) fn send_together(&self, caller: &Caller, objects: &[Gfid], all: &[Fenced], label: &[u8]) -> Option<Partial> {
        let home = Some(self.home(*objects.first()?)).filter(|home| objects.iter().all(|gfid| self.home(*gfid) == *home))?;
        let mut replies = Vec::new();
        let failure = self.group(home).and_then(|group| self.send_to(caller, (home, group), all, label, &mut replies)).err();
        Some((replies, failure))
    }

    fn send_to(
        &self,
        caller: &Caller,
        (number, group): (usize, &V),
        all: &[Fenced],
        label: &[u8],
        replies: &mut Vec<Reply>,
    ) -> Result<(), Errno> {
        let rest = &all[replies.len()..];
        let steps: Vec<Step> = rest.iter().map(|fenced| step(fenced, label)).collect();
        let payload = if steps.iter().any(|step| step.bytes() > 0) { label } else { &[] };
        for ((fop, _), outcome) in rest.iter().zip(group.compound_as(caller, &steps, payload)) {
            replies.push(outcome?.0);
            self.note(fop, 0, number);
        }
        if replies.len() == all.len() { Ok(()) } else { Err(Errno::EIO) }
    }

    /// Sends each operation to the group that has its gfid, many in a request, whatever becomes of the others.
    pub(crate) fn send_each(&self, caller: &Caller, all: Vec<(Gfid, Fenced)>) -> Vec<FopResult> {
        self.send_each_as(caller, all, |fenced| step(fenced, &[]))
    }

    /// The same for queries of which many may find nothing. An ordinary step that fails ends its request, but a late one does not.
    pub(crate) fn query_each(&self, caller: &Caller, queries: impl Iterator<Item = (Gfid, Fop)>) -> Vec<FopResult> {
        let all = queries.map(|(of, query)| (of, (query, UNCACHED))).collect();
        self.send_each_as(caller, all, |(fop, _)| Step::independent(fop.clone()))
    }

    fn send_each_as(&self, caller: &Caller, all: Vec<(Gfid, Fenced)>, step: impl Fn(&Fenced) -> Step) -> Vec<FopResult> {
        let mut results = vec![Err(Errno::EIO); all.len()];
        let mut by_group: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        all.iter().enumerate().for_each(|(index, (of, _))| by_group.entry(self.home(*of)).or_default().push(index));
        for (group, indexes) in by_group {
            let (mut rest, mut batch) = (&indexes[..], STEPS_MAX);
            while !rest.is_empty() {
                let steps: Vec<Step> = rest.iter().take(batch).map(|index| step(&all[*index].1)).collect();
                let mut outcomes = self.group(group).map_or_else(|e| vec![Err(e)], |group| group.compound_as(caller, &steps, &[]));
                if let Some(&Err(e)) = outcomes.last().filter(|last| last.as_ref().is_err_and(|e| is_unanswered(*e))) {
                    outcomes.resize(rest.len(), Err(e));
                }
                let answered;
                (answered, rest) = rest.split_at(outcomes.len().clamp(1, rest.len()));
                // The steps after one that has failed are sent again, so they must stay in proportion to those that were answered.
                batch = STEPS_MAX.min(2 * answered.len());
                for (&index, outcome) in answered.iter().zip(outcomes) {
                    results[index] = match outcome {
                        Err(Errno::EREMCHG) => self.send(caller, all[index].0, all[index].1.clone()),
                        outcome => outcome.map(|(reply, _)| reply),
                    };
                }
            }
        }
        results
    }

    /// Whether an object or a pointer is on the bricks.
    pub(crate) fn exists(&self, caller: &Caller, gfid: Gfid) -> Result<bool, Errno> {
        if_any(self.send(caller, gfid, (Fop::GetAttr { gfid }, UNCACHED))).map(|found| found.is_some())
    }

    /// The object or pointer with this name in the group that has `of`.
    pub(crate) fn holder(&self, caller: &Caller, of: Gfid, (parent, name): (Gfid, Bytes), token: u64) -> Result<Option<Gfid>, Errno> {
        if_any(self.send(caller, of, (Fop::Lookup { parent, name }, token))).map(|found| found?.object())
    }

    /// All objects of a bucket.
    pub(crate) fn objects_of(&self, caller: &Caller, bucket: Bucket) -> Result<Objects, Errno> {
        self.object_pages(caller, bucket).collect::<Result<Vec<_>, _>>().map(|pages| pages.concat())
    }

    /// The same, page by page. The caller must stop at an error.
    pub(crate) fn object_pages(&self, caller: &Caller, bucket: Bucket) -> impl Iterator<Item = Result<Objects, Errno>> {
        let (mut after, of) = (None, Gfid::in_bucket(bucket, [0xff; 14]));
        std::iter::from_fn(move || {
            let list = Fop::Objects { first: bucket.0, last: bucket.0, after };
            // The listing passes any gate. The second step fails in a group that the bucket has left.
            let steps = [list.clone(), Fop::GetAttr { gfid: of }].map(Step::plain);
            let page = self.at_home(caller, of, |_, group| match &mut group.compound_as(caller, &steps, &[])[..] {
                [_, Err(Errno::EREMCHG)] => Err(Errno::EREMCHG),
                [first, ..] => std::mem::replace(first, Err(Errno::EIO)),
                [] => Err(Errno::EIO),
            });
            match page {
                Ok((Reply::Objects(some), _)) => {
                    after = Some(some.last()?.0);
                    Some(Ok(some))
                }
                other => Some(other.and_then(|(reply, _)| Err(unexpected(&list, &reply)))),
            }
        })
    }
}

/// Creates a group's [`Gfid::INTENTS`], unless it is there.
pub(crate) fn intents_directory() -> Fop {
    Fop::MkDir { parent: Gfid::FAR, name: Bytes::from_static(DIRECTORY), gfid: Gfid::INTENTS, mode: 0o700, uid: 0, gid: 0 }
}
