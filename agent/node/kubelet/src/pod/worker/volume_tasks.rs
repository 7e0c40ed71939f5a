//! Starts the tasks that mount and update the volumes of a worker's pod.

use futures::FutureExt;
use k8s_openapi::api::core::v1::Volume;
use tokio::time::Instant;

use super::{PodWorker, TaskResult};
use crate::error_message::ErrorMessage;
use crate::metrics::counters::PodOperation;
use crate::state_machine::types::StateMachineEvent;
use crate::volumes::sync::{self, volume_mounter};
use crate::volumes::{self, exposed_mounts};

impl PodWorker {
    pub(super) fn ensure_volume_sync(&mut self) {
        if let Some(pod_updates) = self.volume_update_receiver.take()
            && self.has_volume(volumes::consists_of_api_objects)
        {
            self.spawn(sync::sync_pod_volumes(self.node.clone(), pod_updates, self.pod_dir.clone()));
        }
    }

    pub(super) fn has_volume(&self, is_of_kind: fn(&Volume) -> bool) -> bool {
        self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(is_of_kind)
    }

    pub(super) fn mount_volumes(&mut self) {
        let (node, pod, dir) = (self.node.clone(), self.pod.clone(), self.pod_dir.clone());
        let (task_results, is_dir_missing) = (self.task_results.clone(), self.is_exposed_dir_missing);
        self.spawn_task(async move {
            let (host_ip, started_at) = (node.host_ip(), Instant::now());
            let result = volume_mounter(&node, &pod, &dir, &host_ip).mount_all().await;
            node.counters.observe_volume_mount(result.is_ok(), started_at);
            node.counters.observe_pod_operation(PodOperation::Create, started_at);
            // Velero restores files as soon as the pod's first init container runs.
            if result.is_ok()
                && (is_dir_missing
                    || exposed_mounts::expose_volumes(&node, &pod, &dir).boxed().await.is_err())
            {
                // Sending fails only if the worker has ended.
                let _ = task_results.send(TaskResult::VolumesNotExposed);
            }
            StateMachineEvent::VolumesMounted(result.map_err(|error| ErrorMessage::new(&error)))
        });
    }

    pub(super) fn expose_volumes_in_background(&mut self) {
        let (node, pod, dir) = (self.node.clone(), self.pod.clone(), self.pod_dir.clone());
        let task = exposed_mounts::expose_volumes_with_retries(node, pod, dir, self.is_exposed_dir_missing);
        self.exposure_task = Some(self.spawn(task));
    }
}
