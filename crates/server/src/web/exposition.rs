//! Collects the values that are read at scrape time into metric families.

use netsy_runtime::histogram::{Histogram, Unit};
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};

/// Samples belong to the family that was begun last.
pub(super) struct Page(pub(super) Vec<MetricFamily>);

type Labels<'a> = &'a [(&'a str, &'a str)];

/// A sample's value.
pub(super) trait Number {
    fn value(self) -> f64;
}

macro_rules! numbers {
    ($($number:ty),*) => {
        $(impl Number for $number {
            fn value(self) -> f64 {
                self as f64
            }
        })*
    };
}
numbers!(u8, i32, u32, i64, u64, usize, f64);

impl Page {
    /// The text format.
    pub(super) fn encode(&self) -> prometheus::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(32 << 10);
        for family in &self.0 {
            if family.get_metric().is_empty() {
                // The encoder refuses these, but every node lists every metric, whatever its role.
                let name = family.name();
                let kind = format!("{:?}", family.get_field_type()).to_lowercase();
                writeln!(out, "# HELP {name} {}\n# TYPE {name} {kind}", family.help())?;
            } else {
                TextEncoder::new().encode(std::slice::from_ref(family), &mut out)?;
            }
        }
        Ok(out)
    }

    /// Begins a family, which may stay without samples.
    pub(super) fn head(&mut self, kind: MetricType, name: &str, help: &str) {
        let mut family = MetricFamily::default();
        family.set_field_type(kind);
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        self.0.push(family);
    }

    /// Adds a series to a counter or a gauge. The encoder reads the value that matches the family's type.
    pub(super) fn sample(&mut self, labels: Labels<'_>, value: impl Number) {
        let value = value.value();
        let mut counter = Counter::default();
        let mut gauge = Gauge::default();
        counter.set_value(value);
        gauge.set_value(value);
        let mut metric = Metric::from_gauge(gauge);
        metric.set_counter(counter);
        self.push(labels, metric);
    }

    /// Adds a series to a histogram.
    pub(super) fn buckets<U: Unit>(&mut self, labels: Labels<'_>, histogram: &Histogram<U>) {
        self.push(labels, histogram.metric());
    }

    fn push(&mut self, labels: Labels<'_>, mut metric: Metric) {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        metric.set_label(labels.iter().map(pair).collect());
        if let Some(family) = self.0.last_mut() {
            family.mut_metric().push(metric);
        }
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Number) {
        self.gauge_if(name, help, Some(value));
    }

    pub(super) fn gauge_if(&mut self, name: &str, help: &str, value: Option<impl Number>) {
        self.head(MetricType::GAUGE, name, help);
        if let Some(value) = value {
            self.sample(&[], value);
        }
    }

    /// 1 for the current state and 0 for the others, or no samples if there is none.
    pub(super) fn state(&mut self, name: &str, help: &str, label: &str, all: &[&str], now: Option<&str>) {
        self.head(MetricType::GAUGE, name, help);
        let Some(now) = now else { return };
        for &state in all {
            self.sample(&[(label, state)], u8::from(state == now));
        }
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Number) {
        self.head(MetricType::COUNTER, name, help);
        self.sample(&[], value);
    }

    pub(super) fn count(&mut self, name: &str, help: &str, value: &AtomicU64) {
        self.counter(name, help, value.load(Ordering::Relaxed));
    }

    pub(super) fn histogram<U: Unit>(&mut self, name: &str, help: &str, histogram: &Histogram<U>) {
        self.head(MetricType::HISTOGRAM, name, help);
        self.buckets(&[], histogram);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_runtime::histogram::Bytes;

    #[test]
    fn encodes_the_prometheus_text_format() {
        let mut page = Page(vec![]);
        page.state("s", "A state.", "state", &["on", "off"], Some("on"));
        page.state("t", "Unknown.", "state", &["on", "off"], None);
        page.gauge("g", "A gauge.", 1.5);
        let sizes = Histogram::<Bytes>::default();
        sizes.observe(2_000);
        sizes.observe(1 << 40);
        page.head(MetricType::HISTOGRAM, "h", "Sizes.");
        page.buckets(&[("kind", "chunk")], &sizes);
        let expected = "# HELP s A state.\n# TYPE s gauge\ns{state=\"on\"} 1\ns{state=\"off\"} 0\n\
                        # HELP t Unknown.\n# TYPE t gauge\n# HELP g A gauge.\n# TYPE g gauge\ng 1.5\n\
                        # HELP h Sizes.\n# TYPE h histogram\nh_bucket{kind=\"chunk\",le=\"1000\"} 0\n\
                        h_bucket{kind=\"chunk\",le=\"10000\"} 1\nh_bucket{kind=\"chunk\",le=\"100000\"} 1\n\
                        h_bucket{kind=\"chunk\",le=\"1000000\"} 1\nh_bucket{kind=\"chunk\",le=\"10000000\"} 1\n\
                        h_bucket{kind=\"chunk\",le=\"100000000\"} 1\nh_bucket{kind=\"chunk\",le=\"+Inf\"} 2\n\
                        h_sum{kind=\"chunk\"} 1099511629776\nh_count{kind=\"chunk\"} 2\n";
        assert_eq!(String::from_utf8(page.encode().unwrap()).unwrap(), expected);
    }
}
