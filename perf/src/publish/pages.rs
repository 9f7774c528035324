//! The generated blocks of the two READMEs. A block lies between `<!-- generated: NAME -->` and `<!-- end -->`.

use super::parts::{Kind, Part, Row};
use super::{OURS, Record, chart};
use crate::fs::report::Spread;
use crate::kv::root;
use crate::rack::name;
use crate::samples::{Samples, geometric_mean};
use anyhow::{Context, Result};
use clap::ValueEnum;
use std::collections::BTreeMap;

pub(super) const README: &str = "README.md";
pub(super) const DETAILS: &str = "perf/README.md";
const CHART: &str = "perf/results/chart.svg";
const NO_RESULTS: &str = "No results are recorded yet; `perf/publish` measures them.\n";

/// Our median against that of the best peer in one row.
pub(super) struct Comparison {
    pub(super) part: Part,
    pub(super) label: String,
    pub(super) peer: &'static str,
    /// Above 1 where brickraft is better.
    pub(super) ratio: f64,
}

fn compare(part: Part, row: &Row, samples: &Samples) -> Option<Comparison> {
    let against = |&peer| {
        let ratio = samples.ratio(row.measurement, peer)?;
        Some(Comparison { part, label: row.label.into(), peer, ratio: if row.kind == Kind::Rate { ratio } else { ratio.recip() } })
    };
    part.peers().iter().filter_map(against).min_by(|a, b| a.ratio.total_cmp(&b.ratio))
}

fn mean(part: Part, samples: &Samples) -> Option<Comparison> {
    let ratio = geometric_mean(part.rows().iter().map(|row| Some(compare(part, row, samples)?.ratio))).filter(|_| part.has_mean())?;
    Some(Comparison { part, label: format!("geometric mean of {} workloads", part.rows().len()), peer: "the best in each", ratio })
}

/// What the main README shows of a part: its mean, its headline rows, and for volumes the worst row.
fn headlines(part: Part, samples: &Samples) -> Vec<Comparison> {
    let speeds = || part.rows().iter().filter(|row| row.kind != Kind::Cost).filter_map(|row| Some((row, compare(part, row, samples)?)));
    let worst = speeds().min_by(|a, b| a.1.ratio.total_cmp(&b.1.ratio)).filter(|_| part == Part::Volumes || part.has_mean());
    let mut shown = Vec::from_iter(mean(part, samples));
    let is_worst = |row: &Row| worst.as_ref().is_some_and(|(worst, _)| worst.measurement == row.measurement);
    shown.extend(speeds().filter(|(row, _)| row.is_headline && !is_worst(row)).map(|(_, speed)| speed));
    shown.extend(worst.map(|(row, speed)| Comparison { label: format!("{} (the worst row)", row.label), ..speed }));
    shown
}

/// Formats `value` with at least `digits` significant digits.
pub(super) fn number(value: f64, digits: u8) -> String {
    let decimals = (f64::from(digits) - 1.0 - value.log10().floor()).clamp(0.0, 3.0) as usize;
    format!("{value:.decimals$}")
}

fn cell(samples: &Samples, row: &Row, system: &str) -> String {
    let values = samples.get(row.measurement, system);
    let spread = Spread::of(values).map(|spread| {
        let [median, lowest, highest] = [spread.median, spread.lowest, spread.highest].map(|value| number(value, 3));
        if values.len() == 1 { median } else { format!("{median} ({lowest} to {highest})") }
    });
    let text = samples.cell(row.measurement, system, spread);
    if text.is_empty() { "no result".into() } else { text }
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
        let cells: Vec<String> = systems.iter().map(|system| cell(samples, row, system)).collect();
        let ratio = compare(part, row, samples).map(|comparison| ratio_cell(comparison.ratio)).unwrap_or_default();
        let indent = if row.kind == Kind::Cost { "... " } else { "" };
        text += &format!("| {indent}{} | {} | {} | {ratio} |\n", row.label, row.unit, cells.join(" | "));
    }
    if let Some(Comparison { label, ratio, .. }) = mean(part, samples) {
        text += &format!("| {label} {}{} |\n", "| ".repeat(systems.len() + 2), ratio_cell(ratio));
    }
    if record.is_incomplete {
        text += "\n**This run is incomplete**: some turns failed or did not run. The raw values show which.\n";
    }
    let (versions, file) = (samples.versions.join(", "), name(&part));
    format!("{text}\nCommit {commit}, {date}; {machine}; {versions}.\n[Raw values](results/{file}.json) of `brickraft-perf {arguments}`.\n")
}

