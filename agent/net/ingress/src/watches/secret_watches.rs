//! Watches the Secrets that routes need, and the ConfigMap in which the issuer lists its certificates and challenges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::watch::{ListWatch, ObjectEvent, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use certificate_rules::{CERTIFICATES_NAMESPACE, PUBLISHED_NAME, PublishedCertificates};
use futures::StreamExt;
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::translate::routing_builder::{SecretSource, SecretState};
use crate::watches::watched_store::start_watch;

/// `None` until the API has answered.
type PublishedSlot = Arc<Mutex<Option<Arc<PublishedCertificates>>>>;

pub(crate) struct SecretWatches {
    client: ApiClient,
    watches: BTreeMap<NamespacedName, (ObjectStore<Secret>, AbortOnDropHandle<()>)>,
    published: PublishedSlot,
    _published_watch: AbortOnDropHandle<()>,
    changes: Arc<Notify>,
}

impl SecretWatches {
    pub fn new(client: ApiClient) -> Self {
        let (published, changes) = (PublishedSlot::default(), Arc::<Notify>::default());
        let watch = ListWatch::new(ResourceApi::namespaced(client.clone(), CERTIFICATES_NAMESPACE))
            .with_field_selector(&format!("metadata.name={PUBLISHED_NAME}"));
        let task =
            AbortOnDropHandle::new(tokio::spawn(follow_published(watch, published.clone(), changes.clone())));
        Self { client, watches: BTreeMap::new(), published, _published_watch: task, changes }
    }

    /// Watches exactly these Secrets.
    pub fn set_watched_secrets(&mut self, names: &BTreeSet<NamespacedName>) {
        self.watches.retain(|name, _| names.contains(name));
        for name in names {
            if self.watches.contains_key(name) {
                continue;
            }
            let api = ResourceApi::namespaced(self.client.clone(), &name.namespace);
            let watch = ListWatch::new(api).with_field_selector(&format!("metadata.name={}", name.name));
            let (store, mut store_changes) = start_watch(watch);
            let changes = self.changes.clone();
            let task = tokio::spawn(async move {
                while store_changes.next().await.is_some() {
                    changes.notify_one();
                }
            });
            self.watches.insert(name.clone(), (store, AbortOnDropHandle::new(task)));
        }
    }

    /// Waits until a Secret or the ConfigMap has changed since the last call.
    pub async fn wait_for_change(&self) {
        self.changes.notified().await;
    }
}

async fn follow_published(mut watch: ListWatch<ConfigMap>, published: PublishedSlot, changes: Arc<Notify>) {
    let mut listed = None;
    loop {
        let object = match watch.next().await {
            Ok(ObjectEvent::InitApply(object)) => {
                listed = Some(object);
                continue;
            }
            Ok(ObjectEvent::InitDone) => listed.take(),
            Ok(ObjectEvent::Apply(object)) => Some(object),
            Ok(ObjectEvent::Delete(_)) => None,
            Ok(ObjectEvent::Init) | Err(_) => continue,
        };
        let content = object.and_then(|object| PublishedCertificates::parse(&object.data?).ok());
        let mut current = published.lock();
        // Sites keep their shared certificates while the ConfigMap is deleted or damaged.
        let content = content.unwrap_or_else(|| PublishedCertificates {
            shared: current.as_ref().map(|known| known.shared.clone()).unwrap_or_default(),
            ..PublishedCertificates::default()
        });
        if current.as_deref() != Some(&content) {
            *current = Some(Arc::new(content));
            changes.notify_one();
        }
    }
}

impl SecretSource for SecretWatches {
    fn published_certificates(&self) -> Option<Arc<PublishedCertificates>> {
        self.published.lock().clone()
    }

    fn get_secret(&self, name: &NamespacedName) -> SecretState {
        match self.watches.get(name) {
            Some((store, _)) if store.is_ready() => {
                store.state().pop().map_or(SecretState::Missing, SecretState::Present)
            }
            _ => SecretState::Unknown,
        }
    }
}
