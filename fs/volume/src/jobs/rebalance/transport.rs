//! Carries the copy engine's calls to two groups as file operations, many in one request.
//!
//! The source is usually on this server, and is asked synchronously. The requests for the target are pipelined, so that it receives one while
//! it replicates another.

use super::each::{REQUEST_BYTES_MAX, Request, each, results};
use brickraft_copy::calls::{ExactAttr, HealCall, HealResult, HealReturn};
use brickraft_copy::wire::{PROTOCOL, Side, Wire};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, Reply, SetAttr};
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::pipeline::Pipeline;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A call that is in flight.
struct Sent {
    id: u64,
    kind: Kind,
    operations: usize,
}

/// What a call returns.
enum Kind {
    Query(Fop),
    Change,
    Batch,
}

/// See the module's text. `ENOENT` means that the source has no such object any more. If the target lacks one, that is `ESTALE`.
pub(super) struct Transport<'a, V> {
    wire: Wire,
    from: &'a V,
    to: Box<dyn Pipeline + 'a>,
    renamed: BTreeMap<Gfid, Gfid>,
    /// Objects that were removed from the target during this round.
    removed: BTreeSet<Gfid>,
    /// Their mode cannot be set.
    symlinks: BTreeSet<Gfid>,
    /// Calls for the target that wait for room in the window.
    queue: VecDeque<(u64, HealCall)>,
    /// The calls of each request in the pipeline.
    in_flight: VecDeque<Vec<Sent>>,
}

impl<'a, V: Translator> Transport<'a, V> {
    pub(super) fn new(wire: Wire, from: &'a V, to: &'a V, renamed: BTreeMap<Gfid, Gfid>) -> Self {
        let (removed, symlinks) = (BTreeSet::new(), BTreeSet::new());
        Self {
            wire,
            from,
            to: to.pipeline(Caller::process()),
            renamed,
            removed,
            symlinks,
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
        }
    }

    pub(super) fn begin_round(&mut self) {
        self.removed.clear();
        self.symlinks.clear();
    }

    /// Waits for the requests in flight, and cancels the calls that a failed round has left.
    pub(super) fn finish_round(&mut self) {
        self.drain();
        self.queue.clear();
        self.wire.clear();
    }

    /// The object is being removed from the target. Nothing more is sent for it in this round.
    pub(super) fn forget(&mut self, gfid: Gfid) {
        self.removed.insert(gfid);
    }

    /// Has the source's group repair a file that does not match its signature.
    pub(super) fn report_damage(&self, gfid: Gfid) {
        tracing::warn!(%gfid, "a file does not match its checksum, and is not moved until it is repaired");
        each(self.from, &[Inspect::ReportMismatch.on(gfid)]);
    }

    /// Waits for the requests in flight. The engine gets their results.
    pub(super) fn drain(&mut self) {
        while self.wait_for_oldest() {}
    }

    /// Fills the window, and then asks the source or waits for one request.
    pub(super) fn step(&mut self) -> Result<(), Errno> {
        self.queue.extend(std::iter::from_fn(|| self.wire.pop(Side::Remote)));
        let has_returned = self.fail_removed();
        while self.to.has_room() && !self.queue.is_empty() {
            self.start_request()?;
        }
        // If there is no call and no request in flight, the engine is stuck.
        if has_returned || self.ask_source()? || self.wait_for_oldest() { Ok(()) } else { Err(PROTOCOL) }
    }

    fn fail_removed(&mut self) -> bool {
        let before = self.queue.len();
        self.queue.retain(|(id, call)| {
            let is_removed = call.object().is_some_and(|gfid| self.removed.contains(&gfid));
            is_removed.then(|| self.wire.put_return(*id, Err(Errno::ENOENT))).is_none()
        });
        self.queue.len() < before
    }

