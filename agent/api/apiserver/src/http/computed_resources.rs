//! Objects that are computed on request: node and pod metrics (metrics.k8s.io), and ComponentStatus.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use resources::KindDescriptor;
use serde_json::{Value, json};

use super::forwarding::kubelet_proxy::KubeletProxy;
use super::health::HealthChecks;
use crate::object::{self, array_at, object_name, str_at};
use crate::request::{QueryParams, RequestContext, ResourceTarget};
use crate::status::{Result, Status};
use crate::verbs::{ResourceVerbs, SelectionPredicate};

/// Maximum duration of a request to a kubelet. Nodes whose kubelet takes longer are left out.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SUMMARIES: usize = 16;

/// Computes objects on request.
pub(super) struct ComputedResources {
    verbs: Arc<ResourceVerbs>,
    kubelet_proxy: Arc<KubeletProxy>,
    health: Arc<HealthChecks>,
}

impl ComputedResources {
    pub fn new(
        verbs: Arc<ResourceVerbs>,
        kubelet_proxy: Arc<KubeletProxy>,
        health: Arc<HealthChecks>,
    ) -> Self {
        Self { verbs, kubelet_proxy, health }
    }

    pub async fn get(&self, target: &ResourceTarget) -> Result<Value> {
        let objects = if target.kind.group.is_empty() {
            self.component_statuses()
        } else {
            let object = self.verbs.get(&to_core_api_target(target)?.with_name(target.name()))?;
            self.collect_metrics(&target.kind, &[object]).await
        };
        // As upstream, an object that has no metrics yet is not found.
        let object = objects.into_iter().find(|object| object_name(object) == target.name());
        object.ok_or_else(|| Status::not_found(&target.kind, target.name()))
    }

    pub async fn list(&self, context: &RequestContext) -> Result<Vec<Value>> {
        let target = &context.target;
        if target.kind.group.is_empty() {
            return Ok(self.component_statuses());
        }
        let selection = SelectionPredicate::from_query(&target.kind, &context.query)?;
        let stored_target = to_core_api_target(target)?;
        let list = self.verbs.select_records(&stored_target, &QueryParams::default(), &selection).await?;
        let objects = list.decode_objects(&stored_target.kind).await?;
        Ok(self.collect_metrics(&target.kind, &objects).await)
    }

    /// Returns a ComponentStatus for each component that `/readyz` checks.
    fn component_statuses(&self) -> Vec<Value> {
        let checks = self.health.run("readyz").into_iter().filter(|(name, _)| !name.contains('/'));
        let to_component_status = |(name, failure): (&str, Option<String>)| {
            let (status, message) = failure.as_deref().map_or(("True", "ok"), |reason| ("False", reason));
            json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name, "creationTimestamp": null},
                "conditions": [{"type": "Healthy", "status": status, "message": message}]})
        };
        checks.map(to_component_status).collect()
    }

    async fn collect_metrics(&self, kind: &KindDescriptor, objects: &[Value]) -> Vec<Value> {
        let is_pod_metrics = kind.namespaced;
        let hosts: BTreeSet<&str> = objects
            .iter()
            .map(|o| if is_pod_metrics { str_at(o, "/spec/nodeName") } else { object_name(o) })
            .collect();
        let requests: Vec<_> = hosts
            .into_iter()
            .filter(|host| !host.is_empty())
            .map(|host| self.fetch_node_summary(host).boxed())
            .collect();
        let summaries = futures::stream::iter(requests)
            .buffer_unordered(MAX_CONCURRENT_SUMMARIES)
            .filter_map(std::future::ready);
        let summaries: HashMap<String, Value> = summaries.collect().await;
        if is_pod_metrics {
            let pods = pod_summaries_by_uid(&summaries);
            objects
                .iter()
                .filter_map(|pod| pod_metrics(kind, pod, pods.get(str_at(pod, "/metadata/uid"))?))
                .collect()
        } else {
            objects
                .iter()
                .filter_map(|node| node_metrics(kind, node, &summaries.get(object_name(node))?["node"]))
                .collect()
        }
    }

    /// Asks a node's kubelet for the resource usage of the node and its pods.
    async fn fetch_node_summary(&self, host: &str) -> Option<(String, Value)> {
        let node = self.verbs.storage().get_object("", "nodes", "", host)?;
        let summary = self.kubelet_proxy.fetch(&node, "/stats/summary?only_cpu_and_memory=true");
        let response = tokio::time::timeout(SUMMARY_TIMEOUT, summary).await;
        match response.unwrap_or_else(|_| Err(Status::internal_error("no answer in time"))) {
            Ok(summary) => Some((host.to_owned(), summary)),
            Err(status) => {
                tracing::debug!(node = host, error = status.message, "failed to read node metrics");
                None
            }
        }
    }
}

