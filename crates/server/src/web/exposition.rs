//! Writes metrics in Prometheus's text format.
//!
//! Building the library's families, only to format them, would take most of a scrape's time.

use netsy_runtime::histogram::{Histogram, Unit};
use prometheus::TextEncoder;
use prometheus::proto::{self, MetricFamily, MetricType};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};

/// Holds a usual page.
const PAGE_BYTES: usize = 256 << 10;
/// Every integer below this is a float.
const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Samples belong to the family that was begun last.
pub(super) struct Page {
    text: String,
    family: String,
    /// The labels of the current series, each followed by a comma.
    labels: String,
}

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
    /// A page that begins with a registry's `families`.
    pub(super) fn new(families: &[MetricFamily]) -> prometheus::Result<Self> {
        let mut text = String::with_capacity(PAGE_BYTES);
        TextEncoder::new().encode_utf8(families, &mut text)?;
        Ok(Self { text, family: String::new(), labels: String::new() })
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// Begins a family, which may stay without samples: every node lists every metric, whatever its role.
    pub(super) fn head(&mut self, kind: MetricType, name: &str, help: &str) {
        let kind = match kind {
            MetricType::COUNTER => "counter",
            MetricType::HISTOGRAM => "histogram",
            _ => "gauge",
        };
        self.text.extend(["# HELP ", name, " ", help, "\n# TYPE ", name, " ", kind, "\n"]);
        name.clone_into(&mut self.family);
    }

    /// Adds a series to a counter or a gauge.
    pub(super) fn sample(&mut self, labels: Labels<'_>, value: impl Number) {
        self.begin_series(labels);
        self.line("", None, value.value());
    }

    /// Adds a series to a histogram.
    pub(super) fn buckets<U: Unit>(&mut self, labels: Labels<'_>, histogram: &Histogram<U>) {
        self.buckets_of(labels, histogram.metric().get_histogram());
    }

    pub(super) fn buckets_of(&mut self, labels: Labels<'_>, histogram: &proto::Histogram) {
        self.begin_series(labels);
        for bucket in histogram.get_bucket() {
            self.line("_bucket", Some(bucket.upper_bound()), bucket.cumulative_count().value());
        }

        let count = histogram.get_sample_count().value();
        self.line("_bucket", Some(f64::INFINITY), count);
        self.line("_sum", None, histogram.get_sample_sum());
        self.line("_count", None, count);
    }

    fn begin_series(&mut self, labels: Labels<'_>) {
        self.labels.clear();
        for &(name, value) in labels {
            self.labels.push_str(name);
            self.labels.push_str("=\"");
            push_escaped(&mut self.labels, value);
            self.labels.push_str("\",");
        }
    }

    /// `bound` is a bucket's upper bound.
    fn line(&mut self, suffix: &str, bound: Option<f64>, value: f64) {
        let Self { text, family, labels } = self;
        text.extend([family.as_str(), suffix]);
        if let Some(bound) = bound {
            text.extend(["{", labels.as_str(), "le=\""]);
            push_number(text, bound);
            text.push_str("\"}");
        } else if let Some(labels) = labels.strip_suffix(',') {
            text.extend(["{", labels, "}"]);
        }

        text.push(' ');
        push_number(text, value);
        text.push('\n');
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

fn push_escaped(text: &mut String, value: &str) {
    // Without an early exit, the test is vectorized.
    let needs_escapes = value.bytes().fold(false, |found, byte| found | matches!(byte, b'\\' | b'"' | b'\n'));
    if needs_escapes {
        text.push_str(&value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
    } else {
        text.push_str(value);
    }
}

fn push_number(text: &mut String, number: f64) {
    // Most samples are 0.
    if number == 0.0 {
        text.push('0');
    } else if number == f64::INFINITY {
        text.push_str("+Inf");
    } else if number.fract() == 0.0 && number.abs() < EXACT_MAX {
        // An integer gives the same text, much sooner.
        let _ = write!(text, "{}", number as i64);
    } else {
        // Writing to a string cannot fail.
        let _ = write!(text, "{number}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_runtime::histogram::Bytes;

    #[test]
    fn encodes_the_prometheus_text_format() {
        let mut page = Page::new(&[]).unwrap();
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
        assert_eq!(page.into_text(), expected);
    }

    #[test]
    fn a_labels_value_cannot_end_its_series() {
        let mut page = Page::new(&[]).unwrap();
        page.head(MetricType::GAUGE, "g", "A gauge.");
        page.sample(&[("prefix", "a\"} 1\n\\"), ("other", "é")], 2);
        assert!(page.into_text().ends_with("\ng{prefix=\"a\\\"} 1\\n\\\\\",other=\"é\"} 2\n"));
    }
}
