//! Watches the Secrets that routes need, and no others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::routing::namespaced_name::NamespacedName;
use crate::translate::routing_builder::{SecretSource, SecretState};
use crate::watches::watched_store::start_watch;

pub(crate) struct SecretWatches {
    client: ApiClient,
    watches: BTreeMap<NamespacedName, (ObjectStore<Secret>, AbortOnDropHandle<()>)>,
    changes: Arc<Notify>,
}

impl SecretWatches {
    pub fn new(client: ApiClient) -> Self {
        Self { client, watches: BTreeMap::new(), changes: Arc::default() }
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

    /// Waits until a Secret has changed since the last call.
    pub async fn wait_for_change(&self) {
        self.changes.notified().await;
    }

    /// Whether the API has answered for all Secrets.
    pub fn are_ready(&self) -> bool {
        self.watches.values().all(|(store, _)| store.is_ready())
    }
}

impl SecretSource for SecretWatches {
    fn get_secret(&self, name: &NamespacedName) -> SecretState {
        match self.watches.get(name) {
            Some((store, _)) if store.is_ready() => {
                store.state().pop().map_or(SecretState::Missing, SecretState::Present)
            }
            _ => SecretState::Unknown,
        }
    }
}
