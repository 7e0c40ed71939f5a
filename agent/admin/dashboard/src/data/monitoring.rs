//! Reads the last two weeks of a node or pod from VictoriaMetrics, the store of the monitoring add-on.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use problem_finder::UsageSource;
use problems::cluster_cache::ClusterCache;
use problems::text::encode_url_component;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::pages::chart::{ChartUnit, UsageChart};

const STORE_NAMESPACE: &str = "monitoring";
const STORE_SERVICE: &str = "victoria-metrics";
const STORE_PORT: u16 = 8428;
/// Each point is the average of two hours. The queries have the same window.
const STEP_SECONDS: i64 = 2 * 3600;
const POINTS: usize = 14 * 12;
/// For all charts of a page, including the wait for other pages.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// An open page is requested every few seconds, and would otherwise repeat its queries each time.
const SERIES_LIFETIME: Duration = Duration::from_secs(300);
/// A new pod gets its first values within two scrapes.
const EMPTY_SERIES_LIFETIME: Duration = Duration::from_secs(20);

type Series = Vec<Option<u64>>;

pub(crate) struct ChartQuery {
    title: &'static str,
    unit: ChartUnit,
    /// PromQL with one series as its result.
    expression: String,
}

/// Returns `None` if the add-on is not installed. Only a cluster IP with pods behind it counts, so that a Service
/// cannot direct the node's requests to other machines.
pub(crate) fn find_store_address(cache: &ClusterCache) -> Option<SocketAddr> {
    let service = cache.services.get(STORE_NAMESPACE, STORE_SERVICE).filter(|row| row.selector.is_some())?;
    Some(SocketAddr::new(service.cluster_ip.parse().ok()?, STORE_PORT))
}

/// Quotes a text for PromQL, which accepts the string syntax of JSON.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

pub(crate) fn node_queries(node: &str) -> Vec<ChartQuery> {
    let labels = format!("{{node={}}}", quote(node));
    let average = |metric: &str| format!("max(avg_over_time({metric}{labels}[2h]))");
    let rate = |metric: &str| format!("max(rate({metric}{labels}[2h]))");
    let percent_used = |free, total| format!("100 - 100 * {} / {}", average(free), average(total));
    let cpu = format!("100 * {} / {}", rate("node_cpu_usage_seconds_total"), average("machine_cpu_cores"));
    let memory = percent_used("node_memory_MemAvailable_bytes", "node_memory_MemTotal_bytes");
    let disk = percent_used("node_filesystem_avail_bytes", "node_filesystem_size_bytes");
    let network = format!(
        "{} + {}",
        rate("node_network_receive_bytes_total"),
        rate("node_network_transmit_bytes_total")
    );
    vec![
        ChartQuery { title: "CPU", unit: ChartUnit::Percent, expression: cpu },
        ChartQuery { title: "Memory", unit: ChartUnit::Percent, expression: memory },
        ChartQuery { title: "Disk", unit: ChartUnit::Percent, expression: disk },
        ChartQuery { title: "Network", unit: ChartUnit::BytesPerSecond, expression: network },
    ]
}

pub(crate) fn pod_queries(namespace: &str, pod: &str) -> Vec<ChartQuery> {
    let labels = format!("{{namespace={},pod={},container!=\"\"}}", quote(namespace), quote(pod));
    // A container has several series if two jobs scrape it, or if its pod has moved.
    let sum = |function, metric| format!("sum(max by (container) ({function}({metric}{labels}[2h])))");
    let cpu = format!("1000 * {}", sum("rate", "container_cpu_usage_seconds_total"));
    let memory = sum("avg_over_time", "container_memory_working_set_bytes");
    vec![
        ChartQuery { title: "CPU", unit: ChartUnit::Millicores, expression: cpu },
        ChartQuery { title: "Memory", unit: ChartUnit::Bytes, expression: memory },
    ]
}