/// Converts a target in `metrics.k8s.io` to the Pods or Nodes whose metrics are requested.
fn to_core_api_target(target: &ResourceTarget) -> Result<ResourceTarget> {
    ResourceTarget::builtin_collection("", &target.kind.plural, target.namespace.as_deref())
}

fn pod_summaries_by_uid(summaries: &HashMap<String, Value>) -> HashMap<&str, &Value> {
    let pods = summaries.values().flat_map(|summary| array_at(summary, "/pods"));
    pods.map(|pod| (str_at(pod, "/podRef/uid"), pod)).collect()
}

fn node_metrics(kind: &KindDescriptor, node: &Value, summary: &Value) -> Option<Value> {
    let (usage, window) = resource_usage(summary)?;
    let mut metrics = metrics_object(kind, node, str_at(summary, "/cpu/time"), window);
    metrics["usage"] = usage;
    Some(metrics)
}

/// Returns the metrics of a pod, or `None` until all its running containers are measured.
fn pod_metrics(kind: &KindDescriptor, pod: &Value, summary: &Value) -> Option<Value> {
    let mut containers = Vec::new();
    let mut max_window = 0.0_f64;
    let mut time = "";
    for container in array_at(summary, "/containers") {
        let (usage, window) = resource_usage(container)?;
        (max_window, time) = (max_window.max(window), str_at(container, "/cpu/time"));
        containers.push(json!({"name": container["name"], "usage": usage}));
    }
    if containers.is_empty() {
        return None;
    }
    let mut metrics = metrics_object(kind, pod, time, max_window);
    metrics["containers"] = containers.into();
    Some(metrics)
}

fn metrics_object(kind: &KindDescriptor, measured_object: &Value, time: &str, window: f64) -> Value {
    let meta = &measured_object["metadata"];
    let mut metrics = json!({"kind": kind.kind, "apiVersion": kind.api_version(),
        "metadata": {"name": meta["name"], "creationTimestamp": object::timestamp_after(0)},
        "timestamp": truncate_to_seconds(time), "window": format!("{}s", (window * 1000.0).round() / 1000.0)});
    for field in ["namespace", "labels"] {
        if let Some(value) = meta.get(field) {
            metrics["metadata"][field] = value.clone();
        }
    }
    metrics
}

/// Removes fractions of a second, which `metav1.Time` does not have.
fn truncate_to_seconds(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

/// Returns CPU and memory usage, and the seconds over which CPU usage was measured. Returns `None` if one is
/// missing.
fn resource_usage(summary: &Value) -> Option<(Value, f64)> {
    let cpu = summary.pointer("/cpu/usageNanoCores")?.as_u64()?;
    let memory = summary.pointer("/memory/workingSetBytes")?.as_u64()?;
    let window = summary.pointer("/cpu/windowSeconds")?.as_f64()?;
    Some((json!({"cpu": format!("{cpu}n"), "memory": format!("{}Ki", memory / 1024)}), window))
}
