//! The raw results of a comparison, in one form for all commands.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The value of each round, by measurement and system. A measurement is named `WORKLOAD` or `WORKLOAD+METRIC`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Samples {
    /// The systems' names with their versions.
    pub(crate) versions: Vec<String>,
    values: BTreeMap<String, BTreeMap<String, Vec<f64>>>,
}

impl Samples {
    pub(crate) fn add(&mut self, measurement: &str, system: &str, values: impl IntoIterator<Item = f64>) {
        self.values.entry(measurement.into()).or_default().entry(system.into()).or_default().extend(values);
    }

    pub(crate) fn get(&self, measurement: &str, system: &str) -> &[f64] {
        self.values.get(measurement).and_then(|systems| systems.get(system)).map_or(&[], Vec::as_slice)
    }
}
