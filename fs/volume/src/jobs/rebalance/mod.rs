//! Moves buckets between a volume's groups while it is used: after groups came, before they go, or to fill them evenly.
//!
//! A *mover* works for the volume, one at a time. It is a client like a mount, but its session is named in the volume's record
//! ([`Rebalance`]), and the groups' gates let it pass ([`brickraft_vocabulary::gate`]). It hands the copying to movers on the servers
//! that have the data ([`lanes`]).
//!
//! # How buckets move
//!
//! 1. The record notes which are on their way. What an earlier attempt has left at their new group goes.
//! 2. The old group's primary starts a log of their changes. All of theirs is copied, and then the names and byte ranges of the log, until
//!    that is little ([`mirror`]).
//! 3. The old group's gate closes: clients wait. The rest is copied, and is durable at the new group.
//! 4. Files that are open or locked are so at the new group too, until their mounts have followed ([`handover`]).
//! 5. The record's table names the new group: from here on it is theirs. Both gates follow, the new group's first.
//! 6. The old group's copy goes.
//!
//! So a bucket is in one group at any time, and only what is in it waits, for the moment of step 3. A mover that dies is followed by
//! another, with a higher term, which the gates hold the earlier one to: that can change nothing any more, however late it wakes.
//!
//! Buckets are not cut. So a directory whose files weigh more than a group should bear has them spread first ([`divide`]).
//!
//! # What does not move yet
//!
//! Buckets in which a mount of 0.2.0 has locked a file are tried again until that is over.
//!
//! A volume that began with one group has plain names for objects of other buckets. Before the first move they become pointers: each
//! bucket's gate is closed for the moment that this takes.

mod audit;
mod client;
mod content;
mod divide;
mod each;
mod handover;
mod lanes;
mod listing;
mod mirror;
mod pace;
mod prepare;
mod remove;
mod salvage;
mod scan;
mod span;
mod tail;
#[cfg(test)]
mod tests;
mod times;
mod transport;
mod tree;

pub use crate::config::rebalance::{Lane, LaneResult, Moving, Rebalance, RebalanceState};
pub use client::{rebalance, run_lane};

use crate::config::buckets::{BUCKETS, Loads, TableError};
use crate::config::record::{BucketTable, VolumeRecord};
use crate::distribute::clients::Clients;
use crate::distribute::wide::HEAVY;
use crate::support::timeouts::TABLE_DELAY_MAX;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::{GATE, Gate, SPANS_MAX, Span, next_name};
use brickraft_vocabulary::inspection::BucketSizes;
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::pointer::POINTER_ID;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use each::attributes;
use handover::Handover;
use listing::{FarNames, object_pages};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Between two looks at what others change: the lanes, the change log, and buckets that are in use.
const POLL: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 200 });
/// The pause between attempts at buckets that are in use doubles up to so many polls.
const BUSY_POLLS_MAX: u32 = 16;

/// [`Rebalance::why`] while damage blocks it.
#[doc(hidden)]
pub const UNREADABLE_FILE: &str =
    "damaged files or directories cannot be moved; `brickraft status` names them: restore, confirm or remove them";
/// The same while a new group cannot get the list of snapshots.
#[doc(hidden)]
pub const UNREADABLE_SNAPSHOTS: &str = "a brick cannot read its list of snapshots; `brickraft status` names it: run fsck on its disk";
/// The same for an object that has lost a name, or has a hard link outside the volume.
const UNNAMED: &str = "cannot find all names of an object; run `brickraft volume check`";

/// Whether this [`Rebalance::why`] lasts until an operator acts.
#[doc(hidden)]
#[must_use]
pub fn needs_operator(why: &str) -> bool {
    [UNREADABLE_FILE, UNREADABLE_SNAPSHOTS, UNNAMED].contains(&why)
}

/// Why a mover stops before its end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// Another one is at work, or nobody wants it any more.
    #[error("the rebalance was stopped, or another server has taken it over")]
    Over,
    /// A group refused something.
    #[error("{0}")]
    Refused(#[from] Errno),
    /// The table cannot be made.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The record cannot be read, changed or acted on just now.
    #[error("{0}")]
    Record(String),
}

/// Where the volume's record is kept.
pub trait Ledger {
    /// Changes the record as one step, and gives it back as it is then. `change` may be called several times.
    ///
    /// # Errors
    /// What `change` says, or [`Trouble::Record`].
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble>;

