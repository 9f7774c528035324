//! Figures, their table, and the files they are kept in.

use super::load::Done;
use super::system::System;
use super::turn::Size;
use super::work::Work;
use super::{paired, plot};
use crate::circumstances::Circumstances;
use crate::kv::report::{aligned, median};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

/// What one round of one work on one system gave.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Figures {
    pub(super) operations: u64,
    /// Operations a second.
    pub(super) rate: f64,
    /// Processor time of all the system's processes for each operation; nothing if it has none.
    pub(super) cpu_us: Option<f64>,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    /// The limit came before the end: the rate is that of what was done.
    cut_off: bool,
}

impl Figures {
    pub(super) fn of(done: &Done, used_us: Option<u64>) -> Self {
        let operations = done.operations as f64;
        let quantile = |q| done.latency.as_ref().map(|l| l.value_at_quantile(q) as f64 / 1e3);
        Self {
            operations: done.operations,
            rate: operations / done.took.as_secs_f64(),
            cpu_us: used_us.map(|us| us as f64 / operations),
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            cut_off: done.cut_off,
        }
    }

    /// A line for who waits.
    pub(super) fn text(&self) -> String {
        let cpu = self.cpu_us.map_or_else(String::new, |us| format!(", {us:.0} us of CPU for each"));
        format!("{:.0}/s{cpu}{}", self.rate, if self.cut_off { ", cut off" } else { "" })
    }
}

/// The median, the lowest and the highest.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) lowest: f64,
    pub(crate) highest: f64,
}

impl Spread {
    pub(crate) fn of(values: &[f64]) -> Option<Self> {
        let most = |most: fn(f64, f64) -> f64| values.iter().copied().reduce(most);
        Some(Self { median: median(values.to_vec())?, lowest: most(f64::min)?, highest: most(f64::max)? })
    }

    fn text(self) -> String {
        let [median, lowest, highest] = [self.median, self.lowest, self.highest].map(number);
        if lowest == highest { median } else { format!("{median} ({lowest}-{highest})") }
    }
}

fn number(n: f64) -> String {
    if n < 10.0 { format!("{n:.1}") } else { format!("{n:.0}") }
}

/// A system's rounds of a work.
#[derive(Debug, Serialize)]
struct Cell {
    rate: Option<Spread>,
    cpu_us: Option<Spread>,
    p50_us: Option<Spread>,
    p99_us: Option<Spread>,
    rounds: Vec<Figures>,
}

impl Cell {
    fn new(rounds: Vec<Figures>) -> Self {
        let spread = |value: fn(&Figures) -> Option<f64>| Spread::of(&rounds.iter().filter_map(value).collect::<Vec<_>>());
        let (rate, cpu_us) = (spread(|f| Some(f.rate)), spread(|f| f.cpu_us));
        Self { rate, cpu_us, p50_us: spread(|f| f.p50_us), p99_us: spread(|f| f.p99_us), rounds }
    }

    fn text(&self) -> String {
        let words = [self.rate, self.cpu_us].iter().flatten().map(|s| s.text()).collect::<Vec<_>>().join("; ");
        let cut_off = self.rounds.iter().any(|f| f.cut_off);
        if cut_off { words + " *" } else { words }
    }

    fn latency(&self) -> String {
        let median = |spread: Option<Spread>| spread.map(|s| number(s.median));
        median(self.p50_us).zip(median(self.p99_us)).map_or_else(|| "-".into(), |(p50, p99)| format!("{p50}; {p99}"))
    }
}

/// Ours as multiples of the peers'.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Ratios {
    /// The better one of GlusterFS and MooseFS, for each figure by itself; or the other build.
    rate_to_better: Option<f64>,
    rate_to_gluster: Option<f64>,
    cpu_to_better: Option<f64>,
    cpu_to_gluster: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    text: &'static str,
    ratios: Ratios,
    systems: BTreeMap<System, Cell>,
}

