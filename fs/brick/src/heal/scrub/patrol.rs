//! The round over a brick's files: which one is to be read next, and what its sum means. [`Hasher`](super::Hasher) does the
//! reading, on a thread of its own.
//!
//! Each round verifies the block checksums of all files. A volume below format level 4 has none. There
//! a file that nobody has changed for a while gets a signature; one that has a valid one is read again once in each round. What
//! changed lately is signed before the round comes by: its buckets are noted at each checkpoint.

use super::round::{Defer, Round};
use super::stored;
use crate::heal::{HealCall, HealStore, OBJECTS_MAX, Reader, STRANGER, Signature};
use crate::store::BucketSet;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Gfid, TimeSpec};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Objects, or empty buckets, that are looked at in one go: the brick's thread serves others too.
const LOOKS_MAX: usize = 64;
/// Damaged files that are remembered; others are found in the next round.
const ROTTEN_MAX: usize = 1024;
/// A damaged file is looked at again after this time, then after twice it, and so on up to a day.
const ROTTEN_AGAIN: Duration = Duration::from_secs(30);

/// How files are gone over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// A file that did not change for so long is signed.
    pub rest: Duration,
    /// From the beginning of one round to that of the next.
    pub every: Duration,
}

/// A file to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    /// The file.
    pub gfid: Gfid,
    size: u64,
    mtime: TimeSpec,
    /// What its content should sum to.
    signed: Option<Signature>,
    has_block_sums: bool,
}

impl Job {
    /// Whether the sum becomes a signature: then the data must be durable before it.
    #[must_use]
    pub const fn signs(&self) -> bool {
        self.signed.is_none() && !self.has_block_sums
    }

    /// Whether the whole file is to be summed, for a new signature or to verify the one that it has.
    #[must_use]
    pub const fn needs_content_sum(&self) -> bool {
        self.signs() || self.signed.is_some()
    }
}

/// What is to be done next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Read this file, and tell [`Patrol::done`].
    File(Job),
    /// Ask again then.
    At(Time),
}

/// A way through buckets.
#[derive(Default)]
struct Walk {
    left: BucketSet,
    /// The bucket that is not listed to its end, and where it goes on.
    at: Option<(Bucket, Option<Gfid>)>,
    page: VecDeque<Gfid>,
    /// The upper byte of the buckets of which the empty ones were last taken out.
    sifted: Option<u8>,
}

impl Walk {
    /// The next object; `None`: none in the bucket that was looked at, its listing is deferred, or the end.
    fn next<S: HealStore + ?Sized>(&mut self, store: &mut S, first: Bucket, defer: Defer<'_, S>) -> Option<Gfid> {
        if self.page.is_empty() {
            let (bucket, after) = self.at.take().or_else(|| {
                let bucket = self.left.next_from(first).or_else(|| self.left.next_from(Bucket(0)))?;
                self.left.remove(bucket);
                self.sift(store, bucket.0.to_be_bytes()[0]);
                Some((bucket, None))
            })?;
            if defer(store, &HealCall::Objects { bucket, after, max: OBJECTS_MAX as u32 }) {
                self.at = Some((bucket, after));
                return None;
            }
            // What cannot be listed now is left to the next round.
            let page = store.heal_objects(bucket, after, OBJECTS_MAX).unwrap_or_default();
            self.at = (page.len() == OBJECTS_MAX).then(|| (bucket, page.last().copied()));
            self.page = page.into();
        }
        self.page.pop_front()
    }

    /// Most buckets are empty, and one look tells that of 256.
    fn sift<S: HealStore + ?Sized>(&mut self, store: &mut S, part: u8) {
        if self.sifted.replace(part) != Some(part)
            && let Ok(filled) = store.heal_filled(part)
        {
            for empty in (0..=u8::MAX).map(|low| Bucket(u16::from_be_bytes([part, low]))).filter(|bucket| !filled.contains(bucket)) {
                self.left.remove(empty);
            }
        }
    }

    fn is_over(&self) -> bool {
        self.page.is_empty() && self.at.is_none() && self.left.is_empty()
    }
}

/// See the module's text.
pub struct Patrol {
    /// Where signing begins: elsewhere in each process, so that the last buckets get their turn also where none runs for long.
    first: Bucket,
    round: Round,
    /// Buckets with files that are to be signed, and the way through those that were noted before it began.
    changed: BucketSet,
    signing: Walk,
    signing_due: Time,
    /// Copies that are not what was signed: when each is looked at again, and how often it was.
    rotten: BTreeMap<Gfid, (Time, u32)>,
    /// The brick keeps block checksums, so it signs no file.
    pub(crate) has_block_sums: bool,
    /// The objects that the last call for the next file has come across in the round.
    pub(crate) visited: Vec<Gfid>,
}

