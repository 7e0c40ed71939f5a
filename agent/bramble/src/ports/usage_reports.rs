//! Measures what the pods and volumes of this node use, and exchanges that with other nodes, for the status pages.
//!
//! The values are those that the kubelet's routes serve. Pods are measured once a minute. Volumes are measured only
//! while a user views the pages, because that reads their directories.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::{Result, ensure};
use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::peers::member_client::MemberClient;
use dashboard::{MountedClaimUsage, NodeUsageReport, UsageSource};
use http::{Request, header};
use local_volumes::LocalVolumes;
use machine_monitor::{PodCounters, PodMonitor, PodUsageHistory, SAMPLE_INTERVAL};
use resources::rules::local_volumes::{StoredVolume, StoredVolumeKind};
use serde::de::DeserializeOwned;
use tcp_connections::{HttpResponseLimits, fetch_http_response};
use tokio::net::TcpStream;
use tower::ServiceExt;

/// The path on the kubelet's port. `/NAMESPACE/POD` below it has the history of a pod.
const USAGE_REPORT_PATH: &str = "/machine/usage";
const MAX_KUBELET_RESPONSE_BYTES: usize = 8 << 20;
/// A series of two weeks has about 6 KB.
const MAX_MONITORING_RESPONSE_BYTES: usize = 64 << 10;

/// Creates the reports of this node. It is cheap to clone.
#[derive(Clone, Default)]
pub struct OwnUsageReport {
    pods: PodMonitor,
    /// It is set later, because the kubelet's port needs the routes of this report to start.
    kubelet: Arc<OnceLock<KubeletStatistics>>,
}

pub struct KubeletStatistics {
    /// The routes of the kubelet's port.
    pub routes: Router,
    pub local_volumes: LocalVolumes,
}

impl KubeletStatistics {
    /// Calls a route in this process.
    async fn get(&self, path: &str) -> Option<String> {
        let Ok(response) = self.routes.clone().oneshot(Request::get(path).body(Body::empty()).ok()?).await;
        let is_success = response.status().is_success();
        let body = to_bytes(response.into_body(), MAX_KUBELET_RESPONSE_BYTES).await.ok()?;
        String::from_utf8(body.into()).ok().filter(|_| is_success)
    }

    async fn read_stored_volumes(&self) -> Option<Vec<StoredVolume>> {
        let mut stored_volumes: Vec<StoredVolume> =
            serde_json::from_str(&self.get("/volumes").await?).ok()?;
        let local_volumes = self.local_volumes.clone();
        let add_usage = move || {
            for stored in &mut stored_volumes {
                if matches!(stored.kind, StoredVolumeKind::Directory { .. }) {
                    stored.used_bytes =
                        local_volumes.recent_usage(&stored.path).map(|usage| usage.bytes.used);
                }
            }
            stored_volumes
        };
        Some(sys::run_blocking(add_usage).await)
    }
}

impl OwnUsageReport {
    /// Measures the pods until the future is dropped.
    pub async fn run(self, kubelet: KubeletStatistics) {
        let kubelet = self.kubelet.get_or_init(|| kubelet);
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            if let Some(metrics) = kubelet.get("/metrics/resource").await {
                self.pods.add_counters(parse_pod_counters(&metrics), Instant::now());
            }
        }
    }

    async fn read(&self) -> NodeUsageReport {
        let mut report = NodeUsageReport { pods: self.pods.current_usage(), ..NodeUsageReport::default() };
        if let Some(kubelet) = self.kubelet.get() {
            report.mounted_claims = parse_mounted_claims(&kubelet.get("/metrics").await.unwrap_or_default());
            report.stored_volumes = kubelet.read_stored_volumes().await.unwrap_or_default();
        }
        report
    }

    /// The routes for other nodes.
    pub fn into_router(self) -> Router {
        let get_report = |State(this): State<Self>| async move { Json(this.read().await) };
        let get_history = |State(this): State<Self>, Path((namespace, pod)): Path<(String, String)>| async move {
            Json(this.pods.pod_history(&namespace, &pod))
        };
        Router::new()
            .route(USAGE_REPORT_PATH, get(get_report))
            .route(&format!("{USAGE_REPORT_PATH}/{{namespace}}/{{pod}}"), get(get_history))
            .with_state(self)
    }
}