impl Row {
    fn new(work: &Work, rounds: BTreeMap<System, Vec<Figures>>) -> Self {
        let systems: BTreeMap<_, _> = rounds.into_iter().map(|(system, rounds)| (system, Cell::new(rounds))).collect();
        let rate = |system| Some(systems.get(&system)?.rate?.median);
        let cpu = |system| Some(systems.get(&system)?.cpu_us?.median);
        let peers = [System::Gluster, System::Moose, System::Before];
        let ratio = |ours: Option<f64>, theirs: Option<f64>| Some(ours? / theirs.filter(|t| *t > 0.0)?);
        let ratios = Ratios {
            rate_to_better: ratio(rate(System::Brickraft), peers.into_iter().filter_map(rate).reduce(f64::max)),
            rate_to_gluster: ratio(rate(System::Brickraft), rate(System::Gluster)),
            cpu_to_better: ratio(cpu(System::Brickraft), peers.into_iter().filter_map(cpu).reduce(f64::min)),
            cpu_to_gluster: ratio(cpu(System::Brickraft), cpu(System::Gluster)),
        };
        Self { name: work.name, text: work.text, ratios, systems }
    }

    fn paired_ratio(&self, rounds: usize) -> Option<String> {
        let rates = |system| Some(self.systems.get(&system)?.rounds.iter().map(|round| round.rate).collect::<Vec<_>>());
        paired::ratio(&rates(System::Brickraft)?, &rates(System::Before)?, rounds)
    }
}

/// What was run, where, and on what.
#[derive(Debug, Serialize)]
pub(super) struct Setting {
    #[serde(flatten)]
    pub(super) circumstances: Circumstances,
    pub(super) versions: Vec<String>,
    pub(super) rounds: u32,
    pub(super) size: Size,
}

impl Setting {
    pub(super) fn text(&self) -> String {
        let Size { groups, files, large, seconds, limit, device, off, .. } = &self.size;
        let way = if *device { " Brickraft's mounts by the device." } else { "" };
        let way = off.iter().fold(way.to_owned(), |way, option| format!("{way} {option} off."));
        format!(
            "{}. Systems: {}. Rounds: {}, in turns. Groups of two bricks: {groups}. {files} small files, a large one of {large} MiB, {seconds} s of what is done \
             again and again, a limit of {limit} s.{way}\n\n",
            self.circumstances.text(),
            self.versions.join(", "),
            self.rounds
        )
    }
}

