//! Where data goes in a volume of many groups: a simulation with the product's own table of buckets.

mod files;
mod plot;

use crate::circumstances::{Circumstances, load_average};
use crate::kv::root;
use anyhow::{Context, Result, ensure};
use brickraft_volume::placement::{BUCKETS, Loads};
use brickraft_volume::record::BucketTable;
use files::{Contents, Files, Kind, Limits};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use std::fmt::Write as _;
use std::hint::black_box;
use std::time::Instant;

/// What the volumes are like.
#[derive(clap::Args, Debug)]
pub(crate) struct Options {
    /// Bricks of the largest volume
    #[arg(long, default_value_t = 10_000)]
    bricks: usize,
    /// Copies of each file, and so bricks of a group
    #[arg(long, default_value_t = 2)]
    replica: usize,
    /// What a group holds, in TiB; it is 70% full with that
    #[arg(long, default_value_t = 4.0)]
    tib: f64,
    /// Size at which directories leave their parent's bucket, in MiB; 0: each has its own
    #[arg(long, default_value_t = 256)]
    subtree_mib: u32,
    /// Another one draws other files
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Keep nothing in perf/results
    #[arg(long)]
    discard: bool,
}

const FULL: f64 = 0.7;
/// The design's limits: entries of a folder, and its bytes as a share of a group's room.
const ENTRIES: f64 = 100_000.0;
const SHARE: f64 = 0.05;
const NEVER: f64 = f64::INFINITY;

/// How evenly groups are filled: the fullest, the emptiest and the standard deviation, as multiples of the mean.
#[derive(Clone, Copy, Debug, Serialize)]
struct Balance {
    max: f64,
    min: f64,
    deviation: f64,
}

impl Balance {
    fn of(table: &BucketTable, groups: usize, each: &[u64]) -> Self {
        let mut held = vec![0.0; groups];
        for range in &table.ranges {
            held[range.group] += each[usize::from(range.first)..=usize::from(range.last)].iter().sum::<u64>() as f64;
        }
        let mean = held.iter().sum::<f64>() / groups as f64;
        let squares: f64 = held.iter().map(|h| (h / mean - 1.0).powi(2)).sum();
        Self {
            max: held.iter().copied().fold(0.0, f64::max) / mean,
            min: held.iter().copied().fold(f64::MAX, f64::min) / mean,
            deviation: (squares / groups as f64).sqrt(),
        }
    }

    fn text(self) -> String {
        format!("{:.2}, {:.2}, {:.3}", self.max, self.min, self.deviation)
    }
}

/// A volume of one size.
#[derive(Debug, Serialize)]
struct Size {
    groups: usize,
    files: u64,
    /// As the volume was made, and after a rebalance.
    made: Balance,
    bytes: Balance,
    files_balance: Balance,
    ranges: usize,
    json_bytes: usize,
    lookup_ns: f64,
}

/// Groups that come (or go, if negative).
#[derive(Debug, Serialize)]
struct Change {
    groups: i64,
    moved: f64,
    /// What any scheme must move: the new groups' share, or what the old ones held. Both are shares of all bytes.
    least: f64,
    ranges: usize,
}

/// What limits do to a kind of volume.
#[derive(Debug, Serialize)]
struct Split {
    kind: &'static str,
    entries: Option<f64>,
    share: Option<f64>,
    folders: usize,
    parts_max: usize,
    made: Balance,
    bytes: Balance,
}

#[derive(Debug, Serialize)]
struct Results {
    sizes: Vec<Size>,
    changes: Vec<Change>,
    splits: Vec<Split>,
}

struct Simulation<'a> {
    options: &'a Options,
    /// Of the largest volume.
    groups: usize,
}

