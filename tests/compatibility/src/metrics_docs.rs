//! Compares `docs/reference/metrics.md` with the metrics that a component serves. Each section of the page has to list all
//! metrics of its component with their types and labels, and no others.

use std::collections::{BTreeMap, BTreeSet};

const METRICS_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");

/// A metric in Prometheus' text format.
#[derive(Debug, Default)]
struct ServedMetric {
    kind: String,
    /// The names of all labels. Empty if the metric has no samples.
    labels: BTreeSet<String>,
    has_samples: bool,
}

/// Compares a section of `docs/reference/metrics.md` with a response in Prometheus' text format. The response has to contain
/// all metrics that the component can have.
pub fn assert_documented(section_title: &str, metrics_text: &str) {
    let served_metrics = parse_metrics(metrics_text);
    let documented_metrics = metrics_in_section(section_title);
    let mut mistakes: Vec<String> = served_metrics
        .keys()
        .filter(|name| !documented_metrics.contains_key(*name))
        .map(|name| format!("`{name}` is missing"))
        .collect();
    for (name, (kind, labels)) in &documented_metrics {
        let Some(metric) = served_metrics.get(name) else {
            mistakes.push(format!("`{name}` does not exist in the code"));
            continue;
        };
        if *kind != metric.kind {
            mistakes.push(format!("`{name}` is a {}, not a {kind}", metric.kind));
        }
        if metric.has_samples && *labels != metric.labels {
            mistakes.push(format!("`{name}` has the labels {:?}, not {labels:?}", metric.labels));
        }
    }
    assert!(
        mistakes.is_empty(),
        "docs/reference/metrics.md, {section_title}, is wrong:\n  {}",
        mistakes.join("\n  ")
    );
}

fn parse_metrics(text: &str) -> BTreeMap<String, ServedMetric> {
    let mut metrics = BTreeMap::<String, ServedMetric>::new();
    for line in text.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declaration.split_once(' ').expect("a metric has a name and a type");
            metrics.entry(name.to_owned()).or_default().kind = kind.to_owned();
        } else if !line.starts_with('#') && !line.is_empty() {
            let (series, _value) = line.rsplit_once(' ').expect("a sample has a value");
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let histogram_name = ["_bucket", "_sum", "_count"]
                .iter()
                .filter_map(|suffix| name.strip_suffix(suffix))
                .find(|name| metrics.get(*name).is_some_and(|metric| metric.kind == "histogram"));
            let metric = metrics
                .get_mut(histogram_name.unwrap_or(name))
                .unwrap_or_else(|| panic!("a sample precedes the type of its metric: {line}"));
            metric.has_samples = true;
            // Label names are what precedes `="`. Values in tests contain no quotes.
            let names = labels.split("=\"").map(|part| part.rsplit(['"', ',']).next().unwrap_or_default());
            let names = names.filter(|name| !name.is_empty() && *name != "}" && *name != "le");
            metric.labels.extend(names.map(str::to_owned));
        }
    }
    metrics
}

/// Reads the metrics in a section of the page: their types and the names of their labels.
fn metrics_in_section(title: &str) -> BTreeMap<String, (String, BTreeSet<String>)> {
    let page = std::fs::read_to_string(METRICS_PAGE).expect("docs/reference/metrics.md can be read");
    let heading = format!("\n## {title}\n");
    let (_, after_heading) =
        page.split_once(&heading).unwrap_or_else(|| panic!("{METRICS_PAGE}: no section {title}"));
    let section = after_heading.split_once("\n## ").map_or(after_heading, |(section, _)| section);
    let mut metrics = BTreeMap::new();
    for line in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [name, kind, labels, meaning] = cells[..] else {
            panic!("{METRICS_PAGE}: this row does not have four cells: {line}")
        };
        assert!(!meaning.is_empty(), "{METRICS_PAGE}: {name} has no meaning");
        let labels = labels.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        let earlier = metrics.insert(name.trim_matches('`').to_owned(), (kind.to_owned(), labels));
        assert!(earlier.is_none(), "{METRICS_PAGE}: {name} is listed twice in {title}");
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_and_labels_are_parsed() {
        let text = "# HELP a An a.\n# TYPE a counter\na{verb=\"GET\",code=\"200\"} 1\na{verb=\"PUT\",code=\"409\"} 2\n\
                    # TYPE b histogram\nb_bucket{le=\"0.5\"} 1\nb_sum 0.3\nb_count 1\n# TYPE c gauge\n";
        let metrics = parse_metrics(text);
        let summary: Vec<_> = metrics
            .iter()
            .map(|(name, metric)| {
                let labels = metric.labels.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
                (name.as_str(), metric.kind.as_str(), labels, metric.has_samples)
            })
            .collect();
        assert_eq!(
            summary,
            [
                ("a", "counter", "code verb".to_owned(), true),
                ("b", "histogram", String::new(), true),
                ("c", "gauge", String::new(), false),
            ]
        );
    }
}
