//! The broken seals that lookups and listings come across.

use super::record::Record;
use crate::store::dir::sys::At;
use crate::store::seals::{NameCheck, Seal};
use brickraft_vocabulary::fop::{Gfid, TimeSpec};
use brickraft_vocabulary::lru::Lru;
use std::fs::File;
use std::sync::{Mutex, PoisonError};

/// Further ones are found again.
const BROKEN_MAX: usize = 32;
/// Listings that are verified at one time.
const LISTINGS_MAX: usize = 256;

const CHECKED_MAX: usize = 1 << 14;

pub struct Findings {
    /// The mutex only keeps the store `Sync`.
    broken: Mutex<Vec<Gfid>>,
    /// By directory and cookie: the seal at the start of a listing, and the sum of its names so far.
    listings: Lru<(Gfid, u64), (Seal, u64)>,
    /// Directories whose names were checked, each with its ctime and its recorded sum.
    pub checked: Lru<Gfid, (TimeSpec, u64, NameCheck)>,
}

impl Findings {
    pub fn new() -> Self {
        Self { broken: Mutex::default(), listings: Lru::new(LISTINGS_MAX), checked: Lru::new(CHECKED_MAX) }
    }

    pub fn note(&self, gfid: Gfid) {
        let mut broken = self.broken.lock().unwrap_or_else(PoisonError::into_inner);
        broken.truncate(BROKEN_MAX - 1);
        broken.push(gfid);
    }

    pub fn take(&mut self) -> Vec<Gfid> {
        std::mem::take(self.broken.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// A page from `cookie` to `next` has names with this `sum`. The last one verifies a directory that has not changed meanwhile.
    pub fn listed(&mut self, (gfid, dir): (Gfid, &File), (cookie, next): (u64, Option<u64>), sum: u64) {
        let Ok(Some(Record { seal: Some(seal), .. })) = Record::read(At::Fd(dir)) else { return };
        // The pages of `far` may overlap.
        let earlier = if cookie == 0 { Some((seal, 0)) } else { self.listings.get((gfid, cookie)).filter(|_| gfid != Gfid::FAR) };
        match (earlier.filter(|earlier| earlier.0 == seal).map(|earlier| earlier.1 ^ sum), next) {
            (Some(sum), Some(next)) => self.listings.put((gfid, next), (seal, sum)),
            (Some(sum), None) if seal.names.is_some_and(|recorded| recorded != sum) => self.note(gfid),
            _ => {}
        }
    }
}