impl Simulation<'_> {
    fn bytes(&self) -> f64 {
        self.options.tib * (1_u64 << 40) as f64
    }

    fn subtree_bytes(&self) -> f64 {
        f64::from(self.options.subtree_mib) * f64::from(1 << 20)
    }

    fn limits(&self, entries: f64, share: f64) -> Limits {
        Limits { entries, bytes: self.bytes() / FULL * share }
    }

    fn loads(&self, contents: &Contents, groups: usize) -> Loads {
        Loads::new(&contents.bytes, (self.bytes() * groups as f64 * (1.0 / FULL - 1.0)) as u64)
    }

    fn size(&self, groups: usize) -> Result<(Size, BucketTable, Contents)> {
        let files = Files::new(Kind::Ordinary, self.bytes() * groups as f64, self.subtree_bytes(), self.options.seed);
        let contents = files.contents(self.limits(ENTRIES, SHARE));
        let made = BucketTable::for_weights(&vec![1; groups])?;
        let table = made.rebalanced(&vec![1; groups], &self.loads(&contents, groups))?;
        let size = Size {
            groups,
            files: contents.files.iter().sum(),
            made: Balance::of(&made, groups, &contents.bytes),
            bytes: Balance::of(&table, groups, &contents.bytes),
            files_balance: Balance::of(&table, groups, &contents.files),
            ranges: table.ranges.len(),
            json_bytes: serde_json::to_vec(&table)?.len(),
            lookup_ns: lookup_ns(&table),
        };
        Ok((size, table, contents))
    }

    /// `by` groups come, or go.
    fn change(&self, table: &BucketTable, contents: &Contents, by: i64) -> Result<Change> {
        let groups = self.groups;
        let many = usize::try_from(by.unsigned_abs())?;
        // Those that go are spread over the volume, as the machines of a rack may be.
        let goes = |group: usize| by < 0 && group.is_multiple_of(groups / many) && group / (groups / many) < many;
        let weights: Vec<u64> = (0..groups + if by > 0 { many } else { 0 }).map(|group| u64::from(!goes(group))).collect();
        let next = table.rebalanced(&weights, &self.loads(contents, groups))?;
        let total = contents.bytes.iter().sum::<u64>() as f64;
        let [old, new] = [table, &next].map(owners);
        let of = |which: &dyn Fn(usize) -> bool| (0..BUCKETS).filter(|b| which(*b)).map(|b| contents.bytes[b] as f64).sum::<f64>() / total;
        let least = if by > 0 { many as f64 / (groups + many) as f64 } else { of(&|b| weights[old[b]] == 0) };
        Ok(Change { groups: by, moved: of(&|b| old[b] != new[b]), least, ranges: next.ranges.len() })
    }

    fn splits(&self) -> Result<Vec<Split>> {
        let shares = [0.01, SHARE, 0.1, 0.2, 0.5, NEVER].map(|share| (NEVER, share));
        let entries = [10_000.0, ENTRIES].map(|entries| (entries, NEVER));
        let weights = vec![1; self.groups];
        let table = BucketTable::for_weights(&weights)?;
        let mut all = Vec::new();
        for (kind, name) in [(Kind::Ordinary, "ordinary"), (Kind::Films, "films"), (Kind::OneFolder, "one folder")] {
            let files = Files::new(kind, self.bytes() * self.groups as f64, self.subtree_bytes(), self.options.seed);
            for (entries, share) in shares.into_iter().chain(entries).chain([(ENTRIES, SHARE), (1e6, 0.1)]) {
                let contents = files.contents(self.limits(entries, share));
                let next = table.rebalanced(&weights, &self.loads(&contents, self.groups))?;
                all.push(Split {
                    kind: name,
                    entries: Some(entries).filter(|n| n.is_finite()),
                    share: Some(share).filter(|n| n.is_finite()),
                    folders: contents.split,
                    parts_max: contents.parts_max,
                    made: Balance::of(&table, self.groups, &contents.bytes),
                    bytes: Balance::of(&next, self.groups, &contents.bytes),
                });
            }
        }
        Ok(all)
    }

    fn run(&self) -> Result<Results> {
        let mut sizes = Vec::new();
        for groups in [10, 100, 1000].into_iter().filter(|groups| *groups < self.groups) {
            sizes.push(self.size(groups)?.0);
        }
        let (size, table, contents) = self.size(self.groups)?;
        sizes.push(size);
        let changes = [1, 5, 500, -1, -5, -500].into_iter().filter(|by: &i64| by.unsigned_abs() < self.groups as u64 / 2);
        let changes = changes.map(|by| self.change(&table, &contents, by)).collect::<Result<_>>()?;
        Ok(Results { sizes, changes, splits: self.splits()? })
    }
}

fn owners(table: &BucketTable) -> Vec<usize> {
    table.ranges.iter().flat_map(|r| (r.first..=r.last).map(|_| r.group)).collect()
}

/// A look-up of a random object's group.
fn lookup_ns(table: &BucketTable) -> f64 {
    const LOOKUPS: usize = 1 << 18;
    let mut rng = SmallRng::seed_from_u64(0);
    let buckets: Vec<_> = (0..LOOKUPS).map(|_| brickraft_vocabulary::fop::Bucket(rng.random())).collect();
    let began = Instant::now();
    for bucket in &buckets {
        black_box(table.group_of(*bucket));
    }
    began.elapsed().as_secs_f64() * 1e9 / LOOKUPS as f64
}

