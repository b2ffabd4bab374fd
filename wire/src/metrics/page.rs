//! The metrics of one scrape.

use std::fmt;

use prometheus_client::encoding::{
    EncodeGaugeValue, EncodeLabelValue, EncodeMetric, GaugeValueEncoder, MetricEncoder,
    prometheus_text,
};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};

pub(super) const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The upper bounds of the buckets for durations, in seconds.
const DURATION_BUCKETS: [f64; 12] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// A histogram for durations in seconds.
#[must_use]
pub fn duration_histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS)
}

/// The metrics of one scrape. The page adds `keyhole_` to each name, and `_total` to counters.
#[derive(Debug)]
pub struct MetricsPage(Registry);

impl MetricsPage {
    pub(super) fn new() -> Self {
        let mut page = Self(Registry::with_prefix("keyhole"));
        let version = [(env!("CARGO_PKG_VERSION"), 1.0)];
        page.gauges("build_info", "The version of this program", "version", version);
        page
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, help, ConstGauge::new(GaugeValue(value)));
    }

    /// Adds a gauge with one value for each value of the label.
    pub fn gauges<V: LabelValue>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (V, f64)>,
    ) {
        let values =
            values.into_iter().map(|(key, value)| (key, ConstGauge::new(GaugeValue(value))));
        self.add(name, help, LabelledMetric { label, metrics: values.collect() });
    }

    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    /// Adds a counter with one value for each value of the label.
    pub fn counters<V: LabelValue>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (V, u64)>,
    ) {
        let values = values.into_iter().map(|(key, value)| (key, ConstCounter::new(value)));
        self.add(name, help, LabelledMetric { label, metrics: values.collect() });
    }

    /// Adds a metric that persists across scrapes.
    pub fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_text::encode(&mut text, &self.0);
        text
    }
}

pub trait LabelValue: EncodeLabelValue + Clone + fmt::Debug + Send + Sync + 'static {}

impl<V: EncodeLabelValue + Clone + fmt::Debug + Send + Sync + 'static> LabelValue for V {}

/// One metric for each value of a label.
#[derive(Debug)]
struct LabelledMetric<V, M> {
    label: &'static str,
    metrics: Vec<(V, M)>,
}

impl<V: LabelValue, M: EncodeMetric + TypedMetric> EncodeMetric for LabelledMetric<V, M> {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        for (value, metric) in &self.metrics {
            let labels = [(self.label, value.clone())];
            metric.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

/// The value of a gauge. Whole numbers are written without a fraction, so that scripts can compare
/// them.
#[derive(Debug, Clone, Copy)]
struct GaugeValue(f64);

impl EncodeGaugeValue for GaugeValue {
    fn encode(&self, encoder: &mut GaugeValueEncoder) -> fmt::Result {
        let whole = self.0 as i64;
        if whole as f64 == self.0 {
            EncodeGaugeValue::encode(&whole, encoder)
        } else {
            EncodeGaugeValue::encode(&self.0, encoder)
        }
    }
}
