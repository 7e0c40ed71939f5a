//! Limits the cgroups above those of containers.
//!
//! `kubepods` contains all pods. Guaranteed pods are directly below it, Burstable and BestEffort pods in one cgroup
//! for each of these classes. CPU shares at each level are what the pods request, so if all CPUs are busy, BestEffort
//! pods get nearly nothing, and the others at least what they requested.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::{LinuxContainerResources, RuntimeError};
use sys::format_size;
use tokio_util::sync::CancellationToken;

use crate::container::resource_limits::{
    self, BEST_EFFORT_CGROUP, BURSTABLE_CGROUP, MIN_CPU_SHARES, PODS_CGROUP,
};
use crate::node::kernel_events::KernelEventMonitor;
use crate::node::local_node::LocalNode;
use crate::node::machine_info::MachineInfo;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The agent's code may occupy the node's memory divided by this number. A development build is several times as large.
const LOCKED_CODE_DIVISOR: u64 = 8;

/// Limits all pods together, so that the system and the agent keep what is reserved for them. This fails while running pods
/// use more, and is then repeated. The limits follow the node's swap until shut down, so that no pod uses a new swap file.
pub async fn limit_all_pods(node: &LocalNode, shutdown: CancellationToken) {
    let swap_changes = KernelEventMonitor::for_swap_changes();
    let (mut has_failed, mut had_compression) = (false, false);
    loop {
        let machine = MachineInfo::read_without_blocking(&node.config).await;
        let allocatable = node.config.node_allocatable(&machine);
        let compression = machine.has_memory_compression;
        match (std::mem::replace(&mut had_compression, compression), compression) {
            (false, true) => lock_agent_code(machine.memory_bytes).await,
            (true, false) => {
                tracing::warn!(
                    "stopped memory compression, so fewer pods fit; it needs zram as the only swap"
                )
            }
            _ => {}
        }
        if allocatable.ignores_reserved_memory && !has_failed {
            let memory = format_size(machine.memory_bytes);
            tracing::warn!(memory, "ignored reserved.memory, because it leaves no memory for pods");
        }
        let mut limits = allocatable.pods_cgroup_settings(node.config.pod_swap == Some(true));
        if compression && node.config.adapts_limits_to_compression() {
            // The fixed limit would release a leak that the previous agent has contained.
            (limits.memory_limit, limits.keeps_memory_limits) = (None, true);
        }
        let result = set_node_limits(node, &limits).await;
        match &result {
            Ok(()) => tracing::info!(compression, "limited memory of pods"),
            Err(_) if has_failed => {}
            Err(error) => {
                tracing::warn!(%error, "cannot limit the resources of all pods, trying again every minute")
            }
        }
        has_failed = result.is_err();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = swap_changes.wait_for_event() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if has_failed => {}
        }
    }
}

/// zram uses memory outside of the limit of all pods, so that limit leaves no room for the agent's code. If the kernel could drop
/// the code, the API would pause on a full node, and the code would count as available memory and delay evictions.
async fn lock_agent_code(memory_bytes: u64) {
    match sys::run_blocking(move || sys::lock_code_in_memory(memory_bytes / LOCKED_CODE_DIVISOR)).await {
        Ok(bytes) => tracing::debug!(bytes, "locked the agent's code in memory"),
        Err(error) => {
            tracing::warn!(%error, "cannot lock the agent's code in memory, so a full node can stall")
        }
    }
}

async fn set_node_limits(node: &LocalNode, limits: &LinuxContainerResources) -> Result<(), RuntimeError> {
    node.runtime.update_cgroup_resources(PODS_CGROUP, limits.clone()).await?;
    set_cpu_shares(node, BEST_EFFORT_CGROUP, MIN_CPU_SHARES).await
}

async fn set_cpu_shares(node: &LocalNode, cgroup: &str, shares: u64) -> Result<(), RuntimeError> {
    let resources =
        LinuxContainerResources { cpu_shares: Some(shares), ..LinuxContainerResources::default() };
    node.runtime.update_cgroup_resources(cgroup, resources).await
}

/// Reduces the CPU shares of the Burstable pods when one of them has ended, until shut down.
pub async fn release_cpu_shares(node: &LocalNode, shutdown: CancellationToken) {
    let mut releases = node.resources_released.subscribe();
    while let Some(Ok(())) = shutdown.run_until_cancelled(releases.changed()).await {
        if let Err(error) = update_burstable_shares(node).await {
            tracing::debug!(%error, "cannot set the CPU shares of Burstable pods");
        }
    }
}

/// Gives the Burstable pods together as many CPU shares as they request.
async fn update_burstable_shares(node: &LocalNode) -> Result<(), RuntimeError> {
    if !node.has_listed_pods() {
        return Ok(());
    }
    let mut current_shares = node.burstable_cpu_shares.lock().await;
    let active_pods = node.active_pods();
    let burstable_pods =
        active_pods.iter().filter(|pod| resource_limits::qos_class(pod.spec.as_ref()) == "Burstable");
    let shares = burstable_pods.map(|pod| resource_limits::pod_cpu_shares(pod)).sum();
    if *current_shares != Some(shares) {
        set_cpu_shares(node, BURSTABLE_CGROUP, shares).await?;
        *current_shares = Some(shares);
    }
    Ok(())
}

/// Limits the cgroup of a pod, before its containers start and after its resources have changed.
pub async fn limit_pod(node: &LocalNode, pod: &Pod) -> Result<(), RuntimeError> {
    update_burstable_shares(node).await?;
    let cgroup = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &pod.uid().unwrap_or_default());
    let limits = resource_limits::pod_cgroup_settings(pod, node.config.pod_pids_limit);
    node.runtime.update_cgroup_resources(&cgroup, limits).await
}

/// Changes the limits of a running container and of its pod.
pub async fn resize_container(
    node: &LocalNode,
    pod: &Pod,
    container_id: &str,
    resources: LinuxContainerResources,
) -> Result<(), RuntimeError> {
    // With cgroup v1, no container may have a higher CPU limit than its pod. So the pod's limit has to rise first,
    // and can only fall afterwards.
    let is_pod_limited = limit_pod(node, pod).await.is_ok();
    node.runtime.update_container_resources(container_id, resources).await?;
    if is_pod_limited { Ok(()) } else { limit_pod(node, pod).await }
}