    /// Rests after a piece of work, so that others have their share of the servers too; the error ends the work.
    ///
    /// # Errors
    /// [`Trouble::Over`].
    fn rest(&self, worked: Duration) -> Result<(), Trouble>;

    /// Whether servers run the lanes in the record ([`Mover::run_lane`]). Otherwise the mover copies everything itself, as
    /// programs written against 0.2.0 expect.
    fn has_lanes(&self) -> bool {
        false
    }
}

/// See the module's text. `V` is the client of one group.
pub struct Mover<'a, V, L> {
    groups: Clients<'a, V>,
    ledger: &'a L,
    /// Its session at all groups.
    session: u64,
    term: u64,
    /// The oldest first.
    handovers: Vec<Handover>,
    /// Those of the lanes end by then.
    lanes_let_go: Instant,
    /// No bucket changes its group before. A mount that still knows of only one group may defer a mkdir in any bucket.
    first_commit: Instant,
    /// It has looked for plain names across buckets a second time.
    has_prepared: bool,
    /// The names in the groups' `FAR`, as last seen.
    far: BTreeMap<usize, FarNames>,
}

impl<'a, V: Translator, L: Ledger> Mover<'a, V, L> {
    /// A mover whose clients, which `open` gives, all speak for `session`.
    pub fn new(ledger: &'a L, session: u64, open: &'a (dyn Fn(usize) -> V + Sync)) -> Self {
        Self {
            groups: Clients::new(open),
            ledger,
            session,
            term: 0,
            handovers: Vec::new(),
            lanes_let_go: driver::now(),
            first_commit: driver::now(),
            has_prepared: false,
            far: BTreeMap::new(),
        }
    }

    fn group(&self, number: usize) -> Result<&V, Trouble> {
        Ok(self.groups.get(number)?)
    }

    /// Changes the record, if this still is the mover of the volume or of a lane.
    fn note(&self, mut change: impl FnMut(&mut VolumeRecord, &mut Rebalance)) -> Result<VolumeRecord, Trouble> {
        self.ledger.change(&mut |volume| {
            let mut rebalance = volume.rebalance.take().ok_or(Trouble::Over)?;
            if !rebalance.is_run_by(self.session) {
                return Err(Trouble::Over);
            }
            change(volume, &mut rebalance);
            volume.rebalance = Some(rebalance);
            Ok(())
        })
    }

    /// Moves what is to be moved.
    ///
    /// # Errors
    /// What ended it. The record then says that it still runs, so that another mover goes on, unless that is in vain.
    pub fn run(&mut self) -> Result<(), Trouble> {
        let mut volume = self.begin()?;
        if let Some(lost) = volume.rebalance.as_ref().and_then(|rebalance| rebalance.salvage.as_deref()) {
            self.salvage(&volume, lost)?;
            let end = |_: &mut VolumeRecord, rebalance: &mut Rebalance| {
                rebalance.salvage = None;
                rebalance.end(RebalanceState::Completed);
            };
            return self.note(end).map(drop);
        }
        if !volume.apart {
            self.first_commit = driver::now() + TABLE_DELAY_MAX;
            volume.group_numbers().try_for_each(|group| self.prepare(group, &volume.buckets))?;
            volume = self.note(|volume, _| volume.apart = true)?;
        }
        let (target, mut heavy) = self.target(&volume)?;
        let mut polls = 1;
        loop {
            let spans = moves(&volume.buckets, &target);
            let left: u64 = spans.iter().map(|m| u64::from(m.last - m.first) + 1).sum();
            self.note(|_, rebalance| rebalance.plan(left))?;
            // What is heavy goes when it has become light.
            let spans: Vec<Moving> = spans.into_iter().flat_map(|moving| moving.without(&heavy)).collect();
            let waits = if self.ledger.has_lanes() {
                self.delegate(spans)?
            } else {
                spans.into_iter().map(|moving| self.move_all(moving)).sum::<Result<u64, Trouble>>()?
            };
            if !heavy.is_empty() {
                // Takes the gates back from the lanes.
                self.begin()?;
                std::mem::take(&mut heavy).into_iter().try_for_each(|dir| self.divide(dir))?;
                volume = self.note(|_, _| {})?;
                continue;
            }
            if waits == 0 {
                break;
            }
            self.let_go(false);
            polls = BUSY_POLLS_MAX.min(polls * 2);
            thread::sleep(POLL * polls);
            self.ledger.rest(Duration::ZERO)?;
            volume = self.note(|_, _| {})?;
        }
        self.let_go(true);
        thread::sleep(self.lanes_let_go.saturating_duration_since(driver::now()));
        self.note(|_, rebalance| rebalance.end(RebalanceState::Completed)).map(drop)
    }

