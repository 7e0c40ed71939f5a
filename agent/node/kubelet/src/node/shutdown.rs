//! Graceful node shutdown: stops the containers of all pods before the machine reboots or powers off.
//!
//! Unlike upstream's kubelet, it does not fail the pods. They keep their phase and their volumes, and run again
//! after the boot according to their restart policy. Only CSI volumes are unmounted, while their drivers still run.
//! Nothing here needs the API, which may be shutting down too.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::{ContainerRuntime, RuntimeContainer};
use tokio::time::{Instant, timeout};

use crate::container::spec::label;
use crate::error_message::ErrorMessage;
use crate::pod::cleanup::PodTeardownError;
use crate::pod::files::PodDir;
use crate::pod::priority::{is_critical_pod, is_node_service};
use crate::pod::recovery::stop_container_within;
use crate::pod::source::is_static_pod_uid;
use crate::{Kubelet, volumes};

/// If critical pods run, the limit divided by this number is reserved for them.
const CRITICAL_TIME_DIVISOR: u32 = 4;
/// How long containers may take to end after their time: the minimum grace period after a preStop hook, and SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent that has just started waits for the API, which has the pods' hooks and priorities.
const POD_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long CSI drivers may take to unmount, in addition to the time of the pods.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

pub struct NodeShutdown<'a> {
    /// `None` if the node's services do not run. Containers then get their stop signal, but no preStop hook.
    pub kubelet: Option<&'a Kubelet>,
    pub runtime: &'a dyn ContainerRuntime,
    /// The kubelet's `state_dir`.
    pub state_dir: &'a Path,
}

/// The pods that stop at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownGroup {
    Regular,
    /// Critical pods and those of DaemonSets, unless they have a CSI volume. Drivers are among them.
    Critical,
}

/// The group of each pod that has a worker, by UID.
type GroupsByPod = HashMap<String, ShutdownGroup>;

