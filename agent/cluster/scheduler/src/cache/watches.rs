//! Watches the objects that the scheduler caches.

use api_client::watch::{ListWatch, ObjectEvent, SharedWatch};
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::Pod;
use kube_core::Resource;
use serde::de::DeserializeOwned;
use tokio::{sync::mpsc, task::JoinSet};

use crate::cache::scheduler_cache::ClusterEvent;

/// Sends all changes to `sender`, until the returned tasks or the receiver are dropped.
pub(crate) fn start_watches(
    client: &ApiClient,
    mut pods: SharedWatch<Pod>,
    sender: mpsc::Sender<Box<ClusterEvent>>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(forward_events(client.clone(), ClusterEvent::Node, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::Service, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::PodDisruptionBudget, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::PersistentVolumeClaim, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::PersistentVolume, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::StorageClass, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::CsiDriver, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::CsiNode, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::CsiStorageCapacity, sender.clone()));
    tasks.spawn(forward_events(client.clone(), ClusterEvent::Namespace, sender.clone()));
    tasks.spawn(async move {
        while let Some(event) = pods.next().await {
            if sender.send(Box::new(ClusterEvent::Pod(event))).await.is_err() {
                return;
            }
        }
    });
    tasks
}

async fn forward_events<K>(
    client: ApiClient,
    to_cluster_event: fn(ObjectEvent<K>) -> ClusterEvent,
    sender: mpsc::Sender<Box<ClusterEvent>>,
) where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Send + 'static,
{
    let mut objects = ListWatch::new(ResourceApi::all(client));
    loop {
        if let Ok(event) = objects.next().await
            && sender.send(Box::new(to_cluster_event(event))).await.is_err()
        {
            return;
        }
    }
}
