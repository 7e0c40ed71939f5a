//! Keeps the files in a running pod's volumes up to date: follows ConfigMaps, Secrets and the pod's labels
//! and annotations, and renews service account tokens. Also runs the maintenance of CSI volumes.

use std::sync::Arc;
use std::time::Duration;

use csi::CsiError;
use futures::StreamExt;
use futures::stream::select_all;
use k8s_openapi::api::core::v1::{Pod, Volume};
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind, ProblemSeverity, Remedy};
use tokio::sync::watch;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::pod::files::PodDir;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::KubernetesEvent;
use crate::volumes::atomic_writer::DATA_LINK_NAME;
use crate::volumes::object_sources::{ObjectReadError, ObjectSources};
use crate::volumes::{self, VolumeError, VolumeMounter};

/// How often tokens are checked for renewal, and failed updates are retried.
const VOLUME_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the pod's volumes until the task is aborted.
pub async fn sync_pod_volumes(node: Arc<LocalNode>, mut pod_updates: watch::Receiver<Arc<Pod>>, dir: PodDir) {
    let initial_pod = pod_updates.borrow().clone();
    let namespace = initial_pod.namespace().unwrap_or_default();
    let watches = volumes::referenced_config_objects(&initial_pod)
        .into_iter()
        .map(|source| node.sources.watch_changes(&namespace, &source));
    let (mut changes, host_ip) = (select_all(watches), node.host_ip());
    let reporter = node.config.object_faults.add_reporter(VOLUME_CHECK_INTERVAL);
    let mut has_failed = false;
    loop {
        let has_changes = tokio::select! {
            Some(()) = changes.next() => true,
            Ok(()) = pod_updates.changed() => true,
            () = tokio::time::sleep(VOLUME_CHECK_INTERVAL) => has_failed,
        };
        let pod = pod_updates.borrow_and_update().clone();
        let mounter = volume_mounter(&node, &pod, &dir, &host_ip);
        let result = if has_changes { mounter.refresh_volumes().await } else { mounter.renew_tokens().await };
        if let Err(error) = &result {
            let (pod, error) = (namespaced_name(&pod), ErrorMessage::new(error));
            if has_failed {
                tracing::debug!(pod, %error, "failed to update volumes again");
            } else {
                tracing::warn!(pod, %error, "failed to update volumes, trying again every minute");
            }
        }
        let missing_source = result.as_ref().err().and_then(|error| describe_missing_source(&pod, error));
        reporter.set(missing_source.or(find_missing_subpath(&pod, &dir).await));
        has_failed = result.is_err();
    }
}

/// Other errors come from the API or the disk, which have their own problems.
fn describe_missing_source(pod: &Pod, error: &VolumeError) -> Option<ObjectFault> {
    let source = match error {
        VolumeError::ReadObject(ObjectReadError::NotFound(object)) => format!("the {object}"),
        VolumeError::KeyNotFound(key) => format!("the key {key} of a ConfigMap or Secret"),
        _ => return None,
    };
    let (namespace, name) = (pod.namespace()?, pod.name_any());
    let text = format!(
        "Create {source} again, or remove its volume. Keep the pod until then, because it still has the files"
    );
    let fault = ObjectFault::new(ProblemKind::KeepsWarning, "Pod", &namespace, &name).with_explanation(
        format!("The pod {name} mounts {source}, which no longer exists. A new pod cannot start."),
    );
    Some(fault.with_remedy(Remedy::new().correct_object(text, "Pod", &namespace, &name)))
}

/// Some charts mount keys that they do not always create, so the fault is only advice.
async fn find_missing_subpath(pod: &Pod, dir: &PodDir) -> Option<ObjectFault> {
    let spec = pod.spec.as_ref()?;
    let is_required = |volume: &&Volume| {
        volume.config_map.as_ref().is_some_and(|source| source.optional != Some(true))
            || volume.secret.as_ref().is_some_and(|source| source.optional != Some(true))
    };
    for container in &spec.containers {
        for mount in container.volume_mounts.iter().flatten() {
            let Some(subpath) = &mount.sub_path else { continue };
            let path = dir.volume_dir(&mount.name).join(DATA_LINK_NAME).join(subpath);
            let has_source =
                spec.volumes.iter().flatten().filter(is_required).any(|volume| volume.name == mount.name);
            if has_source && matches!(tokio::fs::try_exists(path).await, Ok(false)) {
                return describe_missing_subpath(pod, &mount.name);
            }
        }
    }
    None
}

fn describe_missing_subpath(pod: &Pod, volume: &str) -> Option<ObjectFault> {
    let (namespace, name) = (pod.namespace()?, pod.name_any());
    let explanation = format!(
        "A subPath of the volume {volume} is not a key of its ConfigMap or Secret. A container that starts gets an empty directory instead of the file."
    );
    let text = "Correct `subPath`, or add the key and replace the pod";
    let fault = ObjectFault::new(ProblemKind::KeepsWarning, "Pod", &namespace, &name);
    let fault = fault.with_explanation(explanation).with_severity(ProblemSeverity::Advice);
    Some(fault.with_remedy(Remedy::new().correct_object(text, "Pod", &namespace, &name)))
}

/// Follows the pod's CSI volumes until the task is aborted.
pub async fn maintain_csi_volumes(node: Arc<LocalNode>, pod: Arc<Pod>) {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let tasks = volumes
        .filter(|volume| volumes::may_be_csi_volume(volume))
        .map(|volume| maintain_csi_volume(&node, &pod, volume));
    futures::future::join_all(tasks).await;
}

async fn maintain_csi_volume(node: &LocalNode, pod: &Pod, volume: &Volume) {
    let report_error = |error: CsiError| {
        let message = format!("cannot update the volume {:?}: {}", volume.name, ErrorMessage::new(&error));
        let event = KubernetesEvent {
            is_warning: true,
            reason: "FailedVolumeUpdate".into(),
            message,
            container: None,
        };
        node.record_pod_event(pod, event);
    };
    node.csi.maintain_volume(pod, volume, &report_error).await;
}

pub fn volume_mounter<'a>(
    node: &'a LocalNode,
    pod: &'a Pod,
    dir: &'a PodDir,
    host_ip: &'a str,
) -> VolumeMounter<'a> {
    let sources = &*node.sources;
    let (node_name, can_mount) = (&*node.config.node_name, node.config.can_mount);
    VolumeMounter {
        pod,
        pod_dir: dir,
        sources,
        local_volumes: &node.local_volumes,
        csi: &node.csi,
        node_name,
        host_ip,
        node_capacity: node.capacity,
        can_mount,
    }
}
