//! Runs the managers of CSI drivers and of devices, and ends the pods whose device was unplugged.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api_client::pod::{controller_of, is_pod_finished};
use devices::SuppliedPods;
use futures::FutureExt;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::state_machine::types::{KubernetesEvent, PodFailure};

const RESTART_DELAY: Duration = Duration::from_secs(30);
/// How long a device may be missing before its pod is ended, because a device can be slow to appear at boot.
const UNPLUGGED_GRACE_PERIOD: Duration = Duration::from_secs(5);
const UNPLUGGED_REASON: &str = "DeviceUnplugged";

/// Unmounts the CSI volumes of a stopped kubelet, and removes its sockets and empty directories. The files of drivers and
/// users stay. Returns why volumes were not removed. This blocks.
pub fn clean_up_kubelet_directory(root: &Path) -> Vec<csi::CsiError> {
    let errors = csi::force_unmount_all(root);
    devices::remove_socket_directories(root);
    csi::remove_empty_directories(root);
    errors
}

/// Pods without plugins keep running if a manager cannot start.
pub(crate) async fn run_plugins(node: &Arc<LocalNode>) {
    if !node.config.can_mount {
        return;
    }
    let run_csi = async {
        loop {
            let Err(error) = node.csi.run().await;
            tracing::warn!(error = %ErrorMessage::new(&error), "cannot register CSI drivers");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    };
    let run_devices = async {
        loop {
            let own_node = node.clone();
            let list_pods = move || own_node.has_listed_pods().then(|| own_node.active_pods());
            let Err(error) = node.devices.run(&node.config.kubelet_dir, Box::new(list_pods)).await;
            tracing::warn!(error = %ErrorMessage::new(&error), "cannot serve device plugins");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    };
    futures::future::join_all([run_csi.boxed(), run_devices.boxed(), follow_unplugged_devices(node).boxed()])
        .await;
}

async fn follow_unplugged_devices(node: &LocalNode) {
    let boot_id = sys::run_blocking(sys::read_boot_id).await;
    let mut supplied_pods = SuppliedPods::default();
    let mut find_unplugged = || {
        let mut pods = node.active_pods();
        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none() && !is_pod_finished(pod));
        node.devices.find_unplugged_devices(&pods, &boot_id, &mut supplied_pods)
    };
    let (mut device_changes, mut pod_changes) =
        (node.devices.device_changes(), node.resources_released.subscribe());
    let mut handled_pods = BTreeMap::new();
    loop {
        let mut unplugged = find_unplugged();
        handled_pods.retain(|uid, _| unplugged.contains_key(uid));
        unplugged.retain(|uid, _| !handled_pods.contains_key(uid));
        if unplugged.is_empty() {
            // The two waits cannot fail, because `node` holds the senders.
            tokio::select! {
                _ = device_changes.changed() => {}
                _ = pod_changes.changed() => {}
            }
            continue;
        }
        tokio::time::sleep(UNPLUGGED_GRACE_PERIOD).await;
        for (uid, resource) in find_unplugged().into_iter().filter(|(uid, _)| unplugged.contains_key(uid)) {
            handle_unplugged_device(node, &uid, &resource);
            handled_pods.insert(uid, resource);
        }
    }
}

/// A controller replaces its pod, and the scheduler finds the node that has the device. Other pods are only told.
fn handle_unplugged_device(node: &LocalNode, uid: &str, resource: &str) {
    let Some(pod) = node.pods().into_iter().find(|pod| pod.metadata.uid.as_deref() == Some(uid)) else {
        return;
    };
    let message = format!("The pod's device of {resource} was unplugged from this node.");
    if controller_of(&pod.metadata).is_some() {
        let disruption_message = Some(message.clone().into());
        node.fail_pod(
            uid,
            PodFailure {
                reason: UNPLUGGED_REASON.into(),
                message,
                disruption_message,
                ..PodFailure::default()
            },
        );
    } else {
        let message = format!("{message} A container gets it again when it restarts.");
        node.record_pod_event(
            &pod,
            KubernetesEvent { is_warning: true, reason: UNPLUGGED_REASON.into(), message, container: None },
        );
    }
}
