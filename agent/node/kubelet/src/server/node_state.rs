//! Serves the kubelet's pods and its configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::container::spec::label;
use crate::eviction::{ResourceGroup, read_signals};
use crate::node::local_node::LocalNode;

/// Serves `/pods`: the pods that are bound to this node.
pub(super) async fn serve_pods(State(node): State<Arc<LocalNode>>) -> Json<Value> {
    let pods: Vec<Arc<Pod>> = node.pods();
    let items: Vec<&Pod> = pods.iter().map(AsRef::as_ref).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
}

/// Serves `/runningpods/`: the running containers by pod, as the runtime knows them.
pub(super) async fn serve_running_pods(State(node): State<Arc<LocalNode>>) -> Json<Value> {
    let containers = node.runtime.list_containers().await;
    let mut pods = BTreeMap::<_, Vec<Value>>::new();
    for container in containers.iter().filter(|container| container.exit.is_none()) {
        let value = |name: &str| container.labels.get(name);
        let pod = [label::POD_NAMESPACE_LABEL, label::POD_NAME_LABEL, label::POD_UID_LABEL].map(value);
        let entry =
            json!({"name": value(label::CONTAINER_NAME_LABEL), "image": value(label::IMAGE_ID_LABEL)});
        pods.entry(pod).or_default().push(entry);
    }
    let items = pods.into_iter().map(|([namespace, name, uid], containers)| {
        json!({"metadata": {"name": name, "namespace": namespace, "uid": uid}, "spec": {"containers": containers}})
    });
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items.collect::<Value>()}))
}

/// Serves `/configz`: the settings that upstream's `KubeletConfiguration` also has. Thresholds are absolute amounts.
pub(super) async fn serve_configuration(State(node): State<Arc<LocalNode>>) -> Json<Value> {
    let config = node.config.clone();
    let signals = sys::run_blocking(move || {
        [ResourceGroup::MemoryAndPids, ResourceGroup::Disk].map(|group| read_signals(&config, group))
    })
    .await;
    let config = &node.config;
    let hard_thresholds: BTreeMap<&str, String> = signals
        .iter()
        .flatten()
        .map(|(signal, value)| {
            (signal.name(), config.eviction.hard_threshold(*signal, value.capacity).to_string())
        })
        .collect();
    Json(json!({"kubeletconfig": {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "port": config.port,
        "staticPodPath": config.static_pod_path.as_ref().map(|path| path.to_string_lossy()),
        "podLogsDir": config.log_directories.pod_logs_dir.to_string_lossy(),
        "clusterDomain": config.cluster_domain,
        "clusterDNS": [config.cluster_dns],
        "cgroupRoot": config.cgroup_root,
        "cgroupDriver": "cgroupfs",
        "maxPods": config.max_pods,
        "podPidsLimit": config.pod_pids_limit.filter(|limit| *limit > 0).map_or(json!(-1), Value::from),
        "allowedUnsafeSysctls": config.allowed_unsafe_sysctls,
        "nodeLeaseDurationSeconds": config.lease_duration.as_secs(),
        "imageGCHighThresholdPercent": disk_space::IMAGE_GC_HIGH_PERCENT,
        "imageGCLowThresholdPercent": disk_space::IMAGE_GC_LOW_PERCENT,
        "evictionHard": hard_thresholds,
        "evictionMaxPodGracePeriod": config.eviction.max_pod_grace_period.as_secs(),
    }}))
}
