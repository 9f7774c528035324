//! Sends an applier's operations to the groups of its target, and makes them durable.

use super::scope::Scope;
use super::{ApplyError, Res};
use crate::config::record::{BucketTable, VolumeRecord};
use crate::distribute::BACKGROUND;
use crate::jobs::maintenance::Maintenance;
use crate::support::parallel::in_parallel;
use brickraft_driver::{now, since, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, FopResult, Gfid, PAYLOAD_BYTES_MAX, Reply, SetAttr, TimeSpec, if_any};
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::pipeline::{Pipeline, Request};
use brickraft_vocabulary::pointer::{bucket_of_name, far_name};
use brickraft_vocabulary::snapshot::layout::find_retired;
use brickraft_vocabulary::steps::{LATE_MAX, Step};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// An applier's operations are deferred ones with this time, which bricks accept only from a session that has a claim.
const APPLIER_TIME: TimeSpec = TimeSpec { sec: -4, nsec: 0 };

/// A name in a directory.
pub(super) type Name = (Gfid, Bytes);

pub(super) fn lookup((parent, name): Name) -> Fop {
    Fop::Lookup { parent, name }
}

pub(super) fn rename((parent, name): Name, (new_parent, new_name): Name, flags: u32) -> Fop {
    Fop::Rename { parent, name, new_parent, new_name, flags }
}

pub(super) fn leave((parent, name): Name, gfid: Gfid) -> Fop {
    Fop::Leave { parent, name, gfid }
}

/// A gfid in the bucket of the name's directory, which a repeated step finds again.
pub(super) fn derive((dir, name): &Name, salt: &[u8]) -> Gfid {
    Gfid(xxh3_128(&[&dir.0[..], salt, name].concat()).to_be_bytes()).moved_to(dir.bucket())
}

/// The error of an operation on a name.
pub(super) fn name_error(dir: Gfid, name: &[u8], e: Errno) -> ApplyError {
    ApplyError::Failed(format!("apply the name \"{}\" in directory {dir}", name.escape_ascii()), e)
}

/// Whether a group's disk has clearly more room than the bricks reserve.
fn has_room(client: &Maintenance, group: usize) -> bool {
    let reply = client.groups.router.group(group).and_then(|group| group.call_as(&Caller::process(), &Fop::StatFs, &[]));
    matches!(reply, Ok((Reply::StatFs(disk), _)) if disk.bavail > disk.blocks / 16)
}

fn error((client, table): (&Maintenance, &BucketTable), fop: &Fop, e: Errno) -> ApplyError {
    match (fop.names().min_by_key(|(dir, _)| dir.is_per_group()), fop) {
        (Some((dir, name)), _) => name_error(dir, name, e),
        // ext4 says the same of a full inode as of a full disk, but freeing space would not help.
        (_, Fop::SetXattr { gfid, name, .. }) if e == Errno::ENOSPC && has_room(client, table.group_of(gfid.bucket())) => {
            ApplyError::Failed(format!("object {gfid} has no room for the attribute {}", name.escape_ascii()), Errno::E2BIG)
        }
        (_, Fop::SetXattr { gfid, name, .. }) => ApplyError::Failed(format!("set {} on object {gfid}", name.escape_ascii()), e),
        _ => ApplyError::Failed(format!("update object {}", subject(fop)), e),
    }
}

/// Whether the plan goes on after this error. Then it notes the file in [`Target::unwritable`].
fn skips(unwritable: &mut Option<BTreeSet<Gfid>>, fop: &Fop, e: Errno) -> bool {
    let (Fop::Write { gfid, .. } | Fop::Fallocate { gfid, .. } | Fop::SetAttr { gfid, set: SetAttr { size: Some(_), .. } }) = fop else {
        return false;
    };
    unwritable.as_mut().filter(|_| e == Errno::EIO).map(|files| files.insert(*gfid)).is_some()
}

/// A gfid in the bucket that an operation is about.
fn subject(fop: &Fop) -> Gfid {
    match fop.names().next() {
        Some((dir, name)) => bucket_of_name(dir, name).map_or(dir, Gfid::placeholder),
        None => fop.effects().object().unwrap_or(Gfid::ROOT),
    }
}

#[derive(Debug)]
pub(super) struct Target {
    pub client: Arc<Maintenance>,
    /// No rebalance changes it during a claim.
    table: BucketTable,
    /// Whether the name of an object in another bucket must be a pointer.
    pub needs_pointers: bool,
    /// Ends the temporary names of this claim in `FAR`.
    pub tag: Gfid,
    /// `None`: plans may change the whole volume.
    pub scope: Option<Arc<Scope>>,
    /// The files whose data is so damaged that it cannot be changed. `None`: that is an error.
    pub unwritable: Option<BTreeSet<Gfid>>,
    /// The primaries that were used since the last sync. Queries count too, since they may show unsynced work of an earlier applier.
    unsynced: BTreeMap<usize, Order>,
}

