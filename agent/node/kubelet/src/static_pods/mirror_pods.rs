//! Mirror pods: the API objects that represent this node's static pods, with their status. They make `kubectl logs`
//! and `exec` work. If a mirror pod is deleted, it is created again, and its static pod continues to run.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api_client::pod::{MIRROR_POD_ANNOTATION, has_final_phase, is_pod_finished};
use api_client::{ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{Node, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube_core::ResourceExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node::local_node::LocalNode;
use crate::pod::source::is_static_pod;
use crate::pod::status_manager::{
    self, DesiredPodStatus, INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, PodStatusWriter, StatusSyncOutcome,
    with_timeout,
};
use crate::state_machine::pod_settings::namespaced_name;

/// The failure that is logged as a warning. The first ones can be due to a node that is not registered yet, or to a
/// watch that is late.
const REPORTED_FAILURE: u32 = 5;

/// Maintains the mirror pod of a static pod, and writes each new status to it.
pub async fn run_mirror_pod_writer(
    node: Arc<LocalNode>,
    pod: Arc<Pod>,
    mut desired_status: watch::Receiver<DesiredPodStatus>,
) {
    let (mut mirror_pods, name) = (node.mirror_pods.subscribe(), namespaced_name(&pod));
    let api = ResourceApi::namespaced(node.client.clone(), &pod.namespace().unwrap_or_default());
    let mut writer = MirrorPodWriter { node, api, pod, status_writer: None };
    let mut failures = 0;
    loop {
        let status = desired_status.borrow_and_update().status.clone();
        let mirror_pod = mirror_pods.borrow_and_update().as_ref().map(|pods| pods.get(&name).cloned());
        let result = match mirror_pod {
            Some(mirror_pod) => with_timeout(writer.sync(mirror_pod, status)).await,
            // The API has not answered since the agent started.
            None => Ok(None),
        };
        let wake_time = match result {
            Ok(repair_time) => {
                failures = 0;
                repair_time
            }
            Err(error) => {
                failures += 1;
                // An API server that cannot be reached is not a problem of the pod.
                if failures == REPORTED_FAILURE && error.status_code().is_some_and(|code| code < 500) {
                    tracing::warn!(pod = name, %error, "cannot update mirror pod, the static pod runs without it");
                } else {
                    tracing::debug!(pod = name, %error, "cannot update mirror pod, retrying");
                }
                Some(Instant::now() + sys::doubled_delay(INITIAL_RETRY_DELAY, failures, MAX_RETRY_DELAY))
            }
        };
        tokio::select! {
            result = desired_status.changed() => if result.is_err() { return },
            _ = mirror_pods.changed() => {}
            () = sys::sleep_until_deadline(wake_time) => {}
        }
    }
}

struct MirrorPodWriter {
    node: Arc<LocalNode>,
    api: ResourceApi<Pod>,
    /// The static pod.
    pod: Arc<Pod>,
    /// The UID of the current mirror pod, and the writer of its status.
    status_writer: Option<(Option<String>, PodStatusWriter)>,
}

impl MirrorPodWriter {
    /// Brings the API up to date, of which `mirror_pod` is the last known state. Returns when to do so again.
    async fn sync(
        &mut self,
        mirror_pod: Option<Arc<Pod>>,
        status: Option<PodStatus>,
    ) -> Result<Option<Instant>, ApiError> {
        let Some(mirror_pod) = mirror_pod else { return self.create_mirror_pod().await.map(|()| None) };
        // A final phase cannot be taken back, but the static pod continues whatever its mirror pod says.
        let has_ended_early =
            is_pod_finished(&mirror_pod) && status.as_ref().is_some_and(|status| !has_final_phase(status));
        // The file may have changed, or a user deletes the mirror pod, which only the kubelet can complete.
        if has_ended_early || !is_mirror_of(&mirror_pod, &self.pod) {
            status_manager::delete_pod_object(&self.api, &mirror_pod).await?;
            return self.create_mirror_pod().await.map(|()| None);
        }
        let Some(mut status) = status else { return Ok(None) };
        let uid = &mirror_pod.metadata.uid;
        self.status_writer.take_if(|(writer_uid, _)| writer_uid != uid);
        let (_, writer) = self
            .status_writer
            .get_or_insert_with(|| (uid.clone(), PodStatusWriter::new(self.api.clone(), &mirror_pod)));
        keep_times(&mut status, Some(writer.stored_status()));
        match writer.sync(&mirror_pod, &status).await? {
            StatusSyncOutcome::RepairAt(time) => Ok(Some(time)),
            // A deleted mirror pod needs no retry, because the watch will report the deletion.
            StatusSyncOutcome::UpToDate | StatusSyncOutcome::PodDeleted => Ok(None),
        }
    }

    /// Creates the mirror pod. Its status is written when the watch has delivered it.
    async fn create_mirror_pod(&self) -> Result<(), ApiError> {
        let nodes: ResourceApi<Node> = ResourceApi::all(self.node.client.clone());
        let node_object = nodes.get(&self.node.config.node_name).await?;
        self.api.create(&new_mirror_pod(&self.pod, &node_object)).await.map(drop)
    }
}

/// Whether an object represents the current content of a static pod, and is not being deleted.
fn is_mirror_of(mirror_pod: &Pod, pod: &Pod) -> bool {
    mirror_pod.metadata.deletion_timestamp.is_none()
        && mirror_pod.annotations().get(MIRROR_POD_ANNOTATION) == pod.metadata.uid.as_ref()
}

/// Returns the mirror pod of a static pod. It belongs to the Node, so that it is deleted together with it.
fn new_mirror_pod(pod: &Pod, node_object: &Node) -> Pod {
    let mut annotations = pod.annotations().clone();
    annotations.insert(MIRROR_POD_ANNOTATION.to_owned(), pod.uid().unwrap_or_default());
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node_object.name_any(),
        uid: node_object.uid().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    let metadata = ObjectMeta {
        annotations: Some(annotations),
        owner_references: Some(vec![owner]),
        uid: None,
        ..pod.metadata.clone()
    };
    Pod { metadata, spec: pod.spec.clone(), status: None }
}

/// Keeps the start time and the times of unchanged conditions, which a restarted agent does not know.
fn keep_times(status: &mut PodStatus, old_status: Option<&PodStatus>) {
    let Some(old_status) = old_status else { return };
    status.start_time = old_status.start_time.clone().or(status.start_time.take());
    for condition in status.conditions.iter_mut().flatten() {
        let mut old_conditions = old_status.conditions.iter().flatten();
        let unchanged_condition =
            old_conditions.find(|old| old.type_ == condition.type_ && old.status == condition.status);
        if let Some(time) = unchanged_condition.and_then(|old| old.last_transition_time.clone()) {
            condition.last_transition_time = Some(time);
        }
    }
}

/// Deletes the mirror pods of static pods that have ended because their file was removed.
pub async fn delete_orphaned_mirror_pods(node: &LocalNode) {
    let (mut mirror_pods, mut removed_pods) =
        (node.mirror_pods.subscribe(), node.resources_released.subscribe());
    loop {
        removed_pods.borrow_and_update();
        let pods = node.pods();
        let static_pods: HashSet<String> =
            pods.iter().filter(|pod| is_static_pod(pod)).map(|pod| namespaced_name(pod)).collect();
        let mut orphans: Vec<Arc<Pod>> =
            mirror_pods.borrow_and_update().iter().flat_map(HashMap::values).cloned().collect();
        orphans.retain(|pod| !static_pods.contains(&namespaced_name(pod)));
        let mut retry_time = None;
        for pod in orphans {
            let api = ResourceApi::namespaced(node.client.clone(), &pod.namespace().unwrap_or_default());
            if let Err(error) = with_timeout(status_manager::delete_pod_object(&api, &pod)).await {
                tracing::debug!(pod = namespaced_name(&pod), %error, "cannot delete mirror pod, retrying");
                retry_time = Some(Instant::now() + MAX_RETRY_DELAY);
            }
        }
        // The node holds both senders.
        tokio::select! {
            _ = mirror_pods.changed() => {}
            _ = removed_pods.changed() => {}
            () = sys::sleep_until_deadline(retry_time) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restarted_agent_keeps_the_times_of_the_mirror_pod() {
        let status = |start: &str, ready: &str, time: &str| -> PodStatus {
            let conditions = json!([{"type": "Ready", "status": ready, "lastTransitionTime": time},
                {"type": "Initialized", "status": "True", "lastTransitionTime": time}]);
            serde_json::from_value(json!({"startTime": start, "conditions": conditions})).unwrap()
        };
        let (old_time, new_time) = ("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z");
        let old_status = status(old_time, "True", old_time);
        let mut new_status = status(new_time, "False", new_time);
        keep_times(&mut new_status, Some(&old_status));
        let mut expected_status = status(old_time, "False", new_time);
        expected_status.conditions.as_mut().unwrap()[1] = old_status.conditions.as_ref().unwrap()[1].clone();
        assert_eq!(new_status, expected_status);
        keep_times(&mut new_status, None);
        assert_eq!(new_status, expected_status);
    }
}
