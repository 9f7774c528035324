//! Plain numbers that only rise. They belong to one brick's meter, so that counting is an addition, and are copied for whoever wants to
//! see them.

use super::kind::Kind;
use brickraft_driver::histogram::Histogram;
use brickraft_engine::types::Time;
use std::time::Duration;

pub const KINDS: usize = Kind::NAMES.len();
/// Sizes of reads and writes are told apart by their power of two.
const SIZES: usize = 32;
/// Linux has no greater error number.
const ERRNOS: usize = 134;

/// Who asks a brick for something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asker {
    /// A mount; only the primary answers those.
    Mount,
    /// The primary, which has other bricks do what it does.
    Primary,
}

/// What one brick has done so far.
#[derive(Clone)]
pub struct Counts {
    /// By [`Asker`] and [`Kind`].
    times: [[Histogram; KINDS]; 2],
    pub read_bytes: u64,
    /// By [`Asker`].
    pub written_bytes: [u64; 2],
    reads: [u64; SIZES],
    writes: [u64; SIZES],
    /// Refusals, by error number.
    errors: [u64; ERRNOS],
    /// Sent by others to heal this brick.
    pub heal_bytes: u64,
    /// Of what mounts have read, sent without a copy.
    pub spliced_bytes: u64,
    /// Read again to find damage.
    pub scrub_bytes: u64,
    /// Bad blocks that the brick has found.
    pub checksum_errors: u64,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            times: std::array::from_fn(|_| std::array::from_fn(|_| Histogram::of_operations())),
            read_bytes: 0,
            written_bytes: [0; 2],
            reads: [0; SIZES],
            writes: [0; SIZES],
            errors: [0; ERRNOS],
            heal_bytes: 0,
            spliced_bytes: 0,
            scrub_bytes: 0,
            checksum_errors: 0,
        }
    }
}

fn power(bytes: u64) -> usize {
    (bytes.max(1).ilog2() as usize).min(SIZES - 1)
}

impl Counts {
    /// An operation was carried out.
    pub fn add(&mut self, from: Asker, kind: Kind, us: u64, bytes: u64) {
        self.times[from as usize][kind as usize].record(Duration::from_micros(us));
        match kind {
            Kind::Read => {
                self.read_bytes += bytes;
                self.reads[power(bytes)] += 1;
            }
            Kind::Write => {
                self.written_bytes[from as usize] += bytes;
                self.writes[power(bytes)] += 1;
            }
            _ => {}
        }
    }

    /// One was refused, which is counted besides.
    pub fn add_error(&mut self, errno: i32) {
        if let Some(count) = usize::try_from(errno).ok().and_then(|errno| self.errors.get_mut(errno)) {
            *count += 1;
        }
    }

    pub const fn times(&self, from: Asker, kind: usize) -> &Histogram {
        &self.times[from as usize][kind]
    }

    /// Error numbers that were answered, and how often.
    pub fn errors(&self) -> impl Iterator<Item = (i32, u64)> {
        (0..).zip(self.errors).filter(|(_, count)| *count > 0)
    }

    /// Sizes of which there were any since `before`: a power of two, how many reads and writes had at least so many bytes and less
    /// than the double.
    pub fn sizes_since(&self, before: &Self) -> Vec<(u64, u64, u64)> {
        let all = (0..SIZES).map(|n| (1 << n, self.reads[n] - before.reads[n], self.writes[n] - before.writes[n]));
        all.filter(|(_, reads, writes)| reads + writes > 0).collect()
    }
}

/// A time that `volume profile` tells of: from a moment on.
pub struct Span {
    pub began: Time,
    /// What had been counted before.
    pub before: Box<Counts>,
    /// The shortest and the longest time by kind, in microseconds.
    extremes: [(u64, u64); KINDS],
}

impl Span {
    pub fn begin(now: Time, counts: &Counts) -> Self {
        Self { began: now, before: Box::new(counts.clone()), extremes: [(u64::MAX, 0); KINDS] }
    }

    pub fn add(&mut self, kind: Kind, us: u64) {
        let (least, most) = &mut self.extremes[kind as usize];
        *least = us.min(*least);
        *most = us.max(*most);
    }

    pub const fn extremes(&self, kind: usize) -> (u64, u64) {
        self.extremes[kind]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_time_is_in_the_bucket_that_bounds_it() {
        let mut counts = Counts::default();
        for us in [0, 16, 17, 32, 33, 16 << 20, (16 << 20) + 1, u64::MAX / 8] {
            counts.add(Asker::Mount, Kind::Write, us, 4096);
        }
        let times = counts.times(Asker::Mount, Kind::Write as usize);
        let all: Vec<_> = times.cumulative().collect();
        assert_eq!(all[..3], [(16, 2), (32, 4), (64, 5)]);
        assert_eq!(all.last(), Some(&(16 << 20, 6)));
        assert_eq!((times.count(), counts.written_bytes), (8, [8 * 4096, 0]));
        assert_eq!(counts.sizes_since(&Counts::default()), [(4096, 0, 8)]);
    }
}
