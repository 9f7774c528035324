//! What a brick that is out of sync has missed, as the answer to "how much is left".

use crate::heal::Progress;
use crate::replica::paths::Names;
use crate::replica::protocol::flight::Op;
use crate::replica::{Cx, HealInfo};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::internal::effects::NameChange;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// Objects that are listed; others are only counted.
const LISTED_MAX: usize = 1000;
/// The size of the bitmap that counts objects.
const BITS: usize = 1 << 20;
/// The shortest pause before a heal is retried. Often the disk is full until somebody removes files.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The longest pause. Between the two, heals take at most a third of the time.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Objects that are named; the others are counted.
const NAMED_MAX: usize = 8;

/// See the module's text.
#[derive(Default)]
pub struct Missed {
    /// Some of the objects, with a name that each has or had, where the change told it.
    listed: BTreeMap<Gfid, Option<(Gfid, Bytes)>>,
    /// One bit for the hash of each object, once there are too many to list: the share of bits that are set tells how many there
    /// are, within a percent up to some millions (linear counting).
    bits: Vec<u64>,
    set: usize,
    /// Data that was written.
    bytes: u64,
    /// It was out of sync before this brick became primary: there is more.
    partly: bool,
}

impl Missed {
    pub fn new(left_now: bool) -> Self {
        Self { partly: !left_now, ..Self::default() }
    }

    /// Whether it has counted all changes since the brick left.
    pub const fn is_complete(&self) -> bool {
        !self.partly
    }

    /// The objects that have changed since this brick became primary, unless they are too many to list.
    pub fn listed(&self) -> Option<BTreeSet<Gfid>> {
        self.bits.is_empty().then(|| self.listed.keys().copied().collect())
    }

    pub fn note(&mut self, op: &Op) {
        self.bytes += op.payload.len() as u64;
        for &gfid in &op.touches {
            self.note_object(gfid, op.fop().and_then(|fop| place_of(fop, gfid)));
        }
    }

    fn note_object(&mut self, gfid: Gfid, place: Option<(Gfid, Bytes)>) {
        if let Some(known) = self.listed.get_mut(&gfid) {
            if place.is_some() {
                *known = place;
            }
            return;
        }
        if self.listed.len() < LISTED_MAX {
            self.listed.insert(gfid, place);
            return;
        }
        if self.bits.is_empty() {
            self.bits = vec![0; BITS / 64];
            self.listed.keys().copied().collect::<Vec<_>>().into_iter().for_each(|g| self.count_in(g));
        }
        self.count_in(gfid);
    }

    fn count_in(&mut self, gfid: Gfid) {
        let bit = xxh3_64(&gfid.0) as usize % BITS;
        let word = &mut self.bits[bit / 64];
        self.set += usize::from(*word >> (bit % 64) & 1 == 0);
        *word |= 1 << (bit % 64);
    }

    /// Different objects; exact as long as all are listed.
    fn objects(&self) -> u64 {
        if self.bits.is_empty() {
            return self.listed.len() as u64;
        }
        let free = (BITS - self.set).max(1) as f64 / BITS as f64;
        (-(BITS as f64) * free.ln()).round() as u64
    }

    /// Adds to `info` how much is left to heal.
    pub fn count_left(&self, cx: &Cx, info: &mut HealInfo, heal: Option<Progress>) {
        let (mut objects, mut more) = (self.objects().saturating_sub(info.objects), self.partly);
        if let Some(p) = heal.filter(|p| p.units_done > 0) {
            // Extrapolates from the part that was compared.
            let rest = p.objects_checked.saturating_mul(p.units_left) / p.units_done;
            (objects, more) = (if self.partly { objects.max(rest) } else { objects }, false);
        } else if self.partly {
            objects = objects.max(cx.journal.buckets(cx.store.dirty()).len() as u64);
        }
        info.entries = objects.max(1);
        info.at_least = more;
        info.bytes_left = self.bytes.saturating_sub(info.bytes);
        info.rate = info.bytes.saturating_mul(1_000_000) / info.elapsed_us.max(1);
    }

    pub fn paths(&self, cx: &mut Cx) -> Vec<String> {
        let mut names = Names::default();
        let mut paths: Vec<String> = self.listed.iter().map(|(gfid, place)| names.name_of(cx, *gfid, place.clone())).collect();
        paths.sort_unstable();
        paths
    }
}

/// The name that an operation gives or takes away from an object.
fn place_of(fop: &Fop, object: Gfid) -> Option<(Gfid, Bytes)> {
    match fop.effects().name_change()? {
        NameChange::Add((parent, name), gfid, _) => (gfid == object).then(|| (parent, name.clone())),
        NameChange::Remove((parent, name), _) => (parent != object).then(|| (parent, name.clone())),
        NameChange::Move(..) => None,
    }
}

/// The objects that the last heal of a brick could not copy. The heal is retried after a pause.
pub struct Unhealed {
    pub what: String,
    pub count: u64,
    /// When the next one may begin.
    pub again: Time,
}

impl Unhealed {
    /// A heal that began at `began` has ended without the objects in `refused`.
    pub fn new(cx: &mut Cx, began: Time, refused: &[(Gfid, Errno)]) -> Self {
        let mut names = Names::default();
        let named = refused.iter().take(NAMED_MAX).map(|&(g, e)| format!("{} ({})", names.name_of(cx, g, None), reason(e)));
        let named: Vec<_> = named.collect();
        let more = refused.len() - named.len();
        let mut what = format!("cannot copy {}", named.join(", "));
        if more > 0 {
            what.push_str(&format!(" and {more} more"));
        }
        let pause = (cx.now.since(began) * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        Self { what, count: refused.len() as u64, again: cx.now.after(pause) }
    }
}

/// Why an object was not copied. A limit of the file system is named as such, since waiting does not help there.
fn reason(e: Errno) -> String {
    let limit = match e {
        Errno::ENAMETOOLONG => Some("name or symbolic link too long"),
        Errno::EFBIG => Some("file too large"),
        Errno::EMLINK => Some("too many hard links"),
        Errno::E2BIG => Some("extended attributes too large"),
        Errno::ERANGE => Some("timestamp or extended attribute out of range"),
        _ => None,
    };
    if let Some(limit) = limit {
        return format!("{limit} for the brick's file system");
    }
    let text = e.to_string();
    text.split_once(" (os error").map_or(text.as_str(), |(words, _)| words).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_counted_within_a_percent_in_bounded_room() {
        let mut missed = Missed::default();
        for n in 0..300_000u128 {
            // Each is changed again and again.
            missed.note_object(Gfid((n % 100_000).to_be_bytes()), None);
            if n == 499 {
                assert_eq!(missed.objects(), 500);
            }
        }
        let objects = missed.objects();
        assert!((99_000..101_000).contains(&objects), "{objects}");
        assert_eq!((missed.listed.len(), missed.bits.len() * 64), (LISTED_MAX, BITS));
    }
}
