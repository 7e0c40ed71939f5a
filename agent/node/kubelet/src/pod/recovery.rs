//! Recovers pods after a restart of the agent: finds containers that still run, and removes pods that the API
//! no longer has.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, ContainerUser, Pod, PodStatus};
use kube_core::ResourceExt;
use runtime::{ContainerRuntime, RuntimeContainer};

use crate::container::spec::{container_start_time, label, restart_count_of};
use crate::container::start::{self, SIGKILL};
use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::pod::cleanup;
use crate::pod::files::PodDir;
use crate::pod::logs::LogDirectories;
use crate::pod::source::{is_static_pod, is_static_pod_uid};
use crate::pod::status::to_api_user;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::{
    ContainerInstance, ContainerTermination, RecoveredContainer, RecoveredPod,
};
use crate::volumes::exposed_mounts;

const DEFAULT_GRACE_SECONDS: u64 = 30;

/// Collects the state of a pod's containers from the runtime. Containers that the runtime no longer knows are
/// taken from the pod's status in the API.
pub async fn recover_pod_state(node: &LocalNode, pod: &Pod, dir: &PodDir) -> RecoveredPod {
    let uid = pod.uid().unwrap_or_default();
    let mut pod_containers = node.runtime.list_containers().await;
    pod_containers.retain(|container| container.labels.get(label::POD_UID_LABEL) == Some(&uid));
    pod_containers.sort_by_key(restart_count_of);
    let default_status = PodStatus::default();
    let status = pod.status.as_ref().unwrap_or(&default_status);
    let mut containers = Vec::new();
    let spec = pod.spec.clone().unwrap_or_default();
    for (_, container) in crate::pod::containers::all_containers(&spec) {
        let instances: Vec<_> = pod_containers
            .iter()
            .filter(|c| c.labels.get(label::CONTAINER_NAME_LABEL) == Some(&container.name))
            .collect();
        let api_status = all_container_statuses(status).find(|status| status.name == container.name);
        if let Some(newest) = instances.last() {
            let reported_count =
                api_status.map_or(0, |status| u32::try_from(status.restart_count).unwrap_or(0));
            let running = newest.exit.is_none().then(|| running_instance(newest));
            let ended_instance = match running {
                Some(_) => instances.iter().rev().nth(1),
                None => instances.last(),
            };
            let last_termination = match ended_instance
                .and_then(|instance| instance.exit.clone().map(|exit| (instance, exit)))
            {
                Some((instance, exit)) => Some(
                    start::describe_termination(node, dir, Some(&container), &instance.id, Ok(exit)).await,
                ),
                None => None,
            };
            let attempt = restart_count_of(newest).max(reported_count);
            // The status in the API may belong to an earlier container of the same name.
            let current_status =
                api_status.filter(|status| parse_container_id(&status.container_id) == newest.id);
            let started = current_status.is_some_and(|status| status.started == Some(true));
            // The status of a static pod is not known yet. It counts as ready until a probe fails.
            let ready = current_status.map_or(is_static_pod(pod), |status| status.ready);
            let started_image = newest.labels.get(label::IMAGE_LABEL);
            containers.push(RecoveredContainer {
                has_old_image: started_image.is_some_and(|image| Some(image) != container.image.as_ref()),
                name: container.name,
                attempt,
                running,
                started,
                ready,
                last_termination,
            });
        } else if let Some(recovered_container) = api_status.and_then(recover_from_status) {
            if api_status
                .and_then(|status| status.state.as_ref())
                .is_some_and(|state| state.running.is_some())
            {
                let pod = namespaced_name(pod);
                tracing::warn!(pod, container = container.name, "lost container while the agent was stopped");
            }
            containers.push(recovered_container);
        }
    }
    let has_sandbox = node.runtime.list_sandboxes().await.contains(&uid);
    let has_unknown_pod_resources = spec.resources.is_some() && status.resources.is_none();
    RecoveredPod { has_sandbox, has_unknown_pod_resources, rejection: None, containers }
}

/// Returns the user of each container's last run, by the container's name. The pod's status in the API has those of
/// containers that the runtime no longer knows.
pub async fn recover_container_users(node: &LocalNode, pod: &Pod) -> HashMap<String, ContainerUser> {
    let reported_users = pod.status.iter().flat_map(all_container_statuses);
    let mut users: HashMap<_, _> =
        reported_users.filter_map(|status| Some((status.name.clone(), status.user.clone()?))).collect();
    let mut containers = node.runtime.list_containers().await;
    containers.retain(|container| container.labels.get(label::POD_UID_LABEL) == pod.metadata.uid.as_ref());
    containers.sort_by_key(restart_count_of);
    users.extend(containers.into_iter().filter_map(|mut container| {
        Some((container.labels.remove(label::CONTAINER_NAME_LABEL)?, to_api_user(container.user?)))
    }));
    users
}

