//! The medians of all rounds, as a table and as a plot of their shares of the limit.

use super::name;
use super::scenes::Scene;
use super::work::Figure;
use crate::fs::plot::dots;
use crate::fs::system::System;
use crate::samples::{Samples, geometric_mean};

/// brickraft, then its peers.
const SYSTEMS: [System; 4] = [System::Brickraft, System::Gluster, System::Moose, System::Ceph];

struct Row {
    scene: Scene,
    name: String,
    limit: Option<f64>,
    is_cost: bool,
}

/// The rows by scene, in the order in which they were measured.
#[derive(Default)]
pub(super) struct Table {
    rows: Vec<Row>,
    samples: Samples,
}

pub(super) fn ratio_cell(ratio: Option<f64>) -> String {
    ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()
}

impl Table {
    pub(super) fn add(&mut self, scene: Scene, system: System, figure: &Figure) {
        let name = format!("{}: {}", name(&scene), figure.name);
        self.samples.add_round(&name, system.name(), figure.rate);
        if !self.rows.iter().any(|row| row.name == name) {
            let position = self.rows.iter().rposition(|row| row.scene == scene).map_or(self.rows.len(), |last| last + 1);
            self.rows.insert(position, Row { scene, name, limit: figure.limit, is_cost: figure.is_cost });
        }
    }

    /// Above 1, brickraft is better.
    fn ratio(&self, row: &Row) -> Option<f64> {
        let ratios = SYSTEMS[1..].iter().filter_map(|peer| self.samples.ratio(&row.name, peer.name()));
        ratios.map(|ratio| if row.is_cost { ratio.recip() } else { ratio }).reduce(f64::min)
    }

    fn line(&self, row: &Row) -> String {
        let Row { name, limit, .. } = row;
        let number = |rate: f64| format!("{rate:.*}", usize::from(rate < 100.0));
        let text = |rate: f64| number(rate) + &limit.map(|limit| format!(" ({:.2})", rate / limit)).unwrap_or_default();
        let cells = SYSTEMS.map(System::name).map(|system| self.samples.cell(name, system, self.samples.median(name, system).map(text)));
        format!("| {name} | {} | {} | {} |\n", limit.map(number).unwrap_or_default(), cells.join(" | "), ratio_cell(self.ratio(row)))
    }

    pub(super) fn markdown(&self) -> String {
        let (systems, rule) = (SYSTEMS.map(System::name).join(" | "), "|---".repeat(SYSTEMS.len() + 3));
        let mut text = format!("| median (share of the limit) | limit | {systems} | ratio to the best peer |\n{rule}|\n");
        for rows in self.rows.chunk_by(|a, b| a.scene == b.scene) {
            text.extend(rows.iter().map(|row| self.line(row)));
            if let Some(mean) = geometric_mean(rows.iter().filter(|row| !row.is_cost).map(|row| self.ratio(row))) {
                text += &format!("| {}: geometric mean {}{mean:.2} |\n", name(&rows[0].scene), "| ".repeat(SYSTEMS.len() + 2));
            }
        }
        text
    }

    pub(super) fn plot(&self) -> String {
        let shares = |row: &Row| SYSTEMS.map(|system| Some(self.samples.median(&row.name, system.name())? / row.limit?));
        let limited: Vec<_> = self.rows.iter().filter(|row| row.limit.is_some()).map(|row| (&*row.name, shares(row))).collect();
        dots("Throughput as a share of what links or disks allow", SYSTEMS, &limited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::Failure;

    #[test]
    fn a_cell_has_the_median_and_its_share_of_the_limit() {
        let mut table = Table::default();
        for rate in [10.0, 44.0, 30.0] {
            table.add(Scene::LinkTls, System::Gluster, &Figure { limit: Some(40.0), ..Figure::new("write", Ok(rate)) });
        }
        assert!(table.markdown().ends_with("| link-tls: write | 40.0 |  | 30.0 (0.75) |  |  |  |\n"), "{}", table.markdown());
    }

    #[test]
    fn a_lower_cost_is_better_and_stays_out_of_the_mean() {
        let mut table = Table::default();
        for (system, value) in SYSTEMS.into_iter().zip([8.0, 4.0, 2.0]) {
            table.add(Scene::Crowd, system, &Figure::new("write", Ok(value)));
            table.add(Scene::Crowd, system, &Figure { is_cost: true, ..Figure::new("memory", Ok(value)) });
        }
        assert!(table.markdown().ends_with("| 0.25 |\n| crowd: geometric mean | | | | | | 2.00 |\n"), "{}", table.markdown());
    }

    #[test]
    fn the_mean_is_against_the_best_peer_of_each_row_and_absent_when_brickraft_fails() {
        let mut table = Table::default();
        let mut round = |name: &str, rates: &[Result<f64, Failure>]| {
            for (system, &rate) in SYSTEMS.into_iter().zip(rates) {
                table.add(Scene::Apps, system, &Figure::new(name, rate));
            }
            table.markdown()
        };
        round("a", &[Ok(16.0), Ok(1.0), Ok(1.0), Ok(2.0)]);
        let text = round("b", &[Ok(2.0), Ok(4.0), Ok(1.0), Err(Failure::TimedOut)]);
        assert!(text.ends_with("| timed out in 1 of 1 | 0.50 |\n| apps: geometric mean | | | | | | 2.00 |\n"), "{text}");
        let text = round("b", &[Err(Failure::Error)]);
        assert!(text.ends_with("| 2.0; failed in 1 of 2 | 4.0 | 1.0 | timed out in 1 of 1 |  |\n"), "{text}");
    }
}
