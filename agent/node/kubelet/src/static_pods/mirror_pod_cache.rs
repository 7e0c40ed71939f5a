//! The mirror pods of this node, as its watch of the API delivers them.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::state_machine::pod_settings::namespaced_name;

/// The mirror pods of this node in the API, by `namespace/name`. `None` until the API has sent a complete list.
#[derive(Default)]
pub struct MirrorPods(watch::Sender<Option<HashMap<String, Arc<Pod>>>>);

impl MirrorPods {
    pub fn replace_all(&self, pods: Vec<Pod>) {
        let pods = pods.into_iter().map(|pod| (namespaced_name(&pod), Arc::new(pod)));
        self.0.send_replace(Some(pods.collect()));
    }

    pub fn insert(&self, pod: Pod) {
        self.0.send_modify(|pods| {
            pods.get_or_insert_default().insert(namespaced_name(&pod), Arc::new(pod));
        });
    }

    pub fn remove(&self, pod: &Pod) {
        self.0.send_modify(|pods| {
            pods.get_or_insert_default().remove(&namespaced_name(pod));
        });
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<HashMap<String, Arc<Pod>>>> {
        self.0.subscribe()
    }

    pub async fn wait_until_listed(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(Option::is_some).await;
    }
}
