//! Draws the load of a machine or pod as paths for inline SVG elements, which need neither scripts nor further requests.

use machine_monitor::{
    DAY_SAMPLES, HOUR_SAMPLES, MachineReport, PodUsageHistory, PodUsageSample, UsageSample, WorkloadHistory,
};
use problems::text::format_millicores;
use std::fmt::Write as _;
use sys::format_size;

/// The height of all charts in the units of their paths. `charts.html` has the same number.
const CHART_HEIGHT: u64 = 40;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ChartPeriod {
    #[default]
    Hour,
    Day,
    Weeks,
}

impl ChartPeriod {
    /// The times at the left edge of a chart, in its middle, and at its right edge.
    pub(crate) fn axis_labels(self) -> [&'static str; 3] {
        match self {
            Self::Hour => ["−1 h", "−30 min", "now"],
            Self::Day => ["−24 h", "−12 h", "now"],
            Self::Weeks => ["−14 d", "−7 d", "now"],
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ChartUnit {
    Percent,
    BytesPerSecond,
    Millicores,
    Bytes,
}

impl ChartUnit {
    /// The value at the upper edge. It has a minimum, so that idle looks idle.
    fn scale(self, peak: u64) -> u64 {
        let with_margin = peak.saturating_add(peak / 4);
        match self {
            Self::Percent => 100,
            Self::BytesPerSecond => peak.max(10_000),
            Self::Millicores => with_margin.max(50),
            Self::Bytes => with_margin.max(1 << 20),
        }
    }

    fn format(self, value: Option<u64>) -> String {
        let Some(value) = value else { return "unknown".to_owned() };
        match self {
            // A rate from few scrapes can be slightly too high.
            Self::Percent => format!("{} %", value.min(100)),
            Self::BytesPerSecond => format_rate(value),
            Self::Millicores => format_millicores(value),
            Self::Bytes => format_size(value),
        }
    }
}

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
    pub(crate) limit: Option<ChartLimit>,
}

/// A line across a chart.
#[derive(Debug, PartialEq)]
pub(crate) struct ChartLimit {
    pub(crate) text: String,
    /// The distance from the upper edge in the units of the path.
    pub(crate) y: u64,
}

impl UsageChart {
    /// `max_samples` is the number of values of a whole period. If there are fewer, the left side stays empty.
    pub(crate) fn new(
        title: &'static str,
        unit: ChartUnit,
        values: &[Option<u64>],
        max_samples: usize,
    ) -> Self {
        Self::with_limit(title, unit, values, max_samples, None)
    }

    fn with_limit(
        title: &'static str,
        unit: ChartUnit,
        values: &[Option<u64>],
        max_samples: usize,
        limit: Option<u64>,
    ) -> Self {
        let values = &values[values.len().saturating_sub(max_samples)..];
        let peak = values.iter().flatten().max().copied();
        let scale = unit.scale(peak.max(limit).unwrap_or(0));
        // Unknown values are gaps in the area.
        let known_values = values.iter().skip_while(|value| value.is_none());
        let heights: Vec<u64> = known_values.map(|value| value.unwrap_or(0)).collect();
        Self {
            title,
            current: unit.format(values.last().copied().flatten()),
            peak: unit.format(peak),
            path: area_path(&heights, max_samples, scale),
            width: max_samples.saturating_sub(1),
            limit: limit.map(|limit| ChartLimit {
                text: unit.format(Some(limit)),
                y: CHART_HEIGHT - height_of(limit, scale),
            }),
        }
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.limit.is_none()
    }
}

/// The title of a chart, its unit, and how it gets its value from a sample.
type ChartDefinition<S> = (&'static str, ChartUnit, fn(&S) -> Option<u64>);

/// Draws CPU, memory, disk and network.
pub(crate) fn draw_machine_charts(report: &MachineReport, period: ChartPeriod) -> Vec<UsageChart> {
    let definitions: [ChartDefinition<UsageSample>; 4] = [
        ("CPU", ChartUnit::Percent, |sample| sample.cpu.map(u64::from)),
        ("Memory", ChartUnit::Percent, |sample| sample.memory.map(u64::from)),
        ("Disk", ChartUnit::Percent, |sample| sample.disk.map(u64::from)),
        ("Network", ChartUnit::BytesPerSecond, |sample| {
            Some(u64::from(sample.received?) + u64::from(sample.sent?))
        }),
    ];
    draw_charts(&definitions, period, &report.last_hour, &report.last_day)
}

pub(crate) fn draw_pod_charts(history: &PodUsageHistory, period: ChartPeriod) -> Vec<UsageChart> {
    let definitions: [ChartDefinition<PodUsageSample>; 2] = [
        ("CPU", ChartUnit::Millicores, |sample| sample.millicores.map(u64::from)),
        ("Memory", ChartUnit::Bytes, |sample| Some(u64::from(sample.memory_kib) << 10)),
    ];
    draw_charts(&definitions, period, &history.last_hour, &history.last_day)
}

/// Returns `None` if no pod was measured.
pub(crate) fn draw_workload_memory(history: &WorkloadHistory) -> Option<UsageChart> {
    let values = Vec::from_iter(history.peak_memory_kib.iter().map(|kib| Some(u64::from((*kib)?) << 10)));
    let draw = || {
        UsageChart::with_limit("Last day", ChartUnit::Bytes, &values, DAY_SAMPLES, history.memory_limit_bytes)
    };
    values.iter().any(Option::is_some).then(draw)
}

/// Without samples, there are no charts.
fn draw_charts<S>(
    definitions: &[ChartDefinition<S>],
    period: ChartPeriod,
    hour: &[S],
    day: &[S],
) -> Vec<UsageChart> {
    let (samples, max_samples) =
        if period == ChartPeriod::Hour { (hour, HOUR_SAMPLES) } else { (day, DAY_SAMPLES) };
    let charts = definitions.iter().filter(|_| !samples.is_empty()).map(|&(title, unit, value)| {
        let chart = UsageChart::new(title, unit, &Vec::from_iter(samples.iter().map(value)), max_samples);
        // The samples of the day are averages, which are lower than the peak of their last hour.
        UsageChart { peak: unit.format(samples.iter().chain(hour).filter_map(value).max()), ..chart }
    });
    charts.collect()
}

fn height_of(value: u64, scale: u64) -> u64 {
    value.min(scale).saturating_mul(CHART_HEIGHT).div_ceil(scale.max(1)).min(CHART_HEIGHT)
}

/// Returns the outline of the area below the values. The newest value is at the right edge. Relative coordinates
/// keep the path short: an hour needs about 300 bytes.
fn area_path(values: &[u64], max_samples: usize, scale: u64) -> String {
    let start = max_samples.saturating_sub(values.len());
    let mut path = format!("M{start} {CHART_HEIGHT}");
    let mut height = 0_u64;
    for (index, value) in values.iter().enumerate() {
        let new_height = height_of(*value, scale);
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
            written: None,
        };
        let report = MachineReport {
            last_hour: vec![sample(80, 2_000_000), sample(12, 100)],
            ..MachineReport::default()
        };
        let charts = draw_machine_charts(&report, ChartPeriod::Hour);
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
        assert!(draw_machine_charts(&report, ChartPeriod::Day).is_empty());
        assert_eq!(format_rate(81_999), "81 kB/s");
    }

    #[test]
    fn chart_of_an_hour_is_small() {
        let values: Vec<u64> = (0..60).map(|minute| minute * 37 % 100).collect();
        let path = area_path(&values, 60, 100);
        assert!(path.len() < 350, "{}: {path}", path.len());
    }
}
