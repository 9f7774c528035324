//! A page of metrics, encoded by `prometheus-client` in Prometheus' text format 0.0.4, which is what etcd serves.
//!
//! The values are counted elsewhere and read when the page is made, so there is no long-lived registry.

use brickraft_engine::histogram::HistogramView;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;

pub use prometheus_text::CONTENT_TYPE;

/// The labels of one series, in the order in which they are shown.
pub type Labels = Vec<(&'static str, String)>;

/// Makes [`Labels`] of names and values.
#[must_use]
pub fn labels(all: &[(&'static str, &str)]) -> Labels {
    all.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

/// The value of a counter or a gauge.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    /// Shown without a decimal point.
    Integer(u64),
    /// Anything else, infinity included.
    Float(f64),
}

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<bool> for Number {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for Number {
    fn from(value: f64) -> Self {
        let integer = value as u64;
        if integer as f64 == value { Self::Integer(integer) } else { Self::Float(value) }
    }
}

/// A page under construction. A metric without series still has its `HELP` and `TYPE` lines.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Into<Number>) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds a gauge with these series.
    pub fn gauges(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, impl Into<Number>)>) {
        let series = series.into_iter().map(|(labels, value)| (labels, Sample::Gauge(value.into()))).collect();
        self.0 += &Family::new(name, help, MetricType::Gauge, series).into_text();
    }

    /// Adds a counter without labels. `name` is the full name, with or without `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Into<Number>) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a counter with these series. `name` is the full name, with or without `_total`.
    pub fn counters(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, impl Into<Number>)>) {
        let series = series.into_iter().map(|(labels, value)| (labels, Sample::Counter(value.into()))).collect();
        let stem = name.strip_suffix("_total").unwrap_or(name);
        let text = Family::new(stem, help, MetricType::Counter, series).into_text();
        // The encoder appends `_total`, which some of etcd's counters do not have.
        self.0 += &if stem == name { text.replace(&format!("{name}_total"), name) } else { text };
    }

    /// Adds a histogram without labels.
    pub fn histogram(&mut self, name: &str, help: &str, view: HistogramView) {
        self.histograms(name, help, [(Labels::new(), view)]);
    }

    /// Adds a histogram with these series.
    pub fn histograms(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, HistogramView)>) {
        let series = series.into_iter().map(|(labels, view)| (labels, Sample::Histogram(view))).collect();
        for line in Family::new(name, help, MetricType::Histogram, series).into_text().split_inclusive('\n') {
            self.0 += with_decimal_bound(line).as_deref().unwrap_or(line);
        }
    }

    /// The page's text. Pages with different metrics may be concatenated.
    #[must_use]
    pub fn into_text(self) -> String {
        self.0
    }
}

/// Rewrites `le="1.6e-05"` as `le="0.000016"`. The bound's text identifies a stored series, so it must not change between releases.
fn with_decimal_bound(line: &str) -> Option<String> {
    let (series, count) = line.rsplit_once("\"} ")?;
    let (start, bound) = series.rsplit_once("le=\"").filter(|(start, bound)| start.ends_with(['{', ',']) && bound.contains('e'))?;
    Some(format!("{start}le=\"{}\"}} {count}", bound.parse::<f64>().ok()?))
}

#[derive(Debug)]
enum Sample {
    Counter(Number),
    Gauge(Number),
    Histogram(HistogramView),
}

impl Sample {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        match self {
            Self::Counter(Number::Integer(value)) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            Self::Counter(Number::Float(value)) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            Self::Gauge(Number::Integer(value)) => encoder.encode_gauge(value),
            Self::Gauge(Number::Float(value)) => encoder.encode_gauge(value),
            Self::Histogram(view) => {
                // The view's counts are cumulative, the encoder's are not.
                let mut below = 0;
                let buckets: Vec<_> =
                    view.buckets.iter().map(|&(bound, count)| (bound, count - std::mem::replace(&mut below, count))).collect();
                encoder.encode_histogram::<NoLabelSet>(view.sum_s, view.count, &buckets, None)
            }
        }
    }
}

/// One metric with all its series.
#[derive(Debug)]
struct Family {
    name: String,
    help: String,
    kind: MetricType,
    series: Vec<(Labels, Sample)>,
}

impl Family {
    fn new(name: &str, help: &str, kind: MetricType, series: Vec<(Labels, Sample)>) -> Self {
        Self { name: name.to_owned(), help: help.to_owned(), kind, series }
    }

    fn into_text(self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}

impl Collector for Family {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let mut family = encoder.encode_descriptor(&self.name, &self.help, None, self.kind)?;
        self.series.iter().try_for_each(|(labels, sample)| sample.encode(family.encode_family(labels)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_types_and_labels_are_written_as_given() {
        let mut page = Page::default();
        page.counter("puts_total", "Puts.", 3);
        page.counter("health_success", "Checks.", 0.5);
        page.gauge("keys_total", "Keys.", 2.0);
        page.gauge("quota", "Quota.", f64::INFINITY);
        page.gauges("up", "Up.", [(labels(&[("a", "h:/b \"1\"\\ü\n'"), ("c", "d")]), true)]);
        page.counters("none_total", "None.", Vec::<(Labels, u64)>::new());
        let view = HistogramView { buckets: vec![(0.000_016, 1), (10.0, 3), (1_048_576.0, 3)], count: 4, sum_s: 1.5 };
        page.histograms("time", "Time.", [(labels(&[("role", "1e3")]), view)]);
        let expected = r#"# HELP puts_total Puts.
# TYPE puts_total counter
puts_total 3
# HELP health_success Checks.
# TYPE health_success counter
health_success 0.5
# HELP keys_total Keys.
# TYPE keys_total gauge
keys_total 2
# HELP quota Quota.
# TYPE quota gauge
quota +Inf
# HELP up Up.
# TYPE up gauge
up{a="h:/b \"1\"\\ü\n'",c="d"} 1
# HELP none_total None.
# TYPE none_total counter
# HELP time Time.
# TYPE time histogram
time_bucket{role="1e3",le="0.000016"} 1
time_bucket{role="1e3",le="10"} 3
time_bucket{role="1e3",le="1048576"} 3
time_bucket{role="1e3",le="+Inf"} 4
time_sum{role="1e3"} 1.5
time_count{role="1e3"} 4
"#;
        assert_eq!(page.into_text(), expected);
        assert_eq!(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8");
    }
}
