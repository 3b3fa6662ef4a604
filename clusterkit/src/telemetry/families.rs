//! [`Metric`]: the metrics that an application adds to `GET /metrics`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::durations::{DurationHistogram, Labels, owned};

/// One family of series.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Metric {
    /// Counters.
    Counters(Counters),
    /// Gauges.
    Gauges(Gauges),
    /// Histograms of durations.
    DurationHistogram(DurationHistogram),
}

impl Metric {
    /// Adds this metric to `registry`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        match self {
            Self::Counters(metric) => {
                registry.register(metric.name, metric.help, metric.series.clone())
            }
            Self::Gauges(metric) => {
                registry.register(metric.name, metric.help, metric.series.clone())
            }
            Self::DurationHistogram(metric) => metric.register(registry),
        }
    }
}

/// A family of counters. Clones share their values.
#[derive(Clone, Debug)]
pub struct Counters {
    name: &'static str,
    help: &'static str,
    series: Family<Labels, Counter>,
}

impl Counters {
    /// Creates the family `clusterkit_NAME_total`.
    #[must_use]
    pub fn new(name: &'static str, help: &'static str) -> Self {
        let series = Family::default();
        Self { name, help, series }
    }

    /// Adds `count` to the series with these labels. Adding 0 creates the series.
    pub fn add(&self, labels: &[(&'static str, &str)], count: u64) {
        self.series.get_or_create(&owned(labels)).inc_by(count);
    }
}

/// A family of gauges. Clones share their values.
#[derive(Clone, Debug)]
pub struct Gauges {
    name: &'static str,
    help: &'static str,
    series: Family<Labels, Gauge>,
}

impl Gauges {
    /// Creates the family `clusterkit_NAME`.
    #[must_use]
    pub fn new(name: &'static str, help: &'static str) -> Self {
        let series = Family::default();
        Self { name, help, series }
    }

    /// Sets the series with these labels.
    pub fn set(&self, labels: &[(&'static str, &str)], value: i64) {
        self.series.get_or_create(&owned(labels)).set(value);
    }

    /// Removes the series with these labels.
    pub fn remove(&self, labels: &[(&'static str, &str)]) {
        self.series.remove(&owned(labels));
    }
}