impl Patrol {
    /// One that has seen nothing yet. `seed`: another for each process.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            first: Bucket(seed as u16),
            round: Round::default(),
            changed: BucketSet::default(),
            signing: Walk::default(),
            signing_due: Time(0),
            rotten: BTreeMap::new(),
            has_block_sums: false,
            visited: Vec::new(),
        }
    }

    /// Something changed in these buckets.
    pub fn note(&mut self, buckets: &BucketSet) {
        self.changed.union_with(buckets);
    }

    /// Copies that were not what was signed when they were last read.
    #[must_use]
    pub fn rotten(&self) -> usize {
        self.rotten.len()
    }

    /// The files that [`Patrol::rotten`] counts.
    pub(crate) fn rotten_files(&self) -> Vec<Gfid> {
        self.rotten.keys().copied().collect()
    }

    /// A file was repaired, replaced or removed. False: it was not known to be damaged.
    pub(crate) fn remove_rotten<S: HealStore + ?Sized>(&mut self, store: &mut S, gfid: Gfid) -> bool {
        let was_rotten = self.rotten.remove(&gfid).is_some();
        // A read that is under way may have seen the damage, so its result must not count.
        if was_rotten && store.heal_unchanged(gfid, Reader::Patrol) {
            store.heal_watch(STRANGER, Reader::Patrol);
        }
        was_rotten
    }

    /// The next file to be read. `wall`: the time of day, by which files have theirs.
    pub fn next<S: HealStore + ?Sized>(&mut self, store: &mut S, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        self.next_or_defer(store, (now, wall), pace, &mut |_, _| false)
    }

    /// As [`Patrol::next`], but asks `defer` before it lists objects.
    pub(crate) fn next_or_defer<S: HealStore + ?Sized>(
        &mut self,
        store: &mut S,
        (now, wall): (Time, TimeSpec),
        pace: Pace,
        defer: Defer<'_, S>,
    ) -> Next {
        let next = self.choose(store, now, wall, pace, defer);
        if let Next::File(job) = &next {
            store.heal_watch(job.gfid, Reader::Patrol);
        }
        next
    }

    fn choose<S: HealStore + ?Sized>(&mut self, store: &mut S, now: Time, wall: TimeSpec, pace: Pace, defer: Defer<'_, S>) -> Next {
        self.round.has_block_sums = self.has_block_sums;
        self.visited.clear();
        let rest = (!self.has_block_sums).then_some(pace.rest);
        let again = self.rotten.iter().find(|(_, (at, _))| *at <= now).map(|(g, _)| *g);
        if let Some(gfid) = again {
            match look(store, gfid, wall, rest) {
                // It was written anew, or healed.
                Look::Signed(job) | Look::Unsigned(job) if job.needs_content_sum() => return Next::File(job),
                _ => drop(self.rotten.remove(&gfid)),
            }
        }
        if self.signing.is_over() && !self.changed.is_empty() && now >= self.signing_due {
            self.signing.left = std::mem::take(&mut self.changed);
            self.signing_due = now.after(pace.rest);
        }
        for _ in 0..LOOKS_MAX {
            let signs = !self.signing.is_over();
            let due = self.round.due(store, now, wall, pace.every);
            if !signs && due > now {
                return Next::At(if self.changed.is_empty() { due } else { due.min(self.signing_due) });
            }
            let next = if signs { self.signing.next(store, self.first, defer) } else { self.round.next(store, defer) };
            let Some(gfid) = next else { continue };
            self.visited.extend((!signs).then_some(gfid));
            match look(store, gfid, wall, rest) {
                Look::Signed(job) if !signs => return Next::File(job),
                Look::Unsigned(job) => return Next::File(job),
                Look::Busy => drop(self.changed.insert(gfid.bucket())),
                Look::Signed(_) | Look::Nothing => {}
            }
        }
        Next::At(now)
    }

    /// The file was read: the sum of its content, and its length. True: the copy is not what was signed.
    pub fn done<S: HealStore + ?Sized>(&mut self, store: &mut S, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        let same = store.heal_unchanged(job.gfid, Reader::Patrol)
            && store.heal_stat(job.gfid).is_ok_and(|(attr, _)| (attr.size, attr.mtime) == (job.size, job.mtime));
        let as_signed = match (read, job.signed) {
            _ if !same || !job.needs_content_sum() => true,
            (Ok((_, length)), _) if length != job.size => true,
            (Ok((sum, _)), signed) => {
                let found = Signature { sum, size: job.size, mtime: job.mtime };
                if signed.is_none() {
                    // Without room for it the file stays unsigned.
                    let _ = stored::save(store, job.gfid, &found);
                }
                let matches = signed.is_none_or(|signed| signed.has_content_of(&found));
                if matches && job.has_block_sums {
                    // Block checksums take over. Unlike its removal, an empty signature costs no sync.
                    let _ = store.heal_set_signature(job.gfid, Some(&[]));
                }
                matches
            }
            // The disk cannot read it. Without a signature nothing says what it should be; whoever reads it hears of it.
            (Err(e), signed) => e != Errno::EIO || signed.is_none(),
        };
        if as_signed {
            self.rotten.remove(&job.gfid);
        } else if self.rotten.len() < ROTTEN_MAX || self.rotten.contains_key(&job.gfid) {
            let tries = self.rotten.get(&job.gfid).map_or(0, |(_, tries)| *tries);
            let pause = (ROTTEN_AGAIN * (1 << tries.min(12))).min(Duration::from_secs(86_400));
            self.rotten.insert(job.gfid, (now.after(pause), tries + 1));
        }
        !as_signed
    }
}

enum Look {
    Signed(Job),
    Unsigned(Job),
    /// It changed a short time ago.
    Busy,
    /// No file with content.
    Nothing,
}

/// `rest`: the time after which a file is signed; `None` with block checksums.
fn look<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, wall: TimeSpec, rest: Option<Duration>) -> Look {
    let Ok((attr, _)) = store.heal_stat(gfid) else { return Look::Nothing };
    if attr.kind != FileKind::File {
        return Look::Nothing;
    }
    let Ok(valid) = stored::load(store, gfid) else { return Look::Busy };
    let job = Job { gfid, size: attr.size, mtime: attr.mtime, signed: valid, has_block_sums: rest.is_none() };
    let Some(rest) = rest else { return Look::Signed(job) };
    if attr.size == 0 || attr.nlink == 0 {
        return Look::Nothing;
    }
    // Users set mtimes as they like.
    let rests = u64::try_from(wall.sec - attr.ctime.sec).is_ok_and(|age| age >= rest.as_secs());
    match valid {
        Some(_) => Look::Signed(job),
        None if rests => Look::Unsigned(job),
        None => Look::Busy,
    }
}