impl NodeShutdown<'_> {
    /// Stops regular pods, and then critical ones, within `limit` in total. The kubelet starts no pod afterwards.
    pub async fn stop_pods(&self, limit: Duration) {
        let started_at = Instant::now();
        tracing::info!(?limit, "stopping pods for node shutdown");
        if let Some(kubelet) = self.kubelet {
            // After a timeout, the containers stop without their pods' hooks.
            let _ = timeout(POD_LIST_TIMEOUT.min(limit / 10), kubelet.node.wait_until_pods_listed()).await;
        }
        let pods = self.kubelet.map(|kubelet| kubelet.node.stop_starting_pods()).unwrap_or_default();
        self.kubelet.inspect(|kubelet| kubelet.node.csi.stop_mounting());
        let csi_pods = self.kubelet.map(|kubelet| kubelet.node.csi.pod_uids()).unwrap_or_default();
        let group_of = |pod: &Pod| {
            let has_csi_volume = pod.metadata.uid.as_ref().is_some_and(|uid| csi_pods.contains(uid));
            let is_critical = (is_critical_pod(pod) || is_node_service(pod)) && !has_csi_volume;
            if is_critical { ShutdownGroup::Critical } else { ShutdownGroup::Regular }
        };
        let groups: GroupsByPod = pods.iter().filter_map(|pod| Some((pod.uid()?, group_of(pod)))).collect();
        let has_critical_pods = !self.running_containers(ShutdownGroup::Critical, &groups).await.is_empty();
        let critical_time = if has_critical_pods { limit / CRITICAL_TIME_DIVISOR } else { Duration::ZERO };
        let regular_time = limit.saturating_sub(started_at.elapsed() + critical_time);
        self.stop_group(ShutdownGroup::Regular, &groups, regular_time).await;
        let remaining_time = limit.saturating_sub(started_at.elapsed()).max(critical_time);
        if let Some(kubelet) = self.kubelet {
            self.unmount_csi_volumes(kubelet).await;
        }
        self.stop_group(ShutdownGroup::Critical, &groups, remaining_time).await;
        tracing::info!(took = format_args!("{:.1?}", started_at.elapsed()), "stopped pods for node shutdown");
    }

    /// Unmounts the volumes of the stopped pods, because a network disk loses unwritten data when its connection ends.
    /// The next agent mounts them again.
    async fn unmount_csi_volumes(&self, kubelet: &Kubelet) {
        let (csi, containers) = (&kubelet.node.csi, self.runtime.list_containers().await);
        let mut uids = csi.pod_uids();
        uids.retain(|uid| {
            !containers.iter().any(|container| container.exit.is_none() && pod_uid_of(container) == uid)
        });
        let unmounts = uids.iter().map(|uid| async move {
            let dir = PodDir::new(self.state_dir, uid);
            let unmount = async {
                sys::run_blocking(move || volumes::unmount_subpaths(&dir)).await.map_err(PodTeardownError::Volumes)?;
                csi.unmount_pod_volumes(uid).await.map_err(PodTeardownError::CsiVolumes)
            };
            if let Err(error) = unmount.await {
                tracing::warn!(uid, error = %ErrorMessage::new(&error), "failed to unmount volumes for node shutdown");
            }
        });
        if timeout(UNMOUNT_TIMEOUT, join_all(unmounts)).await.is_err() {
            tracing::warn!(volumes = ?csi.mounted_volumes(), "timed out while unmounting volumes for node shutdown");
        }
    }

    async fn stop_group(&self, group: ShutdownGroup, groups: &GroupsByPod, limit: Duration) {
        if let Some(kubelet) = self.kubelet {
            let pods = groups.iter().filter(|(_, pod_group)| **pod_group == group);
            pods.for_each(|(uid, _)| kubelet.node.stop_pod_for_shutdown(uid, limit));
        }
        let stop_containers = async {
            // Containers that were being created appear later, and their workers stop them too.
            loop {
                let containers = self.running_containers(group, groups).await;
                let stops = containers.iter().map(|container| self.stop_or_wait(container, groups, limit));
                if !join_all(stops).await.contains(&true) {
                    return;
                }
            }
        };
        if timeout(limit + KILL_TIMEOUT, stop_containers).await.is_err() {
            let containers = self.running_containers(group, groups).await.len();
            tracing::warn!(?group, containers, "timed out while stopping pods for node shutdown");
        }
    }

    /// Waits until a container has ended, and returns whether that is certain. It stops the container if its pod has
    /// no worker, because the API has not answered since the agent started.
    async fn stop_or_wait(
        &self,
        container: &RuntimeContainer,
        groups: &GroupsByPod,
        limit: Duration,
    ) -> bool {
        let uid = pod_uid_of(container);
        if !groups.contains_key(uid) {
            mark_stopped_by_shutdown(&PodDir::new(self.state_dir, uid), &container.id).await;
            stop_container_within(self.runtime, container, limit).await;
        }
        self.runtime.wait_for_exit(&container.id).await.is_ok()
    }

    async fn running_containers(&self, group: ShutdownGroup, groups: &GroupsByPod) -> Vec<RuntimeContainer> {
        let group_of = |uid: &str| match groups.get(uid) {
            Some(group) => *group,
            None if is_static_pod_uid(uid) => ShutdownGroup::Critical,
            None => ShutdownGroup::Regular,
        };
        let mut containers = self.runtime.list_containers().await;
        containers.retain(|container| container.exit.is_none() && group_of(pod_uid_of(container)) == group);
        containers
    }
}

fn pod_uid_of(container: &RuntimeContainer) -> &str {
    container.labels.get(label::POD_UID_LABEL).map_or("", String::as_str)
}

/// Records that the shutdown stops a container, so that its exit does not count as a success after the boot.
pub(crate) async fn mark_stopped_by_shutdown(dir: &PodDir, container_id: &str) {
    let marker = dir.node_shutdown_marker(container_id);
    let create_marker = move || {
        std::fs::create_dir_all(marker.parent().unwrap_or(&marker))?;
        std::fs::write(&marker, "")
    };
    if let Err(error) = sys::run_blocking(create_marker).await {
        tracing::warn!(container = container_id, %error, "cannot record that node shutdown stops container");
    }
}
