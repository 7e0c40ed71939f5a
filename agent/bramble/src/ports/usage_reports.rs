//! Measures what the pods and volumes of this node use, and exchanges that with other nodes, for the status pages.
//!
//! Pods are measured once a minute. Volumes are measured only while a user views the pages, because that reads their
//! directories.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::{Result, ensure};
use axum::body::Body;
use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::peers::member_client::MemberClient;
use http::{Request, header};
use kubelet::{Kubelet, MountedClaimName};
use local_volumes::VolumeCopyService;
use machine_monitor::{PodMonitor, PodUsageHistory, SAMPLE_INTERVAL, WorkloadHistory, WorkloadKey};
use problem_finder::UsageSource;
use problems::text::encode_url_component;
use problems::usage::{MountedClaimUsage, NodeUsageReport};
use serde::de::DeserializeOwned;
use tcp_connections::{HttpResponseLimits, fetch_http_response};
use tokio::net::TcpStream;
use volume_rules::StoredVolume;

/// The path on the kubelet's port. `/NAMESPACE/POD` below it has the history of a pod.
const USAGE_REPORT_PATH: &str = "/machine/usage";
const WORKLOADS_PATH: &str = "/machine/workloads";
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
    pub kubelet: Arc<Kubelet>,
    pub volume_copies: Arc<VolumeCopyService>,
}

impl KubeletStatistics {
    async fn read_mounted_claims(&self) -> Vec<MountedClaimUsage> {
        let claims = self.kubelet.read_claim_usage().await.into_iter();
        let usages = claims.filter_map(|(MountedClaimName { namespace, name }, usage)| {
            Some(MountedClaimUsage { namespace, name, used_bytes: usage.bytes?.used.try_into().ok()? })
        });
        usages.collect()
    }

    async fn read_stored_volumes(&self) -> Vec<StoredVolume> {
        let volume_copies = self.volume_copies.clone();
        sys::run_blocking(move || volume_copies.list_stored_volumes_with_recent_usage()).await
    }
}

impl OwnUsageReport {
    /// Measures the pods until the future is dropped.
    pub async fn run(self, kubelet: KubeletStatistics) {
        let kubelet = self.kubelet.get_or_init(|| kubelet);
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let counters = kubelet.kubelet.read_pod_counters().await;
            kubelet.kubelet.workload_monitor().add_counters(&counters);
            self.pods.add_counters(counters, Instant::now());
        }
    }

    async fn read(&self) -> NodeUsageReport {
        let mut report = NodeUsageReport { pods: self.pods.current_usage(), ..NodeUsageReport::default() };
        if let Some(kubelet) = self.kubelet.get() {
            report.mounted_claims = kubelet.read_mounted_claims().await;
            report.stored_volumes = kubelet.read_stored_volumes().await;
        }
        report
    }

    fn find_workload_history(&self, key: &WorkloadKey) -> Option<WorkloadHistory> {
        self.kubelet.get()?.kubelet.workload_monitor().find_history(key)
    }

    /// The routes for other nodes.
    pub fn into_router(self) -> Router {
        let get_report = |State(this): State<Self>| async move { Json(this.read().await) };
        let get_history = |State(this): State<Self>, Path((namespace, pod)): Path<(String, String)>| async move {
            Json(this.pods.pod_history(&namespace, &pod))
        };
        let get_workload = |State(this): State<Self>, Path(key): Path<WorkloadKey>| async move {
            Json(this.find_workload_history(&key))
        };
        Router::new()
            .route(&format!("{WORKLOADS_PATH}/{{namespace}}/{{kind}}/{{name}}"), get(get_workload))
            .route(USAGE_REPORT_PATH, get(get_report))
            .route(&format!("{USAGE_REPORT_PATH}/{{namespace}}/{{pod}}"), get(get_history))
            .with_state(self)
    }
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
        // The names of namespaces and pods need no percent-encoding in a URL.
        self.request(node_name, &format!("{USAGE_REPORT_PATH}/{namespace}/{pod}")).await
    }

    async fn fetch_workload_history(
        &self,
        node_name: &str,
        key: &WorkloadKey,
    ) -> Option<Option<WorkloadHistory>> {
        if node_name == self.nodes.own_name {
            return Some(self.own_report.find_workload_history(key));
        }
        let segments = [&key.namespace, &key.kind, &key.name].map(|text| encode_url_component(text));
        self.request(node_name, &format!("{WORKLOADS_PATH}/{}", segments.join("/"))).await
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
