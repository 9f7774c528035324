//! A volume's files and folders, drawn from what studies of file systems found.
//!
//! Sizes and folders follow the defaults of Impressions (Agrawal, Arpaci-Dusseau, Arpaci-Dusseau, "Generating Realistic Impressions for
//! File-System Benchmarking", FAST 2009), which were fitted to the snapshots of "A Five-Year Study of File-System Metadata" (Agrawal,
//! Bolosky, Douceur, Lorch, FAST 2007). Our own are the ends of both tails, which those of personal computers do not have.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const BUCKETS: usize = brickraft_volume::placement::BUCKETS;
/// The logarithm of a file's bytes: mean and deviation.
const SIZE: (f64, f64) = (9.48, 2.46);
/// One file in so many is from the tail: a Pareto distribution with this exponent, between these sizes.
const LARGE: f64 = 0.000_06;
const TAIL: f64 = 0.91;
const TAIL_BYTES: (f64, f64) = ((512_u64 << 20) as f64, (1_u64 << 40) as f64);
/// The chance of a folder of n files falls as (n + this)^-2, up to the largest.
const OFFSET: f64 = 2.36;
const FOLDER_MAX: f64 = 1e6;
/// Folders from here on are drawn one by one, since they may be split.
const FOLDER_LARGE: f64 = 10_000.0;
/// What a file weighs in a subtree besides its data.
const OBJECT_BYTES: f64 = 32_768.0;
/// Films: bytes of one, and how far one differs.
const FILM_BYTES: (f64, f64) = ((4_u64 << 30) as f64, (1_u64 << 30) as f64);

/// A folder that may be split.
#[derive(Clone, Copy, Debug)]
pub(super) struct Folder {
    pub(super) files: f64,
    films: bool,
}

/// When a folder is split, and into as many parts as keep each below.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) entries: f64,
    pub(super) bytes: f64,
}

/// What each bucket holds.
#[derive(Clone, Debug)]
pub(super) struct Contents {
    pub(super) bytes: Vec<u64>,
    pub(super) files: Vec<u64>,
    /// Folders that were split, and the parts of the one with the most.
    pub(super) split: usize,
    pub(super) parts_max: usize,
}

/// What a volume holds besides ordinary files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Ordinary,
    /// 30% of the bytes are films, in flat folders of 100 to 100,000.
    Films,
    /// A tenth of the files lie in one folder.
    OneFolder,
}

/// Mean and variance of the files below the tail.
fn small_files() -> (f64, f64) {
    const STEP: f64 = 0.001;
    let (mut weight, mut sum, mut squares) = (0.0, 0.0, 0.0);
    let mut z = -8.0;
    while SIZE.0 + SIZE.1 * z < TAIL_BYTES.0.ln() {
        let (chance, bytes) = ((-z * z / 2.0_f64).exp(), (SIZE.0 + SIZE.1 * z).exp());
        weight += chance;
        sum += chance * bytes;
        squares += chance * bytes * bytes;
        z += STEP;
    }
    let mean = sum / weight;
    (mean, squares / weight - mean * mean)
}

/// A file from the tail.
fn large_file(rng: &mut SmallRng) -> f64 {
    let [low, high] = [TAIL_BYTES.0, TAIL_BYTES.1].map(|bytes| bytes.powf(-TAIL));
    (high + rng.random::<f64>() * (low - high)).powf(-1.0 / TAIL)
}

fn normal(rng: &mut SmallRng) -> f64 {
    (-2.0 * (1.0 - rng.random::<f64>()).ln()).sqrt() * (std::f64::consts::TAU * rng.random::<f64>()).cos()
}

/// How many of many happen, if `mean` do on average.
fn poisson(rng: &mut SmallRng, mean: f64) -> f64 {
    if mean > 30.0 {
        return (mean + mean.sqrt() * normal(rng)).round().max(0.0);
    }
    let (mut left, mut count) = (rng.random::<f64>(), 0.0);
    let mut chance = (-mean).exp();
    while left > chance && count < 200.0 {
        left -= chance;
        count += 1.0;
        chance *= mean / count;
    }
    count
}

/// How many folders have at least `files`, as a share of all.
fn at_least(files: f64) -> f64 {
    let end = 1.0 / (FOLDER_MAX + OFFSET);
    (1.0 / (files + OFFSET) - end) / (1.0 / OFFSET - end)
}

/// The files that folders of `from` to `to` files have, for each folder of any size.
fn files_in(from: f64, to: f64) -> f64 {
    let sum = |n: f64| (n + OFFSET).ln() + OFFSET / (n + OFFSET);
    (sum(to) - sum(from)) / (1.0 / OFFSET - 1.0 / (FOLDER_MAX + OFFSET))
}