/// Makes the logs of a pod available to log collectors: moves logs that an older version of the agent stored
/// with the pod's volumes, and creates the links to the log files.
pub async fn publish_pod_logs(node: &LocalNode, pod: &Arc<Pod>, dir: &PodDir) -> std::io::Result<()> {
    let mut containers = node.runtime.list_containers().await;
    containers.retain(|container| container.labels.get(label::POD_UID_LABEL) == pod.metadata.uid.as_ref());
    let (logs, pod, legacy_dir) = (node.config.log_directories.clone(), pod.clone(), dir.legacy_log_dir());
    let publish = move || {
        logs.migrate_pod_logs(&pod, &legacy_dir)?;
        for mut container in containers {
            // Older versions of the agent recorded log paths that are symbolic links now.
            if let Ok(path) = container.log_path.canonicalize() {
                container.log_path = path;
            }
            logs.link_container_log(&container)?;
        }
        Ok(())
    };
    sys::run_blocking(publish).await
}

fn running_instance(container: &RuntimeContainer) -> ContainerInstance {
    let start = container_start_time(container);
    // The API stores whole seconds. With fractions, the status would seem to have changed.
    let start = start.and_then(|start| Timestamp::from_second(start.as_second()).ok());
    let image_id =
        container.labels.get(label::IMAGE_ID_LABEL).cloned().unwrap_or_else(|| container.image_id.clone());
    ContainerInstance { id: container.id.clone(), image_id, started_at: start.unwrap_or_else(Timestamp::now) }
}

fn all_container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}

/// Removes the `bramble://` prefix of a container ID in the API.
fn parse_container_id(text: &Option<String>) -> String {
    text.clone().unwrap_or_default().trim_start_matches("bramble://").to_owned()
}

/// Recovers a container that only the pod's status in the API knows. If it was running, its exit code is
/// unknown.
fn recover_from_status(status: &ContainerStatus) -> Option<RecoveredContainer> {
    let state = status.state.as_ref()?;
    let terminated_state =
        state.terminated.as_ref().or_else(|| status.last_state.as_ref()?.terminated.as_ref());
    let termination = if let Some(running) = &state.running {
        ContainerTermination {
            container_id: parse_container_id(&status.container_id),
            image_id: status.image_id.clone(),
            exit_code: 137,
            signal: None,
            reason: "ContainerStatusUnknown".to_owned(),
            message: "The container could not be located when the kubelet restarted".to_owned(),
            started_at: running.started_at.as_ref().map(|time| time.0),
            finished_at: None,
        }
    } else {
        let terminated_state = terminated_state?;
        ContainerTermination {
            container_id: parse_container_id(&terminated_state.container_id),
            image_id: status.image_id.clone(),
            exit_code: terminated_state.exit_code,
            signal: terminated_state.signal,
            reason: terminated_state.reason.clone().unwrap_or_default(),
            message: terminated_state.message.clone().unwrap_or_default(),
            started_at: terminated_state.started_at.as_ref().map(|time| time.0),
            finished_at: terminated_state.finished_at.as_ref().map(|time| time.0),
        }
    };
    let attempt = u32::try_from(status.restart_count).unwrap_or(0);
    let name = status.name.clone();
    Some(RecoveredContainer {
        name,
        attempt,
        running: None,
        has_old_image: false,
        started: false,
        ready: false,
        last_termination: Some(termination),
    })
}

/// Removes what is left of pods that the API no longer has: those whose UIDs are not in `known_uids`. Call it only
/// after the API has returned a complete list of pods.
pub async fn remove_orphaned_pods(node: Arc<LocalNode>, known_uids: HashSet<String>) {
    let (mut found_uids, containers) = find_pods_on_node(&node).await;
    found_uids.extend(node.network.attached_pods().await);
    found_uids.retain(|uid| !is_static_pod_uid(uid));
    remove_unknown_pods(&node, found_uids, &containers, &known_uids).await;
}

/// Removes what is left of static pods whose files were removed or changed while the agent was stopped. A running pod
/// whose UID `may_have_invalid_file` stays, unless a defined pod has its name.
pub async fn remove_orphaned_static_pods(
    node: &LocalNode,
    defined_pods: &[Arc<Pod>],
    may_have_invalid_file: impl Fn(&str) -> bool,
) {
    let (mut found_uids, containers) = find_pods_on_node(node).await;
    found_uids.retain(|uid| is_static_pod_uid(uid));
    let mut known_uids: HashSet<String> = defined_pods.iter().filter_map(|pod| pod.uid()).collect();
    for container in containers.iter().filter(|container| container.exit.is_none()) {
        let has_same_name = |pod: &Arc<Pod>| {
            pod.metadata.name.as_ref() == container.labels.get(label::POD_NAME_LABEL)
                && pod.metadata.namespace.as_ref() == container.labels.get(label::POD_NAMESPACE_LABEL)
        };
        if let Some(uid) = container.labels.get(label::POD_UID_LABEL)
            && may_have_invalid_file(uid)
            && !defined_pods.iter().any(has_same_name)
        {
            known_uids.insert(uid.clone());
        }
    }
    remove_unknown_pods(node, found_uids, &containers, &known_uids).await;
}