impl Results {
    fn text(&self, replica: usize) -> String {
        let mut text = String::from(
            "| groups | files | bytes, as made: max, min, deviation | bytes, rebalanced | files, rebalanced | ranges | as JSON | look-up |\n|---|---|---|---|---|---|---|---|\n",
        );
        for s in &self.sizes {
            let (made, bytes, files) = (s.made.text(), s.bytes.text(), s.files_balance.text());
            let (count, kib) = (s.files as f64 / 1e6, s.json_bytes as f64 / 1024.0);
            let _ = writeln!(
                text,
                "| {} | {count:.0} million | {made} | {bytes} | {files} | {} | {kib:.0} KiB | {:.0} ns |",
                s.groups, s.ranges, s.lookup_ns
            );
        }
        text += "\n| bricks that come or go | bytes moved | any scheme's least | ranges |\n|---|---|---|---|\n";
        for c in &self.changes {
            let bricks = c.groups * replica as i64;
            let _ = writeln!(text, "| {bricks:+} | {:.3}% | {:.3}% | {} |", c.moved * 100.0, c.least * 100.0, c.ranges);
        }
        text += "\n| volume | split at entries | at a group's share | folders split | parts at most | bytes, as made | bytes, rebalanced |\n|---|---|---|---|---|---|---|\n";
        for s in &self.splits {
            let entries = s.entries.map_or("never".into(), |n| n.to_string());
            let share = s.share.map_or("never".into(), |n| format!("{:.0}%", n * 100.0));
            let _ = writeln!(
                text,
                "| {} | {entries} | {share} | {} | {} | {} | {} |",
                s.kind,
                s.folders,
                s.parts_max,
                s.made.text(),
                s.bytes.text()
            );
        }
        text
    }

    /// The fullest group by the share at which folders are split.
    fn plot(&self) -> String {
        let lines = ["ordinary", "films", "one folder"].map(|kind| {
            let (never, splits): (Vec<_>, Vec<_>) =
                self.splits.iter().filter(|s| s.kind == kind && s.entries.is_none()).partition(|s| s.share.is_none());
            let name = format!("{kind} (never split: {:.1})", never.first().map_or(0.0, |s| s.bytes.max));
            (name, splits.iter().filter_map(|s| Some((format!("{:.0}%", s.share? * 100.0), s.bytes.max))).collect())
        });
        plot::lines("The fullest group, as a multiple of the mean", "folders are split at this share of a group's room", &lines)
    }
}

/// Runs the simulation, prints and keeps what it gives.
pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(options.replica > 0 && options.tib > 0.0 && options.tib <= 1000.0, "--replica: at least 1; --tib: above 0, at most 1000");
    let groups = options.bricks / options.replica;
    ensure!((4..=BUCKETS / 8).contains(&groups), "--bricks: 4 to {} groups of --replica bricks", BUCKETS / 8);
    let before = load_average();
    let results = Simulation { options, groups }.run()?;
    let mut circumstances = Circumstances::now(before)?;
    circumstances.ended();
    let text = results.text(options.replica);
    println!("{text}");
    if !options.discard {
        let dir = root().join("perf/results");
        let keep = |name: &str, content: String| {
            std::fs::write(dir.join(name), content).with_context(|| format!("write {name} in {}", dir.display()))
        };
        keep(
            "placement.md",
            format!(
                "{}. Bytes and files: the fullest group, the emptiest and the standard deviation, as multiples of the mean.\n\n{text}",
                circumstances.text()
            ),
        )?;
        keep("placement.json", serde_json::to_string_pretty(&serde_json::json!({ "setting": circumstances, "results": results }))? + "\n")?;
        keep("placement.svg", results.plot())?;
        println!("Kept in {}/placement.md, .json and .svg.", dir.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_simulation_shows_what_splitting_is_for() {
        let options = Options { bricks: 120, replica: 3, tib: 4.0, subtree_mib: 256, seed: 1, discard: true };
        let results = Simulation { options: &options, groups: 40 }.run().expect("a simulation");
        for change in &results.changes {
            assert!(change.moved < change.least * 1.5 + 0.01, "{change:?}");
        }
        let films =
            |share| results.splits.iter().find(|s| s.kind == "films" && s.share == share && s.entries.is_none()).expect("a row").bytes.max;
        assert!(films(Some(SHARE)) < 1.3, "{}", films(Some(SHARE)));
        assert!(films(None) > 1.5, "{}", films(None));
        assert!(results.plot().starts_with("<svg") && results.text(3).contains("| films |"));
    }
}