    fn ask_source(&mut self) -> Result<bool, Errno> {
        let (mut ids, mut fops, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < REQUEST_BYTES_MAX
            && let Some((id, call)) = self.wire.pop(Side::Local)
        {
            bytes += if let HealCall::Read { len, .. } = call { len as usize } else { 0 };
            fops.push(query(&call, call.object().ok_or(PROTOCOL)?).ok_or(PROTOCOL)?);
            ids.push(id);
        }
        for ((id, fop), outcome) in ids.iter().zip(&fops).zip(each(self.from, &fops)) {
            let result = outcome.and_then(|answer| query_result(fop, answer));
            if let Ok(HealReturn::Stats(found)) = &result {
                self.symlinks.extend(found.iter().flatten().filter(|o| o.attr.kind == FileKind::Symlink).map(|o| o.attr.gfid));
            }
            self.wire.put_return(*id, result);
        }
        Ok(!ids.is_empty())
    }

    /// Sends as many calls of the queue as fit one request. No call is split.
    fn start_request(&mut self) -> Result<(), Errno> {
        let (mut request, mut calls) = (Request::default(), Vec::new());
        while let Some((id, call)) = self.queue.front() {
            let (kind, operations) = self.translate(call)?;
            if !request.is_empty() && !request.has_room_for(&operations) {
                break;
            }
            calls.push(Sent { id: *id, kind, operations: operations.len() });
            operations.into_iter().try_for_each(|(fop, data)| request.push(fop, &data))?;
            self.queue.pop_front();
        }
        self.to.send(request.finish());
        self.in_flight.push_back(calls);
        Ok(())
    }

    fn wait_for_oldest(&mut self) -> bool {
        let Some((calls, (request, outcomes))) = self.in_flight.pop_front().zip(self.to.receive()) else { return false };
        let mut outcomes = results(&request.steps, outcomes).into_iter();
        for Sent { id, kind, operations } in calls {
            let own: Vec<Outcome> = outcomes.by_ref().take(operations).collect();
            let result = own.into_iter().collect::<Result<Vec<_>, Errno>>().and_then(|mut answers| match kind {
                Kind::Query(fop) => query_result(&fop, answers.pop().ok_or(PROTOCOL)?),
                Kind::Change => Ok(HealReturn::Done),
                Kind::Batch => Ok(HealReturn::Batch { returns: Vec::new(), failed: None }),
            });
            self.wire.put_return(id, result.map_err(|e| if e == Errno::ENOENT { Errno::ESTALE } else { e }));
        }
        true
    }

    /// A call for the target as file operations, each with its data.
    fn translate(&self, call: &HealCall) -> Result<(Kind, Vec<(Fop, Bytes)>), Errno> {
        let object = call.object().ok_or(PROTOCOL)?;
        let gfid = self.renamed.get(&object).copied().unwrap_or(object);
        if let Some(fop) = query(call, gfid) {
            return Ok((Kind::Query(fop.clone()), vec![(fop, Bytes::new())]));
        }
        let (kind, parts) =
            if let HealCall::Batch(parts) = call { (Kind::Batch, &parts[..]) } else { (Kind::Change, std::slice::from_ref(call)) };
        let mut all = Vec::new();
        for part in parts {
            all.extend(changes(part, gfid, self.symlinks.contains(&object))?);
        }
        if all.len() > LATE_MAX { Err(PROTOCOL) } else { Ok((kind, all)) }
    }
}

fn query(call: &HealCall, gfid: Gfid) -> Option<Fop> {
    let query = match *call {
        HealCall::Read { offset, len, .. } => return Some(Fop::Read { gfid, offset, len }),
        HealCall::Stat { .. } => Inspect::Stat,
        HealCall::Xattrs { .. } => Inspect::Xattrs,
        HealCall::Signature { .. } => Inspect::Signature,
        HealCall::Sums { offset, end, .. } => Inspect::Sums { offset, end },
        HealCall::Allocated { offset, end, .. } => Inspect::Allocated { offset, end },
        _ => return None,
    };
    Some(query.on(gfid))
}

/// The operations that do what `call` does, each with its data.
fn changes(call: &HealCall, gfid: Gfid, is_symlink: bool) -> Result<Vec<(Fop, Bytes)>, Errno> {
    let fop = match call.clone() {
        HealCall::Write { hole, extents, .. } => {
            let punch = hole.map(|(offset, len)| Fop::Fallocate { gfid, offset, len, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE });
            let writes = extents.into_iter().map(|(offset, data)| (Fop::Write { gfid, offset }, data));
            return Ok(punch.map(|fop| (fop, Bytes::new())).into_iter().chain(writes).collect());
        }
        HealCall::Truncate { size, .. } => Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } },
        HealCall::Reserve { offset, len, .. } => Fop::Fallocate { gfid, offset, len, mode: FALLOC_KEEP_SIZE },
        HealCall::SetAttr { attr: ExactAttr { mode, uid, gid, atime, mtime }, .. } => {
            let (mode, uid, gid) = ((!is_symlink).then_some(mode), Some(uid), Some(gid));
            Fop::SetAttr { gfid, set: SetAttr { mode, uid, gid, size: None, atime: Some(atime), mtime: Some(mtime) } }
        }
        HealCall::SetXattr { name, value: Some(value), .. } => Fop::SetXattr { gfid, name, value, flags: 0 },
        HealCall::SetXattr { name, value: None, .. } => Fop::RemoveXattr { gfid, name },
        _ => return Err(PROTOCOL),
    };
    Ok(vec![(fop, Bytes::new())])
}

fn query_result(fop: &Fop, answer: (Reply, Bytes)) -> HealResult {
    match (fop, answer) {
        // Holes arrive as zeros. The engine punches them when it compares disk space.
        (&Fop::Read { offset, .. }, (_, data)) => {
            Ok(HealReturn::Data { extents: Vec::from_iter((!data.is_empty()).then_some((offset, data))) })
        }
        (_, (Reply::Data(encoded), _)) => postcard::from_bytes(&encoded).map_err(|_| PROTOCOL),
        _ => Err(PROTOCOL),
    }
}
