//! The broken seals that lookups and listings come across.

use super::known_names::KnownNames;
use super::record::Record;
use crate::store::dir::namespace::index::Index;
use crate::store::dir::sys::{self, At};
use crate::store::seals::{NameCheck, Seal};
use brickraft_vocabulary::fop::{Gfid, TimeSpec};
use brickraft_vocabulary::lru::Lru;
use std::fs::File;
use std::sync::{Mutex, PoisonError};

/// Further ones are found again.
const BROKEN_MAX: usize = 32;
/// More than the entries of one listing.
const RESIZED_MAX: usize = 1 << 13;
/// Listings that are verified at one time.
const LISTINGS_MAX: usize = 256;

const CHECKED_MAX: usize = 1 << 14;

/// A sealed directory at one moment.
#[derive(Clone, Copy)]
pub struct DirState {
    ctime: TimeSpec,
    seal: Seal,
}

impl DirState {
    /// `None` unless the directory is open, and its names are recorded.
    pub fn of(index: &mut Index, gfid: Gfid) -> Option<Self> {
        let dir = index.sealer.is_on.then(|| index.cached_dir(gfid).or_else(|| index.hint(gfid)))??;
        Self::read(gfid, &dir).filter(|state| state.seal.names.is_some())
    }

    pub const fn version(self) -> u64 {
        self.seal.version
    }

    fn read(gfid: Gfid, dir: &File) -> Option<Self> {
        let seal = Record::read(At::Fd(dir)).ok()??.seal?;
        Some(Self { ctime: sys::attr(gfid, &sys::stat_fd(dir).ok()?).ctime, seal })
    }
}

pub struct Findings {
    /// The mutex only keeps the store `Sync`.
    broken: Mutex<Vec<Gfid>>,
    /// See [`SealStore::take_resized`](crate::store::seals::SealStore::take_resized).
    pub resized: Vec<Gfid>,
    /// See [`SealStore::take_restored`](crate::store::seals::SealStore::take_restored).
    pub has_restored: bool,
    /// By directory and cookie: the seal at the start of a listing, and the sum of its names so far.
    listings: Lru<(Gfid, u64), (Seal, u64)>,
    checked: Lru<Gfid, (DirState, NameCheck)>,
    known: KnownNames,
}

impl Findings {
    pub fn new() -> Self {
        Self {
            broken: Mutex::default(),
            resized: Vec::new(),
            has_restored: false,
            listings: Lru::new(LISTINGS_MAX),
            checked: Lru::new(CHECKED_MAX),
            known: KnownNames::default(),
        }
    }

    /// A directory counts as verified only while its names are known, so both are forgotten together.
    pub fn known(&mut self) -> &mut KnownNames {
        if self.known.is_full() {
            self.known = KnownNames::default();
            self.checked.clear();
        }
        &mut self.known
    }

    pub fn forget_check(&mut self, dir: Gfid) {
        self.checked.remove(dir);
    }

    pub fn note(&self, gfid: Gfid) {
        let mut broken = self.broken.lock().unwrap_or_else(PoisonError::into_inner);
        broken.truncate(BROKEN_MAX - 1);
        broken.push(gfid);
    }

    pub fn is_noted(&mut self, gfid: Gfid) -> bool {
        self.broken.get_mut().unwrap_or_else(PoisonError::into_inner).contains(&gfid)
    }

    pub fn note_resized(&mut self, gfid: Gfid) {
        self.resized.truncate(RESIZED_MAX - 1);
        self.resized.push(gfid);
    }

    pub fn take(&mut self) -> Vec<Gfid> {
        std::mem::take(self.broken.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// The last check of a directory's names, unless it has changed from outside since. A new seal shows a change of our own.
    pub fn recall(&mut self, gfid: Gfid, now: DirState) -> Option<NameCheck> {
        let known = self.checked.get(gfid).filter(|(then, _)| then.ctime == now.ctime || then.seal != now.seal).map(|(_, check)| check);
        known.inspect(|check| self.remember(gfid, now, *check))
    }

    pub fn remember(&mut self, gfid: Gfid, state: DirState, check: NameCheck) {
        if check == NameCheck::Wrong { self.checked.remove(gfid) } else { self.checked.put(gfid, (state, check)) }
    }

    /// A page from `cookie` to `next` has names with this `sum`. The last one verifies a directory that has not changed meanwhile.
    pub fn listed(&mut self, (gfid, dir): (Gfid, &File), (cookie, next): (u64, Option<u64>), sum: u64) {
        let Some(state @ DirState { seal, .. }) = DirState::read(gfid, dir) else { return };
        // The pages of `far` may overlap.
        let earlier = if cookie == 0 { Some((seal, 0)) } else { self.listings.get((gfid, cookie)).filter(|_| gfid != Gfid::FAR) };
        match (earlier.filter(|earlier| earlier.0 == seal).map(|earlier| earlier.1 ^ sum), next) {
            (Some(sum), Some(next)) => self.listings.put((gfid, next), (seal, sum)),
            (Some(sum), None) if seal.names == Some(sum) => self.remember(gfid, state, NameCheck::Passed),
            (Some(_), None) if seal.names.is_some() => {
                self.remember(gfid, state, NameCheck::Wrong);
                self.note(gfid);
            }
            _ => {}
        }
    }
}