/// The files of a volume.
#[derive(Debug)]
pub(super) struct Files {
    /// What lies in smaller folders, by bucket.
    small: Vec<(f64, f64)>,
    folders: Vec<Folder>,
    sizes: (f64, f64),
    seed: u64,
}

impl Files {
    /// About `bytes` of them. Small folders lie together in subtrees of `subtree_bytes`, which is the worst case: all were filled at once.
    pub(super) fn new(kind: Kind, bytes: f64, subtree_bytes: f64, seed: u64) -> Self {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut files = Self { small: Vec::new(), folders: Vec::new(), sizes: small_files(), seed };
        let films = if kind == Kind::Films { bytes * 0.3 } else { 0.0 };
        let mut left = films;
        while left > 0.0 {
            let many = 100.0 * 1000_f64.powf(rng.random()).min(left / FILM_BYTES.0 / 100.0 + 1.0);
            left -= many * FILM_BYTES.0;
            files.folders.push(Folder { files: many, films: true });
        }
        let mut count = (bytes - films) / files.mean();
        if kind == Kind::OneFolder {
            files.folders.push(Folder { files: count / 10.0, films: false });
            count *= 0.9;
        }
        let folders = count / files_in(0.0, FOLDER_MAX);
        for _ in 0..poisson(rng, folders * at_least(FOLDER_LARGE)) as u64 {
            let chance = rng.random::<f64>() * at_least(FOLDER_LARGE);
            let end = 1.0 / (FOLDER_MAX + OFFSET);
            let many = 1.0 / (end + chance * (1.0 / OFFSET - end)) - OFFSET;
            files.folders.push(Folder { files: many, films: false });
        }
        // Folders of 0, 1 to 2, 3 to 6 ... files: how many of them a bucket has, and how many files one has.
        let ends: Vec<f64> = (0..).map(|n| f64::from((1 << n) - 1)).take_while(|n| *n < FOLDER_LARGE).chain([FOLDER_LARGE]).collect();
        let classes = ends.windows(2).map(|w| (at_least(w[0]) - at_least(w[1]), files_in(w[0], w[1])));
        let subtree = subtree_bytes / (files.sizes.0 + OBJECT_BYTES);
        let together = |(share, files): (f64, f64)| (files * folders / BUCKETS as f64, subtree.max(files / share));
        let classes: Vec<_> = classes.map(together).map(|(in_bucket, each)| (in_bucket / each, each)).collect();
        for _ in 0..BUCKETS {
            let many = classes.iter().map(|(folders, files)| poisson(rng, *folders) * files).sum();
            let bytes = files.bytes(many, rng);
            files.small.push((many, bytes));
        }
        files
    }

    /// Bytes of an ordinary file.
    fn mean(&self) -> f64 {
        let [low, high] = [TAIL_BYTES.0, TAIL_BYTES.1].map(|bytes| bytes.powf(1.0 - TAIL));
        let chance = TAIL_BYTES.0.powf(-TAIL) - TAIL_BYTES.1.powf(-TAIL);
        self.sizes.0 + LARGE * TAIL / (1.0 - TAIL) * (high - low) / chance
    }

    /// What `many` ordinary files have together.
    fn bytes(&self, many: f64, rng: &mut SmallRng) -> f64 {
        let small = many * self.sizes.0 + (many * self.sizes.1).sqrt() * normal(rng);
        let large = poisson(rng, many * LARGE) as u64;
        small.max(0.0) + (0..large).map(|_| large_file(rng)).sum::<f64>()
    }

    /// What lies where when folders are split by `limits`. Each part's bucket is drawn, as a hash draws it.
    pub(super) fn contents(&self, limits: Limits) -> Contents {
        let rng = &mut SmallRng::seed_from_u64(self.seed + 1);
        let mut buckets = self.small.clone();
        let (mut split, mut parts_max) = (0, 1);
        for folder in &self.folders {
            let each = if folder.films { FILM_BYTES.0 } else { self.mean() };
            let least = (folder.files / limits.entries).max(folder.files * each / limits.bytes).ceil();
            let parts = (least as usize).next_power_of_two().min(BUCKETS);
            split += usize::from(parts > 1);
            parts_max = parts_max.max(parts);
            for _ in 0..parts {
                let many = if parts == 1 { folder.files } else { poisson(rng, folder.files / parts as f64) };
                let bytes =
                    if folder.films { many * FILM_BYTES.0 + many.sqrt() * FILM_BYTES.1 * normal(rng) } else { self.bytes(many, rng) };
                let bucket = &mut buckets[rng.random_range(0..BUCKETS)];
                *bucket = (bucket.0 + many, bucket.1 + bytes.max(0.0));
            }
        }
        let (files, bytes) = buckets.into_iter().map(|(files, bytes)| (files as u64, bytes as u64)).unzip();
        Contents { bytes, files, split, parts_max }
    }
}
