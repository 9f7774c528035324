//! Which files of a brick are asked for most: what `volume top` shows.
//!
//! So many are remembered as fit in a few hundred KiB. When there are more, the half or more that was asked for least is
//! forgotten, and counts anew if it is asked for again: what is used much stays.

use super::kind::Kind;
use crate::profile::{TopBy, TopFile};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::HashMap;

const FILES_MAX: usize = 4096;

/// The fastest read or write of a file.
#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    /// Bytes in a microsecond: MB in a second.
    speed: f32,
    at: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct Uses {
    opens: u32,
    reads: u32,
    writes: u32,
    /// Listings that began, and all requests of them.
    listings: u32,
    pages: u32,
    fastest_read: Speed,
    fastest_write: Speed,
}

impl Uses {
    const fn all(&self) -> u64 {
        self.opens as u64 + self.reads as u64 + self.writes as u64 + self.pages as u64
    }

    /// What `top` orders by, and when that was, where it was at one time.
    fn by(&self, by: TopBy) -> (f64, Option<Time>) {
        let speed = |speed: Speed| (f64::from(speed.speed), Some(speed.at));
        match by {
            TopBy::Open => (self.opens.into(), None),
            TopBy::Read => (self.reads.into(), None),
            TopBy::Write => (self.writes.into(), None),
            TopBy::Opendir => (self.listings.into(), None),
            TopBy::Readdir => (self.pages.into(), None),
            TopBy::ReadPerf => speed(self.fastest_read),
            TopBy::WritePerf => speed(self.fastest_write),
        }
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct Files(HashMap<Gfid, Uses>);

impl Files {
    /// Notes what was done to a file. `begins`: it opens it, or begins a listing.
    pub fn add(&mut self, now: Time, (kind, file): (Kind, Gfid), begins: bool, us: u64, bytes: u64) {
        if !matches!(kind, Kind::Open | Kind::Create | Kind::Read | Kind::Write | Kind::ReadDir | Kind::ReadDirP) {
            return;
        }
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&file) {
            self.forget_half();
        }
        let uses = self.0.entry(file).or_default();
        let keep = |fastest: &mut Speed| {
            let speed = bytes as f32 / us.max(1) as f32;
            if speed > fastest.speed {
                *fastest = Speed { speed, at: now };
            }
        };
        let add = |count: &mut u32| *count = count.saturating_add(1);
        match kind {
            Kind::Read => {
                add(&mut uses.reads);
                keep(&mut uses.fastest_read);
            }
            Kind::Write => {
                add(&mut uses.writes);
                keep(&mut uses.fastest_write);
            }
            Kind::ReadDir | Kind::ReadDirP => {
                add(&mut uses.pages);
                uses.listings += u32::from(begins);
            }
            _ => uses.opens += u32::from(begins),
        }
    }

    fn forget_half(&mut self) {
        let mut all: Vec<u64> = self.0.values().map(Uses::all).collect();
        let (_, &mut middle, _) = all.select_nth_unstable(FILES_MAX / 2);
        self.0.retain(|_, uses| uses.all() > middle);
    }

    /// The first ones; `ago` tells how many seconds ago a time was.
    pub fn top(&self, by: TopBy, count: usize, ago: impl Fn(Time) -> f64) -> Vec<(Gfid, TopFile)> {
        let mut all: Vec<_> = self.0.iter().map(|(file, uses)| (*file, uses.by(by))).filter(|(_, (value, _))| *value > 0.0).collect();
        all.sort_by(|(a, (x, _)), (b, (y, _))| y.total_cmp(x).then(a.cmp(b)));
        all.truncate(count);
        let told = |(file, (value, at)): (Gfid, (f64, Option<Time>))| (file, TopFile { file: String::new(), value, ago_s: at.map(&ago) });
        all.into_iter().map(told).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(n: u64) -> Gfid {
        Gfid(u128::from(n).to_be_bytes())
    }

    #[test]
    fn what_is_used_much_is_not_forgotten_for_what_is_used_once() {
        let mut files = Files::default();
        for n in 0..100_000 {
            files.add(Time(n), (Kind::Write, file(n + 10)), false, 100, 4096);
            if n % 100 == 0 {
                files.add(Time(n), (Kind::Read, file(1)), false, 10, 1000);
                files.add(Time(n), (Kind::Open, file(2)), true, 10, 0);
            }
            assert!(files.0.len() <= FILES_MAX);
        }
        let top = |by| files.top(by, 3, |at| at.0 as f64);
        assert_eq!(top(TopBy::Read).iter().map(|(f, t)| (*f, t.value)).collect::<Vec<_>>(), [(file(1), 1000.0)]);
        assert_eq!(top(TopBy::Open).iter().map(|(f, t)| (*f, t.value)).collect::<Vec<_>>(), [(file(2), 1000.0)]);
        assert_eq!(top(TopBy::Write).len(), 3);
        assert_eq!(top(TopBy::ReadPerf).iter().map(|(_, t)| (t.value, t.ago_s)).collect::<Vec<_>>(), [(100.0, Some(0.0))]);
    }
}
