//! Watches this node's pods in the API, and runs one worker for each pod of the API and each static pod.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api_client::ResourceApi;
use api_client::pod::{is_mirror_pod, is_pod_finished};
use api_client::watch::{ListWatch, ObjectEvent};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Pod, Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::ResourceExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::pod::source::{CONFIG_SOURCE_ANNOTATION, is_static_pod};
use crate::pod::{recovery, worker};
use crate::static_pods;

/// Watches pods and services in the API, and runs these pods and the static ones, until shut down.
pub(crate) async fn run_pods(node: Arc<LocalNode>, shutdown: CancellationToken) {
    let watch = PodWatch { node, tasks: TaskTracker::new(), shutdown };
    if let Some(event_writer) = watch.node.take_event_writer_task() {
        watch.spawn_until_shutdown(event_writer);
        let api: ResourceApi<Service> = ResourceApi::all(watch.node.client.clone());
        let services = ListWatch::new(api)
            .report_health_to(&watch.node.config.watch_health, "services (kubelet)")
            .with_transform(trim_service);
        watch.spawn_until_shutdown(services.store_in(&watch.node.services).for_each(|()| async {}));
    }
    let static_pods = static_pods::run_static_pods(&watch.node, |pod| watch.update_pod(pod));
    tokio::join!(watch.watch_pods(), watch.shutdown.run_until_cancelled(static_pods));
    watch.tasks.close();
    watch.tasks.wait().await;
}

/// Removes what the environment variables of containers do not need. That is most of a service.
fn trim_service(service: &mut Service) {
    let Service { metadata, spec, .. } = std::mem::take(service);
    service.metadata =
        ObjectMeta { namespace: metadata.namespace, name: metadata.name, ..ObjectMeta::default() };
    service.spec = spec.map(|spec| ServiceSpec {
        cluster_ip: spec.cluster_ip,
        ports: spec.ports,
        ..ServiceSpec::default()
    });
}

struct PodWatch {
    node: Arc<LocalNode>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl PodWatch {
    fn spawn_until_shutdown(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(task));
    }

    async fn watch_pods(&self) {
        let api: ResourceApi<Pod> = ResourceApi::all(self.node.client.clone());
        let selector = format!("spec.nodeName={}", self.node.config.node_name);
        let mut objects = ListWatch::new(api)
            .with_field_selector(&selector)
            .report_health_to(&self.node.config.watch_health, "pods (kubelet)")
            .with_transform(prepare_api_pod);
        let mut listed_pods: HashMap<String, Pod> = HashMap::new();
        let mut is_first_list = true;
        while let Some(event) = self.shutdown.run_until_cancelled(objects.next()).await {
            match event {
                Err(_) => {}
                Ok(ObjectEvent::Init) => listed_pods.clear(),
                Ok(ObjectEvent::InitApply(pod)) => {
                    listed_pods.insert(pod.uid().unwrap_or_default(), pod);
                }
                Ok(ObjectEvent::InitDone) => {
                    if is_first_list && let Ok(revision) = objects.list_resource_version().parse() {
                        self.spawn_until_shutdown(record_existing_volumes(self.node.clone(), revision));
                    }
                    self.sync_pod_list(std::mem::take(&mut listed_pods), std::mem::take(&mut is_first_list));
                }
                Ok(ObjectEvent::Apply(pod)) if is_mirror_pod(&pod) => self.node.mirror_pods.insert(pod),
                Ok(ObjectEvent::Apply(pod)) => self.update_pod(Arc::new(pod)),
                Ok(ObjectEvent::Delete(pod)) if is_mirror_pod(&pod) => self.node.mirror_pods.remove(&pod),
                Ok(ObjectEvent::Delete(pod)) => self.node.handle_deleted_pod(&pod.uid().unwrap_or_default()),
            }
        }
    }

    /// Processes a complete list of pods. Removes all other pods of the node, including those from before a
    /// restart of the agent.
    fn sync_pod_list(&self, listed_pods: HashMap<String, Pod>, is_first_list: bool) {
        let mut known_pods = self.node.pods();
        known_pods.retain(|pod| !is_static_pod(pod));
        let known_uids: Vec<String> = known_pods.iter().filter_map(|pod| pod.uid()).collect();
        for uid in known_uids.iter().filter(|uid| !listed_pods.contains_key(*uid)) {
            self.node.handle_deleted_pod(uid);
        }
        let existing_uids: HashSet<String> = listed_pods.keys().cloned().chain(known_uids).collect();
        if is_first_list {
            let address = |pod: &Pod| Some((pod.uid()?, pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?));
            let unfinished_pods = listed_pods.values().filter(|pod| !is_pod_finished(pod));
            self.node.network.reserve_previous_addresses(unfinished_pods.filter_map(address).collect());
        }
        let (mirror_pods, mut pods): (Vec<Pod>, Vec<Pod>) =
            listed_pods.into_values().partition(is_mirror_pod);
        self.node.mirror_pods.replace_all(mirror_pods);
        let start_time = |pod: &Pod| pod.status.as_ref().and_then(|status| status.start_time.clone());
        pods.sort_by_key(|pod| {
            (start_time(pod).is_none(), start_time(pod), pod.metadata.creation_timestamp.clone())
        });
        for pod in pods {
            self.update_pod(Arc::new(pod));
        }
        self.node.mark_pods_listed();
        if is_first_list {
            self.spawn_until_shutdown(recovery::remove_orphaned_pods(self.node.clone(), existing_uids));
        }
    }

    /// Passes a pod to its worker, and starts the worker if there is none.
    fn update_pod(&self, pod: Arc<Pod>) {
        let Some(uid) = pod.uid().filter(|uid| !uid.is_empty()) else { return };
        let Some(updates) = self.node.update_pod(&pod) else { return };
        let span =
            tracing::debug_span!("pod", namespace = pod.namespace(), name = pod.metadata.name, uid = uid);
        let node = self.node.clone();
        let worker = async move {
            worker::run_pod_worker(node.clone(), pod, updates).await;
            node.remove_pod(&uid);
        };
        self.spawn_until_shutdown(worker.instrument(span));
    }
}

async fn record_existing_volumes(node: Arc<LocalNode>, revision: u64) {
    let volumes = node.local_volumes.directories.clone();
    if let Err(error) = sys::run_blocking(move || volumes.record_existing_volumes(revision)).await {
        tracing::warn!(error = %ErrorMessage::new(&error), "cannot record local volumes");
    }
}

fn prepare_api_pod(pod: &mut Pod) {
    // Only the kubelet decides which pods are static. Users could protect a pod from eviction otherwise.
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.remove(CONFIG_SOURCE_ANNOTATION);
    }
}
