//! Keeps the ends of containers for the page of their workload.

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use machine_monitor::EndedContainer;

use crate::metrics::workload_usage::workload_of;
use crate::node::local_node::LocalNode;
use crate::server::read_log_tail;
use crate::state_machine::types::ContainerTermination;

/// Remembers the end of a container with its last lines, because the log is deleted with the pod.
pub(super) async fn record_ended_container(
    node: &LocalNode,
    pod: &Pod,
    name: &str,
    end: &ContainerTermination,
) {
    // Each pod would otherwise displace the failures with its successful init containers.
    let is_main = pod.spec.iter().flat_map(|spec| &spec.containers).any(|container| container.name == name);
    if end.exit_code == 0 && !is_main {
        return;
    }
    let log_path = node.runtime.get_container(&end.container_id).await.map(|container| container.log_path);
    let last_lines = sys::run_blocking(move || log_path.map(|path| read_log_tail(&path)).unwrap_or_default());
    let container = EndedContainer {
        id: end.container_id.clone(),
        node: node.config.node_name.clone(),
        pod: pod.name_any(),
        name: name.to_owned(),
        reason: end.reason.clone(),
        exit_code: end.exit_code,
        finished_at: end.finished_at.map_or_else(sys::unix_now, |time| time.as_second()),
        last_lines: last_lines.await,
    };
    node.workloads.add_ended_container(&workload_of(pod), container);
}
