//! The generated blocks of the two READMEs. A block lies between `<!-- generated: NAME -->` and `<!-- end -->`.

use super::parts::{Kind, Part, Row};
use super::{OURS, Record, chart};
use crate::fs::report::Spread;
use crate::kv::root;
use crate::rack::name;
use crate::samples::Samples;
use anyhow::{Context, Result};
use clap::ValueEnum;
use std::collections::BTreeSet;

pub(super) const README: &str = "README.md";
pub(super) const DETAILS: &str = "perf/README.md";
const CHART: &str = "perf/results/chart.svg";
const NO_RESULTS: &str = "No results are recorded yet; `perf/publish` measures them.\n";

/// Our median against that of the best peer in one row.
pub(super) struct Comparison {
    pub(super) part: Part,
    pub(super) row: &'static Row,
    pub(super) peer: &'static str,
    /// Above 1 where brickraft is better.
    pub(super) ratio: f64,
}

fn compare(part: Part, row: &'static Row, samples: &Samples) -> Option<Comparison> {
    let median = |system| Spread::of(samples.get(row.measurement, system)).map(|spread| spread.median).filter(|median| *median > 0.0);
    let against = |&peer| {
        let (ours, theirs) = (median(OURS)?, median(peer)?);
        Some(Comparison { part, row, peer, ratio: if row.kind == Kind::Rate { ours / theirs } else { theirs / ours } })
    };
    part.peers().iter().filter_map(against).min_by(|a, b| a.ratio.total_cmp(&b.ratio))
}

/// Formats `value` with at least `digits` significant digits.
pub(super) fn number(value: f64, digits: u8) -> String {
    let decimals = (f64::from(digits) - 1.0 - value.log10().floor()).clamp(0.0, 3.0) as usize;
    format!("{value:.decimals$}")
}

fn cell(values: &[f64]) -> String {
    let Some(spread) = Spread::of(values) else { return "no result".into() };
    let [median, lowest, highest] = [spread.median, spread.lowest, spread.highest].map(|value| number(value, 3));
    if values.len() == 1 { median } else { format!("{median} ({lowest} to {highest})") }
}

fn ratio_cell(ratio: f64) -> String {
    let text = number(ratio, 2);
    if text.starts_with('0') { format!("**{text}**") } else { text }
}

fn table(part: Part, record: &Record) -> String {
    let Record { arguments, commit, date, machine, samples, .. } = record;
    let systems = [&[OURS], part.peers()].concat();
    let mut text = format!("| workload | unit | {} | ratio |\n{}|\n", systems.join(" | "), "|---".repeat(systems.len() + 3));
    for row in part.rows() {
        let cells: Vec<String> = systems.iter().map(|system| cell(samples.get(row.measurement, system))).collect();
        let ratio = compare(part, row, samples).map(|comparison| ratio_cell(comparison.ratio)).unwrap_or_default();
        let indent = if row.kind == Kind::Cost { "... " } else { "" };
        text += &format!("| {indent}{} | {} | {} | {ratio} |\n", row.label, row.unit, cells.join(" | "));
    }
    let (versions, file) = (samples.versions.join(", "), name(&part));
    format!("{text}\nCommit {commit}, {date}; {machine}; {versions}.\n[Raw values](results/{file}.json) of `brickraft-perf {arguments}`.\n")
}

/// The headline rows and the volumes' worst row, with the chart.
fn summary(records: &[(Part, Record)], speeds: &[Comparison]) -> String {
    let worst = speeds.iter().filter(|speed| speed.part == Part::Volumes).map(|speed| speed.ratio).reduce(f64::min);
    let mut text = "| | workload | fastest peer measured | brickraft's speed, as a multiple of it |\n|---|---|---|---|\n".to_owned();
    for Comparison { part, row, peer, ratio } in speeds {
        let is_worst = *part == Part::Volumes && Some(*ratio) == worst;
        if row.is_headline || is_worst {
            let note = if is_worst { " (the worst row for volumes)" } else { "" };
            text += &format!("| {} | {}{note} | {peer} | {} |\n", name(part), row.label, ratio_cell(*ratio));
        }
    }
    let origins: BTreeSet<String> = records.iter().map(|(_, record)| format!("commit {} on {}", record.commit, record.machine)).collect();
    let origins = Vec::from_iter(origins).join("; ");
    format!("{text}\n![The speed of brickraft relative to its peers, in all workloads]({CHART})\n\nMeasured at {origins}.\n")
}

fn replace_block(page: &str, block: &str, content: Option<String>) -> Result<String> {
    let (start, end) = (format!("<!-- generated: {block} -->"), "<!-- end -->");
    let (before, rest) = page.split_once(&start).with_context(|| format!("{start} is missing"))?;
    let (_, after) = rest.split_once(end).with_context(|| format!("{end} is missing after {start}"))?;
    Ok(format!("{before}{start}\n\n{}\n{end}{after}", content.as_deref().unwrap_or(NO_RESULTS)))
}

/// The path and the new content of each file that shows results.
pub(super) fn generate(records: &[(Part, Record)]) -> Result<Vec<(&'static str, String)>> {
    let read = |path| std::fs::read_to_string(root().join(path)).with_context(|| format!("read {path}"));
    let mut details = read(DETAILS)?;
    for part in Part::value_variants() {
        let content = records.iter().find(|(recorded, _)| recorded == part).map(|(_, record)| table(*part, record));
        details = replace_block(&details, &name(part), content).context(DETAILS)?;
    }
    let comparisons = records.iter().flat_map(|(part, record)| part.rows().iter().filter_map(|row| compare(*part, row, &record.samples)));
    let speeds: Vec<Comparison> = comparisons.filter(|comparison| comparison.row.kind != Kind::Cost).collect();
    let has_results = !speeds.is_empty();
    let readme = replace_block(&read(README)?, "summary", has_results.then(|| summary(records, &speeds))).context(README)?;
    Ok([(README, readme), (DETAILS, details)].into_iter().chain(has_results.then(|| (CHART, chart::bars(&speeds)))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(values: &[(&str, &str, &[f64])]) -> Record {
        let mut record = Record::default();
        values.iter().for_each(|(measurement, system, rounds)| record.samples.add(measurement, system, rounds.iter().copied()));
        record
    }

    #[test]
    fn a_loss_to_the_best_peer_shows_in_both_pages_and_the_chart() {
        let volumes = record(&[("mkdir", OURS, &[900.0, 100.0, 200.0]), ("mkdir", "GlusterFS", &[50.0]), ("mkdir", "MooseFS", &[400.0])]);
        let unions = record(&[("untar", OURS, &[6.0]), ("untar", "overlayfs", &[0.5])]);
        let files = generate(&[(Part::Volumes, volumes), (Part::Unions, unions)]).unwrap();
        let expected = [
            ["| mkdir (the worst row for volumes) | MooseFS | **0.50** |", "| tar x | overlayfs | **0.083** |"],
            ["| 200 (100 to 900) | 50.0 | 400 | **0.50** |", "| 6.00 | 0.500 | **0.083** |"],
            [">0.50 × MooseFS<", ">0.083 × overlayfs<"],
        ];
        assert_eq!(files.len(), expected.len());
        for ((path, content), texts) in files.iter().zip(expected) {
            assert!(texts.iter().all(|text| content.contains(text)), "{path}: {content}");
        }
    }
}
