//! Writes metrics in Prometheus' text format, version 0.0.4.

use std::fmt::Write as _;

use crate::Histogram;

/// The name, the type and the description of a metric.
#[derive(Clone, Copy, Debug)]
pub struct MetricDescriptor<'a> {
    name: &'a str,
    metric_type: &'static str,
    help: &'a str,
}

impl<'a> MetricDescriptor<'a> {
    /// Describes a value that only increases.
    pub const fn counter(name: &'a str, help: &'a str) -> Self {
        Self { name, metric_type: "counter", help }
    }

    /// Describes a value that can increase and decrease.
    pub const fn gauge(name: &'a str, help: &'a str) -> Self {
        Self { name, metric_type: "gauge", help }
    }
}

/// Metrics in Prometheus' text format.
#[derive(Debug, Default)]
pub struct MetricsText(String);

impl MetricsText {
    /// The media type of the text.
    pub const CONTENT_TYPE: &'static str = "text/plain; version=0.0.4; charset=utf-8";

    /// Appends a metric with all its samples. A sample has labels from [`format_labels`], or an empty string, and
    /// a value.
    pub fn append_metric(
        &mut self,
        metric: MetricDescriptor<'_>,
        samples: impl IntoIterator<Item = (String, f64)>,
    ) {
        self.append_header(metric);
        for (labels, value) in samples {
            self.append_sample(metric.name, &labels, value);
        }
    }

    /// Appends a metric with a single sample without labels.
    pub fn append_value(&mut self, metric: MetricDescriptor<'_>, value: f64) {
        self.append_metric(metric, [(String::new(), value)]);
    }

    /// Appends a histogram of seconds without labels.
    pub fn append_histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.append_histograms(name, help, [(String::new(), histogram)]);
    }

    /// Appends a metric with a histogram of seconds for each set of labels from [`format_labels`].
    pub fn append_histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl IntoIterator<Item = (String, &'a Histogram)>,
    ) {
        self.append_header(MetricDescriptor { name, metric_type: "histogram", help });
        let [bucket_name, sum_name, count_name] =
            ["bucket", "sum", "count"].map(|end| format!("{name}_{end}"));
        for (labels, histogram) in histograms {
            let separator = if labels.is_empty() { "" } else { "," };
            let buckets = histogram.cumulative_buckets();
            for (bound, count) in &buckets {
                let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
                self.append_sample(
                    &bucket_name,
                    &format!("{labels}{separator}le=\"{bound}\""),
                    *count as f64,
                );
            }
            self.append_sample(&sum_name, &labels, histogram.sum_seconds());
            let count = buckets.last().map_or(0, |(_, count)| *count);
            self.append_sample(&count_name, &labels, count as f64);
        }
    }

    fn append_header(&mut self, MetricDescriptor { name, metric_type, help }: MetricDescriptor<'_>) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {metric_type}");
    }

    fn append_sample(&mut self, name: &str, labels: &str, value: f64) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            labels => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }

    pub fn into_string(self) -> String {
        self.0
    }
}

/// Formats labels as `name="value",name="value"`.
pub fn format_labels(pairs: &[(&str, &str)]) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let labels: Vec<String> =
        pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect();
    labels.join(",")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn labels_are_escaped() {
        assert_eq!(format_labels(&[("a", "x\"\\\n"), ("b", "")]), r#"a="x\"\\\n",b="""#);
    }

    #[test]
    fn histogram_has_cumulative_buckets_and_a_sum() {
        let histogram = Histogram::new(&[0.001, 0.5]);
        for millis in [1, 2, 500, 1500] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut text = MetricsText::default();
        text.append_histogram("sync_seconds", "Duration of a sync.", &histogram);
        text.append_value(MetricDescriptor::gauge("up", "Whether it runs."), 1.0);
        assert_eq!(
            text.into_string(),
            "# HELP sync_seconds Duration of a sync.\n# TYPE sync_seconds histogram\n\
             sync_seconds_bucket{le=\"0.001\"} 1\nsync_seconds_bucket{le=\"0.5\"} 3\n\
             sync_seconds_bucket{le=\"+Inf\"} 4\nsync_seconds_sum 2.003\nsync_seconds_count 4\n\
             # HELP up Whether it runs.\n# TYPE up gauge\nup 1\n"
        );
    }

    #[test]
    fn labeled_histogram_adds_up_years() {
        let histogram = Histogram::new(&[1.0]);
        for _ in 0..1000 {
            histogram.observe(Duration::from_secs(1 << 35));
        }
        let mut text = MetricsText::default();
        text.append_histograms("age", "Ages.", [(format_labels(&[("a", "b")]), &histogram)]);
        assert_eq!(
            text.into_string(),
            "# HELP age Ages.\n# TYPE age histogram\nage_bucket{a=\"b\",le=\"1\"} 0\n\
             age_bucket{a=\"b\",le=\"+Inf\"} 1000\nage_sum{a=\"b\"} 34359738368000\nage_count{a=\"b\"} 1000\n"
        );
    }
}