/// Sends one query at a time, because visitors need no token and the store has little memory.
pub(crate) struct MonitoringClient {
    source: Arc<dyn UsageSource>,
    /// The values of recent queries by their expressions, with the time of the query.
    recent_series: Mutex<BTreeMap<String, (Instant, Series)>>,
}

impl MonitoringClient {
    pub(crate) fn new(source: Arc<dyn UsageSource>) -> Self {
        Self { source, recent_series: Mutex::default() }
    }

    /// Returns `None` if the store does not answer.
    pub(crate) async fn fetch_charts(
        &self,
        address: SocketAddr,
        queries: Vec<ChartQuery>,
    ) -> Option<Vec<UsageChart>> {
        let end = Timestamp::now().as_second();
        let start = end - STEP_SECONDS * (POINTS as i64 - 1);
        let fetch_all = async {
            let mut recent_series = self.recent_series.lock().await;
            recent_series.retain(|_, (time, values)| {
                let is_empty = values.iter().all(Option::is_none);
                time.elapsed() < if is_empty { EMPTY_SERIES_LIFETIME } else { SERIES_LIFETIME }
            });
            let mut charts = Vec::new();
            for ChartQuery { title, unit, expression } in queries {
                // With its cache, VictoriaMetrics moves the points to multiples of the step.
                let path = format!(
                    "/api/v1/query_range?query={}&start={start}&end={end}&step={STEP_SECONDS}&nocache=1",
                    encode_url_component(&expression)
                );
                let (_, values) = match recent_series.entry(expression) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let response = self.source.query_monitoring(address, &path).await?;
                        entry.insert((Instant::now(), parse_series(&response, start)?))
                    }
                };
                charts.push(UsageChart::new(title, unit, values, POINTS));
            }
            Some(charts)
        };
        timeout(QUERY_TIMEOUT, fetch_all).await.ok().flatten()
    }
}

/// Returns one value for each step from `start`, or `None` if the response is not that of a successful query.
fn parse_series(body: &[u8], start: i64) -> Option<Series> {
    let response: Value = serde_json::from_slice(body).ok()?;
    let series = response["data"]["result"].as_array().filter(|_| response["status"] == "success")?.first();
    let parse_point = |point: &Value| {
        let seconds = (point[0].as_f64()? as i64).checked_sub(start)?;
        let value = point[1].as_str()?.parse::<f64>().ok().filter(|value| value.is_finite())?;
        Some((usize::try_from(seconds.div_euclid(STEP_SECONDS)).ok()?, value.round() as u64))
    };
    let mut values = vec![None; POINTS];
    let points = series.and_then(|series| series["values"].as_array()).into_iter().flatten();
    for (index, value) in points.filter_map(parse_point).filter(|(index, _)| *index < POINTS) {
        values[index] = Some(value);
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_queries() {
        let name = "a\"} or up{b=\"\\\n";
        let label = r#"="a\"} or up{b=\"\\\n""#;
        for query in node_queries(name).into_iter().chain(pod_queries(name, name)) {
            assert!(query.expression.contains(label), "{}", query.expression);
            assert!(!query.expression.replace(label, "").contains("or up"), "{}", query.expression);
        }
    }

    #[test]
    fn points_are_placed_by_their_time_and_gaps_stay_unknown() {
        let body = br#"{"status":"success","data":{"result":[{"values":
            [[99,"1"],[100,"2.6"],[14500,"7"],[21700,"NaN"],[1e18,"9"]]}]}}"#;
        let values = parse_series(body, 100).unwrap();
        assert_eq!(values[..4], [Some(3), None, Some(7), None]);
        assert_eq!(values.iter().flatten().count(), 2);
        assert_eq!(
            parse_series(br#"{"status":"success","data":{"result":[]}}"#, 0),
            Some(vec![None; POINTS])
        );
        assert_eq!(parse_series(br#"{"status":"error"}"#, 0), None);
    }
}
