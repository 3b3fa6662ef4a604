//! [`DurationHistogram`]: latency histograms for `GET /metrics`.

use std::time::Duration;

use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The labels of one series.
pub(super) type Labels = Vec<(&'static str, String)>;

/// The upper bounds of the buckets, in seconds.
#[derive(Clone, Copy, Debug)]
struct Bounds(&'static [f64]);

impl MetricConstructor<Histogram> for Bounds {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

/// A histogram of durations for `GET /metrics`. Clones share their counts.
#[derive(Clone, Debug)]
pub struct DurationHistogram {
    name: &'static str,
    help: &'static str,
    series: Family<Labels, Histogram, Bounds>,
}

impl DurationHistogram {
    /// Creates the histogram `clusterkit_NAME_seconds`. `bounds` are the upper bounds of its
    /// buckets in seconds.
    #[must_use]
    pub fn new(name: &'static str, help: &'static str, bounds: &'static [f64]) -> Self {
        Self {
            name,
            help,
            series: Family::new_with_constructor(Bounds(bounds)),
        }
    }

    /// Creates the series with these labels up front, so that its first observation shows as an
    /// increase.
    #[must_use]
    pub fn with(self, labels: &[(&'static str, &str)]) -> Self {
        drop(self.series.get_or_create(&owned(labels)));
        self
    }

    /// Records one duration in the series with these labels. All series of a histogram have the
    /// same label names.
    pub fn record(&self, labels: &[(&'static str, &str)], took: Duration) {
        let series = self.series.get_or_create(&owned(labels));
        series.observe(took.as_secs_f64());
    }

    /// Returns the series with these labels, for code that records too often to look it up each
    /// time.
    #[must_use]
    pub fn series(&self, labels: &[(&'static str, &str)]) -> DurationSeries {
        DurationSeries(self.series.get_or_create(&owned(labels)).clone())
    }

    /// Adds this histogram to `registry`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let unit = prometheus_client::registry::Unit::Seconds;
        registry.register_with_unit(self.name, self.help, unit, self.series.clone());
    }
}

/// One series of [`DurationHistogram`].
#[derive(Clone, Debug)]
pub struct DurationSeries(Histogram);

impl DurationSeries {
    /// Records one duration.
    pub fn record(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

pub(super) fn owned(labels: &[(&'static str, &str)]) -> Labels {
    let owned = labels
        .iter()
        .map(|(name, value)| (*name, String::from(*value)));
    owned.collect()
}