impl Target {
    pub fn new(client: Arc<Maintenance>) -> Self {
        Self {
            client,
            table: BucketTable::single(),
            needs_pointers: false,
            tag: Gfid::FAR,
            scope: None,
            unwritable: None,
            unsynced: BTreeMap::new(),
        }
    }

    pub fn configure(&mut self, volume: &VolumeRecord, claim: &str) {
        (self.table, self.needs_pointers) = (volume.buckets.clone(), volume.apart);
        self.tag = Gfid(xxh3_128(claim.as_bytes()).to_be_bytes());
    }

    /// The name that an object has between two others.
    pub fn parking(&self, gfid: Gfid) -> Name {
        (Gfid::FAR, far_name(gfid, self.tag))
    }

    pub fn groups(&self) -> BTreeSet<usize> {
        self.table.ranges.iter().map(|range| range.group).collect()
    }

    pub fn home(&self, gfid: Gfid) -> usize {
        self.table.group_of(gfid.bucket())
    }

    /// Sends each group a query that only an applier may send.
    pub fn await_claim(&mut self) -> Res {
        let is_outdated = || self.client.view.known().table.version < self.table.version;
        if is_outdated() && self.client.view.known_after(self.table.version - 1).table != self.table {
            return Err(ApplyError::Failed("read the target's bucket table".into(), Errno::ESTALE));
        }
        let (began, buckets) = (now(), BTreeMap::from_iter(self.table.ranges.iter().map(|range| (range.group, range.first))));
        let probe = |first: &u16| find_retired(Gfid::placeholder(Bucket(*first)));
        loop {
            match self.try_all(buckets.values().map(probe)).into_iter().find_map(|result| if_any(result).err()) {
                None => break,
                Some(Errno::EPERM) if since(began) < BACKGROUND => thread::sleep(BACKGROUND / 200),
                Some(e) => return Err(ApplyError::Failed("claim the target's groups".into(), e)),
            }
        }
        self.unsynced.clear();
        Ok(())
    }

    pub fn writer(&mut self) -> Writer<'_> {
        let Self { client, table, unwritable, unsynced, .. } = self;
        Writer { client, table, unwritable, unsynced, lanes: BTreeMap::new(), count: 0, done: Vec::new() }
    }

    /// Executes operations with their payloads, whatever becomes of the others. Successful ones on one object keep their order.
    pub fn execute(&mut self, all: impl IntoIterator<Item = (Fop, Bytes)>) -> Vec<(Fop, FopResult)> {
        let mut writer = self.writer();
        all.into_iter().for_each(|(fop, payload)| writer.push(fop, &payload));
        writer.flush();
        writer.done.sort_unstable_by_key(|(number, ..)| *number);
        writer.done.into_iter().map(|(_, fop, result)| (fop, result)).collect()
    }

    pub fn try_all(&mut self, all: impl IntoIterator<Item = Fop>) -> Vec<FopResult> {
        self.execute(all.into_iter().map(|fop| (fop, Bytes::new()))).into_iter().map(|(_, result)| result).collect()
    }

    /// The replies, with `None` for the errors in `expected`.
    pub fn run_except(&mut self, expected: &[Errno], all: impl IntoIterator<Item = Fop>) -> Res<Vec<Option<Reply>>> {
        let results = self.execute(all.into_iter().map(|fop| (fop, Bytes::new())));
        let check = |(fop, result): (Fop, FopResult)| match result {
            Ok(reply) => Ok(Some(reply)),
            Err(e) if expected.contains(&e) || skips(&mut self.unwritable, &fop, e) => Ok(None),
            Err(e) => Err(error((&self.client, &self.table), &fop, e)),
        };
        results.into_iter().map(check).collect()
    }

    pub fn run(&mut self, all: impl IntoIterator<Item = Fop>) -> Res {
        self.run_except(&[], all).map(drop)
    }

    /// For names and objects that need not exist.
    pub fn run_if_any(&mut self, all: impl IntoIterator<Item = Fop>) -> Res<Vec<Option<Reply>>> {
        self.run_except(&[Errno::ENOENT], all)
    }

    /// Whether each object exists and has a name.
    pub fn has(&mut self, objects: impl IntoIterator<Item = Gfid>) -> Res<Vec<bool>> {
        let replies = self.run_if_any(objects.into_iter().map(|gfid| Fop::GetAttr { gfid }))?;
        Ok(replies.iter().map(|reply| matches!(reply, Some(Reply::Attr(attr)) if attr.nlink > 0)).collect())
    }

    /// Makes everything durable.
    pub fn sync(&mut self) -> Res {
        self.fsync(true).map(|()| self.unsynced.clear())
    }

    /// Makes the changes of names in `FAR` durable.
    pub fn sync_far(&self) -> Res {
        self.fsync(false)
    }

    fn fsync(&self, data_only: bool) -> Res {
        let client = self.client.clone();
        let sync = move |caller: &Caller, &(number, primary): &(usize, Order)| {
            let failed = |e| ApplyError::Failed(format!("sync group {number} of the target"), e);
            let group = client.groups.router.group(number).map_err(failed)?;
            group.call_as(caller, &Fop::Fsync { gfid: Gfid::FAR, data_only }, &[]).map_err(failed)?;
            if group.order_of(Gfid::ROOT) == primary { Ok(()) } else { Err(ApplyError::Unsynced) }
        };
        in_parallel(&Caller::process(), self.unsynced.clone().into_iter().collect(), sync).into_iter().collect()
    }
}

