//! The raw results of a comparison, in one form for all commands.

use crate::fs::system::System;
use crate::kv::report::median;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Why a round has no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Failure {
    Error,
    TimedOut,
}

/// `None` if there is no ratio or one is missing: leaving a failed row out would raise the mean.
pub(crate) fn geometric_mean(ratios: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    let logarithms: Vec<f64> = ratios.map(|ratio| ratio.map(f64::ln)).collect::<Option<_>>()?;
    (!logarithms.is_empty()).then(|| (logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp())
}

/// The value of each round, by measurement and system. A measurement is named `WORKLOAD` or `WORKLOAD+METRIC`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Samples {
    /// The systems' names with their versions.
    pub(crate) versions: Vec<String>,
    values: BTreeMap<String, BTreeMap<String, Vec<f64>>>,
    /// Each with its measurement and system.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failures: Vec<(String, String, Failure)>,
}

impl Samples {
    pub(crate) fn add(&mut self, measurement: &str, system: &str, values: impl IntoIterator<Item = f64>) {
        self.values.entry(measurement.into()).or_default().entry(system.into()).or_default().extend(values);
    }

    pub(crate) fn add_round(&mut self, measurement: &str, system: &str, result: Result<f64, Failure>) {
        match result {
            Ok(value) => self.add(measurement, system, [value]),
            Err(failure) => self.failures.push((measurement.into(), system.into(), failure)),
        }
    }

    fn failures(&self, measurement: &str, system: &str) -> impl Iterator<Item = Failure> {
        self.failures.iter().filter(move |(name, of, _)| name == measurement && of == system).map(|(.., failure)| *failure)
    }

    /// Of the rounds that succeeded.
    pub(crate) fn median(&self, measurement: &str, system: &str) -> Option<f64> {
        median(self.get(measurement, system).to_vec())
    }

    /// brickraft's median divided by the peer's. There is none if brickraft failed in any round.
    pub(crate) fn ratio(&self, measurement: &str, peer: &str) -> Option<f64> {
        let ours = System::Brickraft.name();
        let median = |system| self.median(measurement, system).filter(|median| *median > 0.0);
        self.failures(measurement, ours).next().is_none().then_some(median(ours)? / median(peer)?)
    }

    /// A table's cell: `values`, followed by the counts of the rounds that failed.
    pub(crate) fn cell(&self, measurement: &str, system: &str, values: Option<String>) -> String {
        let rounds = self.get(measurement, system).len() + self.failures(measurement, system).count();
        let notes = [(Failure::Error, "failed"), (Failure::TimedOut, "timed out")].into_iter().filter_map(|(kind, text)| {
            let count = self.failures(measurement, system).filter(|failure| *failure == kind).count();
            (count > 0).then(|| format!("{text} in {count} of {rounds}"))
        });
        values.into_iter().chain(notes).collect::<Vec<_>>().join("; ")
    }

    pub(crate) fn get(&self, measurement: &str, system: &str) -> &[f64] {
        self.values.get(measurement).and_then(|systems| systems.get(system)).map_or(&[], Vec::as_slice)
    }
}
