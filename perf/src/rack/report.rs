//! The medians of all rounds, as a table and as a plot of their shares of the limit.

use super::name;
use super::scenes::Scene;
use super::work::Figure;
use crate::fs::plot::dots;
use crate::fs::system::System;
use crate::kv::report::median;
use std::collections::BTreeMap;

const SYSTEMS: [System; 3] = [System::Brickraft, System::Gluster, System::Moose];

struct Row {
    name: String,
    limit: Option<f64>,
    rates: BTreeMap<System, Vec<f64>>,
}

impl Row {
    fn median(&self, system: System) -> Option<f64> {
        median(self.rates.get(&system)?.clone())
    }

    fn markdown(&self) -> String {
        let number = |rate: f64| format!("{rate:.*}", usize::from(rate < 100.0));
        let cell = |rate: f64| number(rate) + &self.limit.map(|limit| format!(" ({:.2})", rate / limit)).unwrap_or_default();
        let cells = SYSTEMS.map(|system| self.median(system).map(cell).unwrap_or_default());
        format!("| {} | {} | {} |\n", self.name, self.limit.map(number).unwrap_or_default(), cells.join(" | "))
    }
}

/// The rows in the order in which they were measured.
#[derive(Default)]
pub(super) struct Table(Vec<Row>);

impl Table {
    pub(super) fn add(&mut self, scene: Scene, system: System, figure: Figure) {
        let name = format!("{}: {}", name(&scene), figure.name);
        match self.0.iter_mut().find(|row| row.name == name) {
            Some(row) => row.rates.entry(system).or_default().push(figure.rate),
            None => self.0.push(Row { name, limit: figure.limit, rates: [(system, vec![figure.rate])].into() }),
        }
    }

    pub(super) fn markdown(&self) -> String {
        let rows: String = self.0.iter().map(Row::markdown).collect();
        format!("| median (share of the limit) | limit | {} |\n|---|---|---|---|---|\n{rows}", SYSTEMS.map(System::name).join(" | "))
    }

    pub(super) fn plot(&self) -> String {
        let limited = self.0.iter().filter(|row| row.limit.is_some());
        let shares: Vec<_> = limited.map(|row| (&*row.name, SYSTEMS.map(|system| Some(row.median(system)? / row.limit?)))).collect();
        dots("Throughput as a share of what links or disks allow", &shares)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_has_the_median_and_its_share_of_the_limit() {
        let mut table = Table::default();
        for rate in [10.0, 44.0, 30.0] {
            table.add(Scene::LinkTls, System::Gluster, Figure { name: "write".into(), rate, limit: Some(40.0) });
        }
        assert!(table.markdown().ends_with("| link-tls: write | 40.0 |  | 30.0 (0.75) |  |\n"), "{}", table.markdown());
    }
}