/// The main README's table and chart, with the origin of each part.
fn summary(records: &[&(Part, Record)], speeds: &[Comparison]) -> String {
    let mut text = "| | workload | fastest peer measured | brickraft's speed, as a multiple of it |\n|---|---|---|---|\n".to_owned();
    for Comparison { part, label, peer, ratio } in speeds {
        text += &format!("| {} | {label} | {peer} | {} |\n", name(part), ratio_cell(*ratio));
    }
    text += &format!("\n![The same figures as a chart]({CHART})\n\n");
    let mut origins = BTreeMap::<_, Vec<String>>::new();
    for (part, record) in records {
        text += match part {
            Part::Volumes => "The `volumes` rows are for one replica group and one mount, which is the best case.\n",
            Part::Apps => "The `apps` rows are applications on a volume of four servers, against GlusterFS, MooseFS and CephFS.\n",
            Part::Crowd => "In `crowd`, 16 mounts work as one parallel job with the IO500's access patterns, against the same peers.\n",
            _ => "",
        };
        let note = if record.is_incomplete { " (an incomplete run)" } else { "" };
        origins.entry((&record.commit, &record.machine)).or_default().push(name(part) + note);
    }
    text.extend(
        origins.iter().map(|((commit, machine), parts)| format!("Measured at commit {commit} on {machine}: {}.\n", parts.join(", "))),
    );
    text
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
    // The applications say more about volumes than the best case does.
    let has_apps = records.iter().any(|(part, _)| *part == Part::Apps);
    let shown: Vec<_> = records.iter().filter(|(part, _)| !(has_apps && *part == Part::Volumes)).collect();
    let speeds: Vec<Comparison> = shown.iter().flat_map(|(part, record)| headlines(*part, &record.samples)).collect();
    let has_results = !speeds.is_empty();
    let readme = replace_block(&read(README)?, "summary", has_results.then(|| summary(&shown, &speeds))).context(README)?;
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
    fn the_readme_has_ten_figures_with_the_worst_application_and_the_commit_of_each_part() {
        let measured = |&part: &Part| {
            let mut record =
                Record { commit: if part == Part::Apps { "new" } else { "old" }.into(), machine: "m".into(), ..Record::default() };
            for row in part.rows() {
                record.samples.add(row.measurement, OURS, [if row.measurement == "tree-chown" { 0.5 } else { 4.0 }]);
                record.samples.add(row.measurement, part.peers()[0], [1.0]);
            }
            (part, record)
        };
        let files = generate(&Part::value_variants().iter().map(measured).collect::<Vec<_>>()).unwrap();
        let (readme, chart) = (&files[0].1, &files[2].1);
        assert_eq!(chart.matches(" × ").count(), 10, "{chart}");
        for text in ["| the best in each | 3.5 |", "| chown -R (the worst row) | GlusterFS | **0.50** |", "commit new on m: apps."] {
            assert!(readme.contains(text), "{text}: {readme}");
        }
    }

    #[test]
    fn a_loss_to_the_best_peer_shows_in_both_pages_and_the_chart() {
        let volumes = record(&[("mkdir", OURS, &[900.0, 100.0, 200.0]), ("mkdir", "GlusterFS", &[50.0]), ("mkdir", "MooseFS", &[400.0])]);
        let unions = record(&[("untar", OURS, &[6.0]), ("untar", "overlayfs", &[0.5]), ("untar", "fuse-overlayfs", &[7.0])]);
        let files = generate(&[(Part::Volumes, volumes), (Part::Unions, unions)]).unwrap();
        let expected = [
            ["| mkdir (the worst row) | MooseFS | **0.50** |", "| tar x | overlayfs | **0.083** |"],
            ["| 200 (100 to 900) | 50.0 | 400 | **0.50** |", "| 6.00 | 0.500 | 7.00 | **0.083** |"],
            [">0.50 × MooseFS<", ">0.083 × overlayfs<"],
        ];
        assert_eq!(files.len(), expected.len());
        for ((path, content), texts) in files.iter().zip(expected) {
            assert!(texts.iter().all(|text| content.contains(text)), "{path}: {content}");
        }
    }
}