    /// Tells the servers that it is over, once the mounts have had their time to follow what has moved.
    fn close(&mut self) {
        self.let_go(true);
        self.groups.opened().for_each(|group| group.close());
    }

    /// Takes over from whoever was at it before.
    fn begin(&mut self) -> Result<VolumeRecord, Trouble> {
        let (session, is_first) = (self.session, self.term == 0);
        let volume = self.ledger.change(&mut |volume| {
            let rebalance = volume.rebalance.as_mut().filter(|r| r.state == RebalanceState::Running).ok_or(Trouble::Over)?;
            if !is_first && rebalance.mover != session {
                return Err(Trouble::Over);
            }
            (rebalance.term, rebalance.mover) = (rebalance.term + 1, session);
            rebalance.revoke_lanes();
            Ok(())
        })?;
        let rebalance = volume.rebalance.clone().ok_or(Trouble::Over)?;
        self.term = rebalance.term;
        self.restore_times(&volume.buckets, &rebalance.mtimes)?;
        for group in volume.group_numbers() {
            self.set_gate(group, &volume.buckets, None)?;
        }
        for moving in rebalance.moving.iter().chain(&rebalance.interrupted) {
            self.clear_spare(&volume, *moving)?;
        }
        self.note(|_, rebalance| (rebalance.moving, rebalance.interrupted) = (None, Vec::new()))?;
        if let Some(dir) = rebalance.dividing.as_deref().and_then(Gfid::parse) {
            self.clear_copies(&volume, dir)?;
            self.note(|_, rebalance| rebalance.dividing = None)?;
        }
        Ok(volume)
    }

    /// Of an interrupted move, one of both groups has a copy that is nobody's.
    fn clear_spare(&self, volume: &VolumeRecord, Moving { first, last, from, to }: Moving) -> Result<(), Trouble> {
        let spare = if volume.buckets.group_of(Bucket(first)) == to { from } else { to };
        if volume.groups.get(spare).is_none_or(Vec::is_empty) { Ok(()) } else { self.clear(spare, Span { first, last }) }
    }

