//! Prometheus' text format.

use std::fmt::{Display, Write as _};

/// Labels between the braces. A value has backslash, quotes and line ends escaped, and nothing else.
pub fn labels(all: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    all.iter().map(|(label, value)| format!("{label}=\"{}\"", escaped(value))).collect::<Vec<_>>().join(",")
}

/// The page so far. Each metric has its head also where nothing is told of it: whoever looks for its name finds it.
#[derive(Default)]
pub struct Page(pub String);

impl Page {
    /// Adds the HELP and TYPE lines of a metric.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds a metric with one sample for each set of labels.
    pub fn metric<V: Display>(&mut self, (name, kind): (&str, &str), help: &str, lines: impl IntoIterator<Item = (String, V)>) {
        self.head(name, kind, help);
        for (labels, value) in lines {
            let _ = writeln!(self.0, "{name}{{{labels}}} {value}");
        }
    }
}