/// An operation with its number and result.
type Done = (usize, Fop, FopResult);

/// Packs operations into requests, and keeps a window of those in flight to each group.
pub(super) struct Writer<'a> {
    client: &'a Maintenance,
    table: &'a BucketTable,
    unwritable: &'a mut Option<BTreeSet<Gfid>>,
    unsynced: &'a mut BTreeMap<usize, Order>,
    lanes: BTreeMap<usize, Lane<'a>>,
    count: usize,
    done: Vec<Done>,
}

impl Writer<'_> {
    pub fn push(&mut self, fop: Fop, payload: &[u8]) {
        let home = self.table.group_of(subject(&fop).bucket());
        self.count += 1;
        let lane = match (self.lanes.entry(home), self.client.groups.router.group(home)) {
            (Entry::Occupied(lane), _) => lane.into_mut(),
            (Entry::Vacant(_), Err(e)) => return self.done.push((self.count, fop, Err(e))),
            (Entry::Vacant(new), Ok(group)) => {
                self.unsynced.entry(home).or_insert_with(|| group.order_of(Gfid::ROOT));
                let (steps, payload, bytes, numbers, is_down) = Default::default();
                new.insert(Lane { pipeline: group.pipeline(Caller::process()), steps, payload, bytes, numbers, is_down })
            }
        };
        let bytes = match &fop {
            Fop::SetXattr { value: text, .. } | Fop::Symlink { target: text, .. } => text.len(),
            // Its answer can have 64 KiB, and a response has room for less than 16 MiB.
            Fop::ListXattr { .. } => PAYLOAD_BYTES_MAX / 128,
            _ => 0,
        } + payload.len();
        if lane.steps.len() == LATE_MAX || lane.bytes + bytes > PAYLOAD_BYTES_MAX {
            lane.send(&mut self.done);
        }
        if lane.is_down {
            return self.done.push((self.count, fop, Err(Errno::ENOTCONN)));
        }
        lane.steps.push(Step::Late { fop, bytes: payload.len() as u32, time: APPLIER_TIME });
        lane.payload.extend_from_slice(payload);
        lane.numbers.push_back(self.count);
        lane.bytes += bytes;
    }

    /// Waits for all results.
    pub fn flush(&mut self) {
        self.lanes.values_mut().for_each(|lane| lane.send(&mut self.done));
        self.lanes.values_mut().for_each(|lane| while lane.receive(&mut self.done) {});
    }

    /// The first error among the results that have arrived.
    pub fn check(&mut self) -> Res {
        self.done.drain(..).try_for_each(|(_, fop, result)| match result {
            Err(e) if !skips(self.unwritable, &fop, e) => Err(error((self.client, self.table), &fop, e)),
            _ => Ok(()),
        })
    }
}

struct Lane<'a> {
    pipeline: Box<dyn Pipeline + 'a>,
    /// The next request, and its size.
    steps: Vec<Step>,
    payload: Vec<u8>,
    bytes: usize,
    /// Of the operations without a result.
    numbers: VecDeque<usize>,
    is_down: bool,
}

impl Lane<'_> {
    fn send(&mut self, done: &mut Vec<Done>) {
        if !self.steps.is_empty() {
            while !self.pipeline.has_room() && self.receive(done) {}
            self.pipeline.send(Request { steps: std::mem::take(&mut self.steps), payload: std::mem::take(&mut self.payload).into() });
            self.bytes = 0;
        }
    }

    fn receive(&mut self, done: &mut Vec<Done>) -> bool {
        let Some((Request { steps, .. }, mut outcomes)) = self.pipeline.receive() else { return false };
        self.is_down |= outcomes.contains(&Err(Errno::ENOTCONN));
        outcomes.resize(steps.len(), Err(if self.is_down { Errno::ENOTCONN } else { Errno::EIO }));
        for ((number, step), outcome) in self.numbers.drain(..steps.len()).zip(steps).zip(outcomes) {
            let Step::Late { fop, bytes, .. } = step else { unreachable!("a lane sends no others") };
            let is_short = matches!(outcome, Ok((Reply::Written { len, .. }, _)) if len < bytes);
            done.push((number, fop, if is_short { Err(Errno::ENOSPC) } else { outcome.map(|(reply, _)| reply) }));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn bricks_expect_the_same_time() {
        assert_eq!(super::APPLIER_TIME, brickraft_brick::replica::APPLIER_TIME);
    }
}