/// All works on all systems.
pub(super) struct Table {
    systems: Vec<System>,
    works: Vec<(&'static Work, BTreeMap<System, Vec<Figures>>)>,
    failed: Vec<(System, String)>,
    /// The number of rounds, with `--paired`.
    pub(super) paired_rounds: Option<usize>,
}

impl Table {
    pub(super) fn new(systems: &[System], works: &[&'static Work]) -> Self {
        Self {
            systems: systems.to_vec(),
            works: works.iter().map(|w| (*w, BTreeMap::new())).collect(),
            failed: Vec::new(),
            paired_rounds: None,
        }
    }

    pub(super) fn add(&mut self, work: &Work, system: System, figures: Figures) {
        for (_, rounds) in self.works.iter_mut().filter(|(w, _)| w.name == work.name) {
            rounds.entry(system).or_default().push(figures.clone());
        }
    }

    pub(super) fn failed(&mut self, what: &str, system: System, error: &anyhow::Error) {
        self.failed.push((system, format!("{what}: {error:#}")));
    }

    /// Those of ours and of the kernel: what a peer cannot do is a finding.
    pub(super) fn failures(&self) -> usize {
        self.failed.iter().filter(|(system, _)| matches!(system, System::Brickraft | System::Ext4)).count()
    }

    fn rows(&self) -> Vec<Row> {
        self.works.iter().map(|(work, rounds)| Row::new(work, rounds.clone())).collect()
    }

    pub(super) fn text(&self) -> String {
        let rows = self.rows();
        let names = || self.systems.iter().map(|s| s.name().to_owned());
        let ratio = |r: Option<f64>| r.map_or_else(|| "-".into(), |r| format!("{r:.2}x"));
        let cells = |row: &Row, text: fn(&Cell) -> String| -> Vec<String> {
            self.systems.iter().map(|s| row.systems.get(s).map_or_else(|| "-".into(), text)).collect()
        };
        let heads = ["rate / better peer", "rate / GlusterFS", "CPU / better peer", "CPU / GlusterFS"].map(str::to_owned);
        let mut table = vec![[vec!["work".into()], names().collect(), heads.to_vec()].concat()];
        let mut latencies = vec![[vec!["latency, us: median; 99th percentile".into()], names().collect()].concat()];
        for row in &rows {
            let Ratios { rate_to_better, rate_to_gluster, cpu_to_better, cpu_to_gluster } = row.ratios;
            let ratios = [rate_to_better, rate_to_gluster, cpu_to_better, cpu_to_gluster].map(ratio);
            table.push([vec![row.text.to_owned()], cells(row, Cell::text), ratios.to_vec()].concat());
            if row.systems.values().any(|c| c.p50_us.is_some()) {
                latencies.push([vec![row.text.to_owned()], cells(row, Cell::latency)].concat());
            }
        }
        if let Some(rounds) = self.paired_rounds {
            table[0].push("rate, paired".into());
            table[1..].iter_mut().zip(&rows).for_each(|(line, row)| line.push(row.paired_ratio(rounds).unwrap_or_else(|| "-".into())));
        }
        let mut out = format!(
            "Operations a second; us of the system's CPU for each. Medians, with the lowest and the highest round. *: cut off.\n\n{}\n{}",
            aligned(&table),
            aligned(&latencies)
        );
        for (system, failed) in &self.failed {
            let _ = write!(out, "\nFailed: {}: {failed}\n", system.name());
        }
        out
    }

    /// Writes `NAME.md`, `NAME.json` and, if GlusterFS has run, `NAME.svg`.
    pub(super) fn keep(&self, dir: &Path, name: &str, setting: &Setting) -> Result<()> {
        let rows = self.rows();
        let failed: Vec<_> = self.failed.iter().map(|(system, why)| format!("{}: {why}", system.name())).collect();
        let json = serde_json::json!({ "setting": setting, "results": rows, "failed": failed });
        let dots = rows.iter().map(|row| {
            let rate = |system| Some(row.systems.get(&system)?.rate?.median);
            (row.text, System::ALL.map(|system| Some(rate(system)? / rate(System::Gluster)?)))
        });
        keep(dir, &format!("{name}.md"), &(setting.text() + &self.text()))?;
        keep(dir, &format!("{name}.json"), &(serde_json::to_string_pretty(&json)? + "\n"))?;
        if !self.systems.contains(&System::Gluster) {
            return Ok(());
        }
        keep(
            dir,
            &format!("{name}.svg"),
            &plot::dots("Operations a second, as a multiple of GlusterFS's", System::ALL, &dots.collect::<Vec<_>>()),
        )
    }
}

/// Writes one file, and says so.
pub(super) fn keep(dir: &Path, name: &str, content: &str) -> Result<()> {
    let path = dir.join(name);
    std::fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
    println!("Kept in {}.", path.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::work::WORKS;
    use super::*;

    fn figures(rate: f64, cpu_us: f64) -> Figures {
        Figures { operations: 10, rate, cpu_us: Some(cpu_us), p50_us: Some(1000.0), p99_us: Some(2000.0), cut_off: false }
    }

    #[test]
    fn ours_is_held_against_the_better_peer_in_each_figure() {
        let mut table = Table::new(&System::ALL, &[&WORKS[0]]);
        for (system, rate, cpu) in [(System::Brickraft, 100.0, 10.0), (System::Gluster, 50.0, 5.0), (System::Moose, 200.0, 20.0)] {
            table.add(&WORKS[0], system, figures(rate, cpu));
        }
        table.add(&WORKS[0], System::Brickraft, figures(300.0, 30.0));
        let ratios = table.rows()[0].ratios;
        assert_eq!([ratios.rate_to_better, ratios.rate_to_gluster], [Some(1.0), Some(4.0)]);
        assert_eq!([ratios.cpu_to_better, ratios.cpu_to_gluster], [Some(4.0), Some(4.0)]);
        let text = table.text();
        assert!(text.contains("| 200 (100-300); 20 (10-30) |") && text.contains("| 1000; 2000 "), "{text}");
    }
}
