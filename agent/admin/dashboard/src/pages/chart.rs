//! Draws the load of a machine as paths for inline SVG elements, which need neither scripts nor further requests.

use machine_monitor::UsageSample;
use std::fmt::Write as _;

/// The height of all charts in the units of their paths. `chart.html` has the same number.
const CHART_HEIGHT: u64 = 40;
/// The network charts show at least this many bytes per second, so that an idle network looks idle.
const MIN_NETWORK_SCALE: u64 = 10_000;

/// Selects one value of a sample. `None` if it was not measured.
type SampleValue = fn(&UsageSample) -> Option<u64>;

/// A chart with a filled area.
#[derive(Debug, PartialEq)]
pub(crate) struct UsageChart {
    pub(crate) title: &'static str,
    /// The newest value, such as `12 %`.
    pub(crate) current: String,
    /// The highest value.
    pub(crate) peak: String,
    /// The `d` attribute of an SVG path.
    pub(crate) path: String,
    /// The width in the units of the path.
    pub(crate) width: usize,
}

/// Draws CPU, memory, disk and network. `max_samples` is the number of samples of a whole period. If there are
/// fewer, the left side stays empty.
pub(crate) fn draw_charts(samples: &[UsageSample], max_samples: usize) -> Vec<UsageChart> {
    if samples.is_empty() {
        return Vec::new();
    }
    let draw = |title, value: SampleValue, format: fn(u64) -> String, scale: Option<u64>| {
        let peak = samples.iter().filter_map(value).max();
        let describe = |value: Option<u64>| value.map_or_else(|| "unknown".to_owned(), format);
        // Unknown values are gaps in the area.
        let heights: Vec<u64> = samples.iter().map(|sample| value(sample).unwrap_or(0)).collect();
        let scale = scale.unwrap_or(peak.unwrap_or(0).max(MIN_NETWORK_SCALE));
        UsageChart {
            title,
            current: describe(samples.last().and_then(value)),
            peak: describe(peak),
            path: area_path(&heights, max_samples, scale),
            width: max_samples.saturating_sub(1),
        }
    };
    let percent = |value: u64| format!("{value} %");
    let transferred: SampleValue = |sample| Some(u64::from(sample.received?) + u64::from(sample.sent?));
    vec![
        draw("CPU", |sample| sample.cpu.map(u64::from), percent, Some(100)),
        draw("Memory", |sample| sample.memory.map(u64::from), percent, Some(100)),
        draw("Disk", |sample| sample.disk.map(u64::from), percent, Some(100)),
        draw("Network", transferred, format_rate, None),
    ]
}

/// Returns the outline of the area below the values. The newest value is at the right edge. Relative coordinates
/// keep the path short: an hour needs about 300 bytes.
fn area_path(values: &[u64], max_samples: usize, scale: u64) -> String {
    let height_of = |value: u64| (value.min(scale) * CHART_HEIGHT).div_ceil(scale.max(1));
    let start = max_samples.saturating_sub(values.len());
    let mut path = format!("M{start} {CHART_HEIGHT}");
    let mut height = 0_u64;
    for (index, value) in values.iter().enumerate() {
        let new_height = height_of(*value);
        // The y axis of SVG points down.
        let step = height.cast_signed() - new_height.cast_signed();
        // A minus sign also separates numbers.
        let separator = if step < 0 { "" } else { " " };
        let _ = match index {
            0 => write!(path, "v{step}"),
            1 => write!(path, "l1{separator}{step}"),
            _ => write!(path, " 1{separator}{step}"),
        };
        height = new_height;
    }
    let _ = write!(path, "V{CHART_HEIGHT}z");
    path
}

/// Formats a transfer rate, such as `1.2 MB/s`.
fn format_rate(bytes_per_second: u64) -> String {
    match bytes_per_second {
        ..1_000 => format!("{bytes_per_second} B/s"),
        1_000..1_000_000 => format!("{} kB/s", bytes_per_second / 1_000),
        _ => format!("{:.1} MB/s", bytes_per_second as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_value_is_at_the_right_edge() {
        assert_eq!(area_path(&[0, 50, 25, 100], 60, 100), "M56 40v0l1-20 1 10 1-30V40z");
        assert_eq!(area_path(&[1000], 60, 100), "M59 40v-40V40z", "larger values are cut off");
    }

    #[test]
    fn charts_show_the_current_and_the_highest_value() {
        let sample = |cpu, received| UsageSample {
            cpu: Some(cpu),
            memory: None,
            disk: Some(0),
            received: Some(received),
            sent: Some(500),
        };
        let charts = draw_charts(&[sample(80, 2_000_000), sample(12, 100)], 60);
        let texts: Vec<_> =
            charts.iter().map(|chart| (chart.title, chart.current.as_str(), chart.peak.as_str())).collect();
        assert_eq!(
            texts,
            [
                ("CPU", "12 %", "80 %"),
                ("Memory", "unknown", "unknown"),
                ("Disk", "0 %", "0 %"),
                ("Network", "600 B/s", "2.0 MB/s")
            ]
        );
        assert!(draw_charts(&[], 60).is_empty());
        assert_eq!(format_rate(81_999), "81 kB/s");
    }

    #[test]
    fn chart_of_an_hour_is_small() {
        let values: Vec<u64> = (0..60).map(|minute| minute * 37 % 100).collect();
        let path = area_path(&values, 60, 100);
        assert!(path.len() < 350, "{}: {path}", path.len());
    }
}