    /// Makes a group's gate say what the table says, and closes `closed` besides.
    fn set_gate(&self, group: usize, table: &BucketTable, closed: Option<Span>) -> Result<(), Trouble> {
        let mut gate = Gate { term: self.term, mover: self.session, closed: closed.into_iter().collect(), gone: Vec::new() };
        for range in table.ranges.iter().filter(|range| range.group != group) {
            gate.set_gone(Span { first: range.first, last: range.last }, true);
        }
        if gate.gone.len() > SPANS_MAX {
            return Err(Trouble::Record(format!("group {group} would have more than {SPANS_MAX} ranges of buckets")));
        }
        let (client, parent) = (self.group(group)?, Gfid::FAR);
        let (name, gfid) = (Bytes::from(next_name(self.session)), Gfid::in_bucket(Gfid::FAR.bucket(), driver::random()));
        let (target, uid, gid) = (Bytes::from(gate.to_string()), POINTER_ID, POINTER_ID);
        for polls in 0.. {
            match client.call_as(&Caller::process(), &Fop::Unlink { parent, name: name.clone() }, &[]) {
                Ok(_) | Err(Errno::ENOENT) => break,
                // A read-only volume refuses a new mover until the group's server has seen the record that names it.
                Err(Errno::EROFS) if polls < BUSY_POLLS_MAX => thread::sleep(POLL),
                Err(e) => return Err(e.into()),
            }
        }
        client.call_as(&Caller::process(), &Fop::Symlink { parent, name: name.clone(), gfid, target, uid, gid }, &[])?;
        let rename = Fop::Rename { parent, name, new_parent: parent, new_name: Bytes::from_static(GATE), flags: 0 };
        match client.call_as(&Caller::process(), &rename, &[]) {
            Err(Errno::ESTALE) => return Err(Trouble::Over),
            other => other?,
        };
        client.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: false }, &[])?;
        Ok(())
    }

    /// The table in which each group has its share of the room that there is, and the directories whose files are to be spread for it.
    fn target(&self, volume: &VolumeRecord) -> Result<(BucketTable, Vec<Gfid>), Trouble> {
        let emptied = volume.rebalance.as_ref().map(|r| r.emptied.clone()).unwrap_or_default();
        let (mut weights, mut free, mut bytes) = (vec![0; volume.groups.len()], 0_u64, vec![0; BUCKETS]);
        let mut least = u64::MAX;
        for number in volume.group_numbers() {
            let group = self.group(number)?;
            self.weigh(group, &mut bytes)?;
            let room = match group.call_as(&Caller::process(), &Fop::StatFs, &[])?.0 {
                Reply::StatFs(room) => room,
                _ => return Err(Errno::EIO.into()),
            };
            if !emptied.contains(&number) {
                let frsize = u64::from(room.frsize);
                least = least.min(room.blocks.saturating_mul(frsize) / HEAVY);
                // In units that other things on the same disks do not move.
                weights[number] = (room.blocks.saturating_mul(frsize) >> 30).max(1);
                free = free.saturating_add(room.bavail.saturating_mul(frsize));
            }
        }
        let has_others = weights.iter().filter(|weight| **weight > 0).count() > 1;
        // Dividing gives objects new gfids, and a target of geo-replication must keep those of its source.
        let may_divide = has_others && volume.geo_state().is_none();
        let heavy = if may_divide { self.heavy(volume, &mut bytes, least.max(1))? } else { Vec::new() };
        Ok((volume.buckets.rebalanced(&weights, &Loads::new(&bytes, free))?, heavy))
    }

    /// Throttles a scan of `group` that `began` then, if the group has users.
    fn rest_after_scan(&self, group: &V, began: Instant) -> Result<(), Trouble> {
        self.ledger.rest(if tail::has_users(group) { driver::since(began) } else { Duration::ZERO })
    }

    /// Adds what a group holds to the bytes of each bucket. It visits only the buckets that the primary has not counted.
    fn weigh(&self, group: &V, bytes: &mut [u64]) -> Result<(), Trouble> {
        let (sizes, uncounted): BucketSizes = match group.call_as(&Caller::process(), &Inspect::BucketSizes.on(Gfid::FAR), &[]) {
            Ok((Reply::Data(answer), _)) => postcard::from_bytes(&answer).map_err(|_| Errno::EIO)?,
            // Servers of earlier releases keep no sizes.
            Ok(_) | Err(Errno::EINVAL | Errno::ENOSYS) => (Vec::new(), vec![(0, u16::MAX)]),
            Err(e) => return Err(e.into()),
        };
        sizes.into_iter().for_each(|(bucket, size)| bytes[usize::from(bucket.0)] += size);
        let mut began = driver::now();
        for page in uncounted.into_iter().flat_map(|(first, last)| object_pages(group, Span { first, last })) {
            let some = page?;
            let files = some.iter().filter(|(_, kind, _)| *kind == FileKind::File);
            let questions: Vec<Fop> = files.map(|(gfid, ..)| Fop::GetAttr { gfid: *gfid }).collect();
            for attr in attributes(group, &questions)?.into_iter().flatten() {
                bytes[usize::from(attr.gfid.bucket().0)] += attr.blocks * 512;
            }
            self.rest_after_scan(group, began)?;
            began = driver::now();
        }
        Ok(())
    }
}

impl Moving {
    /// The parts of it without the buckets of these directories.
    fn without(self, dirs: &[Gfid]) -> Vec<Self> {
        let mut gate = Gate::default();
        gate.set_gone(Span { first: self.first, last: self.last }, true);
        for dir in dirs {
            gate.set_gone(Span { first: dir.bucket().0, last: dir.bucket().0 }, false);
        }
        gate.gone.into_iter().map(|Span { first, last }| Self { first, last, ..self }).collect()
    }
}

/// Neighbouring buckets that go the same way.
fn moves(now: &BucketTable, next: &BucketTable) -> Vec<Moving> {
    let mut all: Vec<Moving> = Vec::new();
    let (mut old, mut new) = (now.ranges.iter(), next.ranges.iter());
    let (mut a, mut b) = (old.next(), new.next());
    while let (Some(from), Some(to)) = (a, b) {
        let moving = Moving { first: from.first.max(to.first), last: from.last.min(to.last), from: from.group, to: to.group };
        if from.group != to.group {
            all.push(moving);
        }
        if from.last <= moving.last {
            a = old.next();
        }
        if to.last <= moving.last {
            b = new.next();
        }
    }
    all
}