/// Returns the values of a metric by namespace and by the value of another label. Both are names of objects, which
/// contain no commas, quotes or braces.
fn parse_samples<'a>(metrics: &'a str, metric: &str, label: &str) -> BTreeMap<(&'a str, &'a str), f64> {
    let samples = metrics.lines().filter_map(|line| {
        let (labels, value) = line.strip_prefix(metric)?.strip_prefix('{')?.split_once('}')?;
        let find_label = |name: &str| {
            labels.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
        };
        Some(((find_label("namespace")?, find_label(label)?), value.split_whitespace().next()?.parse().ok()?))
    });
    samples.collect()
}

fn parse_pod_counters(metrics: &str) -> Vec<PodCounters> {
    let memory = parse_samples(metrics, "pod_memory_working_set_bytes", "pod");
    let cpu = parse_samples(metrics, "pod_cpu_usage_seconds_total", "pod");
    let counters = cpu.into_iter().filter_map(|(key, cpu_seconds)| {
        let memory_bytes = *memory.get(&key)? as u64;
        Some(PodCounters { namespace: key.0.to_owned(), name: key.1.to_owned(), cpu_seconds, memory_bytes })
    });
    counters.collect()
}

fn parse_mounted_claims(metrics: &str) -> Vec<MountedClaimUsage> {
    let samples = parse_samples(metrics, "kubelet_volume_stats_used_bytes", "persistentvolumeclaim");
    let claims = samples.into_iter().map(|((namespace, name), bytes)| MountedClaimUsage {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        used_bytes: bytes as u64,
    });
    claims.collect()
}

/// Collects the reports of this and the other nodes.
pub struct UsageReportCollector {
    pub own_report: OwnUsageReport,
    pub nodes: MemberClient,
}

impl UsageReportCollector {
    async fn request<T: DeserializeOwned>(&self, node: &str, path: &str) -> Option<T> {
        let result = self.nodes.get_report(node, path).await;
        result
            .inspect_err(|error| {
                tracing::debug!(node, error = format_args!("{error:#}"), "cannot fetch usage")
            })
            .ok()
    }
}

#[async_trait::async_trait]
impl UsageSource for UsageReportCollector {
    async fn fetch_usage(&self, node_name: &str) -> Option<NodeUsageReport> {
        if node_name == self.nodes.own_name {
            return Some(self.own_report.read().await);
        }
        self.request(node_name, USAGE_REPORT_PATH).await
    }

    async fn fetch_pod_history(
        &self,
        node_name: &str,
        namespace: &str,
        pod: &str,
    ) -> Option<PodUsageHistory> {
        if node_name == self.nodes.own_name {
            return Some(self.own_report.pods.pod_history(namespace, pod));
        }
        // Names of objects need no encoding.
        self.request(node_name, &format!("{USAGE_REPORT_PATH}/{namespace}/{pod}")).await
    }

    async fn query_monitoring(&self, address: SocketAddr, path_and_query: &str) -> Option<Vec<u8>> {
        let result = fetch_body(address, path_and_query).await;
        result.inspect_err(|error| tracing::debug!(%address, error = format_args!("{error:#}"), "cannot query monitoring")).ok()
    }
}

async fn fetch_body(address: SocketAddr, path_and_query: &str) -> Result<Vec<u8>> {
    let request =
        Request::get(path_and_query).header(header::HOST, address.to_string()).body(Body::empty())?;
    let limits = HttpResponseLimits { timeout: None, max_body_bytes: MAX_MONITORING_RESPONSE_BYTES };
    let response = fetch_http_response(TcpStream::connect(address).await?, request, limits).await?;
    ensure!(
        response.status().is_success(),
        "{}: {}",
        response.status(),
        String::from_utf8_lossy(response.body())
    );
    Ok(response.into_body().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_need_both_counters() {
        let metrics = r#"# TYPE pod_cpu_usage_seconds_total counter
pod_cpu_usage_seconds_total{namespace="home",pod="web-1"} 1.5 1700000000000
pod_cpu_usage_seconds_total{namespace="home",pod="gone"} 2
pod_memory_working_set_bytes{pod="web-1",namespace="home"} 4.096e3
container_memory_working_set_bytes{container="c",namespace="home",pod="gone"} 1
"#;
        let web = PodCounters {
            namespace: "home".into(),
            name: "web-1".into(),
            cpu_seconds: 1.5,
            memory_bytes: 4096,
        };
        assert_eq!(parse_pod_counters(metrics), [web]);
    }
}