/// Returns the UIDs of the pods of which something exists on this node, and all containers.
async fn find_pods_on_node(node: &LocalNode) -> (BTreeSet<String>, Vec<RuntimeContainer>) {
    let mut found_uids: BTreeSet<String> = node.runtime.list_sandboxes().await.into_iter().collect();
    let containers = node.runtime.list_containers().await;
    found_uids.extend(
        containers.iter().filter_map(|container| container.labels.get(label::POD_UID_LABEL).cloned()),
    );
    found_uids.extend(node.csi.pod_uids());
    let config = node.config.clone();
    let find_pod_files = move || {
        let directories = std::fs::read_dir(config.state_dir.join("pods")).into_iter().flatten().flatten();
        let uids = directories.filter_map(|entry| entry.file_name().into_string().ok());
        let exposed_uids = config.can_mount.then(|| exposed_mounts::list_pod_uids(&config.kubelet_dir));
        uids.chain(config.log_directories.pod_uids())
            .chain(exposed_uids.into_iter().flatten())
            .collect::<Vec<_>>()
    };
    found_uids.extend(sys::run_blocking(find_pod_files).await);
    (found_uids, containers)
}

async fn remove_unknown_pods(
    node: &LocalNode,
    found_uids: BTreeSet<String>,
    containers: &[RuntimeContainer],
    known_uids: &HashSet<String>,
) {
    for uid in found_uids.into_iter().filter(|uid| !known_uids.contains(uid)) {
        // Waiting for the pod network and stopping other orphans take time. A pod that appeared meanwhile is no orphan.
        if node.pods().iter().any(|pod| pod.metadata.uid.as_ref() == Some(&uid)) {
            continue;
        }
        tracing::debug!(uid, "removing pod that was deleted while the agent was stopped");
        let pod_containers: Vec<_> =
            containers.iter().filter(|c| c.labels.get(label::POD_UID_LABEL) == Some(&uid)).cloned().collect();
        remove_orphaned_pod(node, &uid, pod_containers).await;
    }
}

async fn remove_orphaned_pod(node: &LocalNode, uid: &str, containers: Vec<RuntimeContainer>) {
    let running_containers = containers.iter().filter(|container| container.exit.is_none());
    let stops = running_containers.map(|container| stop_container(&*node.runtime, container));
    futures::future::join_all(stops).await;
    let dir = PodDir::new(&node.config.state_dir, uid);
    let cgroup = containers.first().and_then(|container| container.labels.get(label::POD_CGROUP_LABEL));
    if let Err(error) = cleanup::tear_down_pod(node, uid, &dir, cgroup.map(String::as_str), true).await {
        // The pod's directory remains, so the next start of the agent finds the pod and tries again.
        let error = ErrorMessage::new(&error);
        tracing::warn!(uid, %error, "failed to remove deleted pod, trying again when the agent starts");
        return;
    }
    node.csi.unmount_orphaned_pod(uid);
    cleanup::remove_pod_data(node, uid, &dir).await;
}

/// Stops and removes all containers and their logs, after the node has left its cluster.
pub async fn remove_all_containers(runtime: &dyn ContainerRuntime, state_dir: &Path) {
    let containers = runtime.list_containers().await;
    let removals = containers.iter().map(|container| async {
        if container.exit.is_none() {
            stop_container(runtime, container).await;
        }
        if let Err(error) = runtime.remove_container(&container.id).await {
            tracing::warn!(container = %container.id, %error, "cannot remove container");
        }
    });
    futures::future::join_all(removals).await;
    if let Err(error) = LogDirectories::default().remove_all_logs(state_dir) {
        tracing::warn!(%error, "cannot remove container logs");
    }
}

/// Sends the image's stop signal, and SIGKILL after the pod's grace period.
pub(crate) async fn stop_container(runtime: &dyn ContainerRuntime, container: &RuntimeContainer) {
    stop_container_within(runtime, container, Duration::MAX).await;
}

/// Like [`stop_container`], with a grace period of at most `limit`.
pub async fn stop_container_within(
    runtime: &dyn ContainerRuntime,
    container: &RuntimeContainer,
    limit: Duration,
) {
    let grace = container
        .labels
        .get(label::GRACE_PERIOD_LABEL)
        .and_then(|grace| grace.parse().ok())
        .unwrap_or(DEFAULT_GRACE_SECONDS);
    // If the signal fails, the container does not exit and is killed below.
    let _ = runtime.signal_container(&container.id, start::stop_signal(container)).await;
    let result =
        tokio::time::timeout(Duration::from_secs(grace).min(limit), runtime.wait_for_exit(&container.id))
            .await;
    if result.is_err() {
        let _ = runtime.signal_container(&container.id, SIGKILL).await;
        let _ = runtime.wait_for_exit(&container.id).await;
    }
}
