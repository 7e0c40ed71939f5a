//! Removes what a pod leaves on the node after its containers have ended.

use std::collections::HashSet;
use std::io;

use api_client::pod::is_pod_finished;
use kube_core::ResourceExt;
use runtime::{RuntimeContainer, RuntimeError};

use crate::container::spec::{label, restart_count_of};
use crate::node::local_node::LocalNode;
use crate::pod::files::PodDir;
use crate::pod::source::is_static_pod_uid;
use crate::volumes::exposed_mounts::ExposedPodDir;
use crate::{LogDirectories, PodNetworkError, volumes};

/// Why a pod's resources on the node cannot be released.
#[derive(Debug, thiserror::Error)]
pub enum PodTeardownError {
    #[error("disconnect from the pod network")]
    Network(#[source] PodNetworkError),
    #[error(transparent)]
    Sandbox(RuntimeError),
    #[error("unmount volumes")]
    Volumes(#[source] io::Error),
    #[error("unmount volumes")]
    CsiVolumes(#[source] csi::CsiError),
    #[error("unmount volumes")]
    ExposedVolumes(#[source] volumes::VolumeError),
    #[error("release devices")]
    Devices(#[source] devices::DeviceError),
}

/// Removes a pod's network, sandbox, volumes and cgroup, and frees its devices. The caller then has the CSI volumes
/// unmounted, which waits for their drivers.
pub async fn tear_down_pod(
    node: &LocalNode,
    uid: &str,
    dir: &PodDir,
    cgroup: Option<&str>,
    has_pod_network: bool,
) -> Result<(), PodTeardownError> {
    node.devices.release_devices(uid).await.map_err(PodTeardownError::Devices)?;
    if has_pod_network {
        node.network.detach(uid).await.map_err(PodTeardownError::Network)?;
    }
    node.runtime.remove_sandbox(uid).await.map_err(PodTeardownError::Sandbox)?;
    if let Some(directory) = ExposedPodDir::of_pod(node, uid) {
        directory.remove().await.map_err(PodTeardownError::ExposedVolumes)?;
    }
    let (dir, directories) = (dir.clone(), node.local_volumes.directories.clone());
    let unmount = move || -> io::Result<()> {
        volumes::unmount_all(&dir)?;
        directories.release_pod(dir.path());
        dir.remove_unneeded_files();
        Ok(())
    };
    sys::run_blocking(unmount).await.map_err(PodTeardownError::Volumes)?;
    if let Some(cgroup) = cgroup
        && let Err(error) = node.runtime.remove_cgroup(cgroup).await
    {
        // An empty cgroup does no harm. `remove_container` later removes the containers' cgroups in it.
        tracing::debug!(cgroup, %error, "failed to remove pod cgroup");
    }
    Ok(())
}

/// Removes what ended containers have left, to free disk space, and rotated logs of all containers. If the API does
/// not say yet that a pod has finished, the last run of each of its containers only loses its writable layer: the
/// pod's status and `kubectl logs --previous` need the rest.
pub async fn remove_dead_containers(node: &LocalNode) {
    let containers = node.runtime.list_containers().await;
    // Read after the containers. Otherwise, those of a new pod would seem to have none.
    let has_listed_pods = node.has_listed_pods();
    let pods = node.pods().into_iter().filter(|pod| !is_pod_finished(pod));
    let unfinished_uids: HashSet<String> = pods.filter_map(|pod| pod.uid()).collect();
    // After a start of the agent, a pod has no worker until the API or its file has been read.
    let may_be_unfinished =
        |uid: &String| unfinished_uids.contains(uid) || !has_listed_pods || is_static_pod_uid(uid);
    for container in &containers {
        let uid = container.labels.get(label::POD_UID_LABEL);
        let is_needed = uid.is_some_and(may_be_unfinished) && is_last_ended_run(container, &containers);
        let result = match &container.exit {
            None => Ok(false),
            Some(_) if is_needed => node.runtime.remove_writable_layer(&container.id).await.map(|()| false),
            Some(_) => node.runtime.remove_container(&container.id).await.map(|()| true),
        };
        let is_removed = result.unwrap_or_else(|error| {
            tracing::debug!(container = container.id, %error, "cannot remove ended container");
            false
        });
        let (logs, container) = (node.config.log_directories.clone(), container.clone());
        let remove_logs = if is_removed {
            LogDirectories::remove_container_log
        } else {
            LogDirectories::remove_rotated_logs
        };
        sys::run_blocking(move || remove_logs(&logs, &container)).await;
    }
}

/// Whether no later run of the same container has ended.
fn is_last_ended_run(container: &RuntimeContainer, containers: &[RuntimeContainer]) -> bool {
    let identity = |container: &RuntimeContainer| {
        [label::POD_UID_LABEL, label::CONTAINER_NAME_LABEL].map(|key| container.labels.get(key).cloned())
    };
    !containers.iter().any(|other| {
        other.exit.is_some()
            && restart_count_of(other) > restart_count_of(container)
            && identity(other) == identity(container)
    })
}

/// Deletes the remaining data of a pod that no longer exists: its containers' records and logs, and its
/// directory.
pub async fn remove_pod_data(node: &LocalNode, uid: &str, dir: &PodDir) {
    for container in node.runtime.list_containers().await {
        if container.labels.get(label::POD_UID_LABEL).map(String::as_str) == Some(uid)
            && let Err(error) = node.runtime.remove_container(&container.id).await
        {
            let name = container.labels.get(label::CONTAINER_NAME_LABEL);
            tracing::warn!(uid, container = name, id = container.id, %error, "failed to remove container");
        }
    }
    node.sources.remove_tokens_of_pod(uid);
    let path = dir.path().to_owned();
    let (logs, pod) = (node.config.log_directories.clone(), uid.to_owned());
    let remove_files = move || {
        logs.remove_pod_logs(&pod)?;
        sys::remove_tree(&path)
    };
    if let Err(error) = sys::run_blocking(remove_files).await {
        tracing::warn!(uid, %error, "failed to remove pod directory");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use api_client::testing::FakeApiServer;
    use runtime::ContainerExit;
    use serde_json::json;

    use super::*;
    use crate::KubeletConfig;
    use crate::testing::FakeRuntime;

    #[tokio::test]
    async fn last_run_is_kept_until_the_pod_has_finished() {
        let dir = tempfile::tempdir().unwrap();
        let log_directories = LogDirectories {
            pod_logs_dir: dir.path().join("pods"),
            container_links_dir: dir.path().join("containers"),
        };
        let config = KubeletConfig { log_directories, ..KubeletConfig::default() };
        let runtime = Arc::new(FakeRuntime::new());
        let node = LocalNode::new(config, FakeApiServer::new().client(), runtime.clone(), runtime.clone());
        for (uid, phase) in [("live", "Running"), ("finished", "Succeeded")] {
            let pod = json!({"metadata": {"name": uid, "uid": uid}, "status": {"phase": phase}});
            let _updates = node.update_pod(&Arc::new(serde_json::from_value(pod).unwrap()));
        }
        let add_run = |uid: &str, restart_count: &str, exit_code: Option<i32>| {
            let labels = [
                (label::POD_UID_LABEL, uid),
                (label::CONTAINER_NAME_LABEL, "c"),
                (label::RESTART_COUNT_LABEL, restart_count),
            ];
            let id = format!("{uid}-{restart_count}");
            let log_path = dir.path().join(&id);
            std::fs::write(&log_path, "log").unwrap();
            std::fs::write(dir.path().join(format!("{id}.1")), "rotated log").unwrap();
            let exit = exit_code.map(|code| ContainerExit {
                code,
                signal: None,
                oom_killed: false,
                finished_at: String::new(),
                error: None,
            });
            let container = RuntimeContainer {
                id: id.clone(),
                image_id: String::new(),
                mounted_image_ids: Vec::new(),
                labels: BTreeMap::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned()))),
                pid: None,
                started_at: None,
                user: None,
                exit,
                log_path,
            };
            runtime.lock_state().containers.insert(id, container);
        };
        add_run("live", "8", Some(1));
        add_run("live", "9", Some(1));
        add_run("live", "10", None);
        add_run("finished", "0", Some(0));
        add_run("deleted", "0", Some(0));
        remove_dead_containers(&node).await;
        let has_container = |id: &str| runtime.lock_state().containers.contains_key(id);
        assert!(
            has_container("deleted-0"),
            "without a list from the API, the pod may still need its exit code"
        );
        runtime.lock_state().removed_writable_layers.clear();
        node.mark_pods_listed();
        remove_dead_containers(&node).await;
        let state = runtime.lock_state();
        assert_eq!(state.containers.keys().collect::<Vec<_>>(), ["live-10", "live-9"]);
        assert_eq!(state.removed_writable_layers.iter().collect::<Vec<_>>(), ["live-9"]);
        let has_log = |id: &str| dir.path().join(id).exists();
        assert!(has_log("live-9") && !has_log("live-8") && !has_log("finished-0"));
        assert!(has_log("live-10"), "a running container keeps the log to which it writes");
        for id in ["live-8", "live-9", "live-10", "finished-0", "deleted-0"] {
            assert!(!has_log(&format!("{id}.1")), "{id} still has its rotated log");
        }
    }
}
