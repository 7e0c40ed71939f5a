//! The storage layer: reads objects from the two key-value stores, finds the kinds that this server serves,
//! and converts objects between the versions of a kind.

mod authorization_data;
mod conversion;
mod kinds;
mod record;
mod record_cache;
mod review_kinds;
mod traefik_secrets;
mod write_limits;

pub(crate) use conversion::{needs_conversion, stored_api_version};
pub(crate) use kinds::{APISERVICE_GROUP, APISERVICE_PLURAL, is_custom_resource_definition};
pub use record::csr_storage_key;
pub(crate) use record::{
    RESOURCE_VERSION_OVERHEAD, decode_record, decode_record_at, decode_without_managed_fields, encode_object,
    is_stored_as_served, json_string_finder, storage_key, storage_prefix, write_metadata_json,
    write_partial_object, write_record_json,
};
pub(crate) use record_cache::RecordCache;
pub(crate) use review_kinds::{BINDINGS_RESOURCE, REVIEWS, ReviewKind, review_descriptors};
pub use write_limits::CONTROLLER_USER;
pub(crate) use write_limits::{WriteKind, is_system_user};

use crate::request::{RequestContext, record_change};
use crate::status::{Result, Status};
use crate::webhook_client::{ServiceObjects, WebhookClient};
use kinds::CustomKinds;
use resources::KindDescriptor;
use serde_json::Value;
use std::sync::Arc;
use store::{CommitError, Kv, KvRecord, KvWrite, Revision};
use write_limits::WriteLimits;

/// The stored objects of all kinds.
pub(crate) struct ObjectStorage {
    /// The replicated store.
    durable: Arc<dyn Kv>,
    /// The leader's memory, which contains kinds such as Leases.
    volatile: Arc<dyn Kv>,
    durable_limits: WriteLimits,
    volatile_limits: WriteLimits,
    custom_kinds: CustomKinds,
    /// Calls conversion webhooks.
    webhook_client: Arc<WebhookClient>,
}

impl ObjectStorage {
    pub fn new(durable: Arc<dyn Kv>, volatile: Arc<dyn Kv>, webhook_client: Arc<WebhookClient>) -> Self {
        Self {
            durable,
            volatile,
            durable_limits: WriteLimits::new("the cluster's objects"),
            volatile_limits: WriteLimits::new("Leases"),
            custom_kinds: CustomKinds::default(),
            webhook_client,
        }
    }

    /// Returns the replicated store. It also contains what no API path reaches, such as keys and allocations.
    pub fn durable(&self) -> &dyn Kv {
        self.durable.as_ref()
    }

    /// Returns the store for objects of this kind: the replicated one or the leader's memory.
    pub fn store_for_kind(&self, kind: &KindDescriptor) -> &dyn Kv {
        if kind.memory_only { self.volatile.as_ref() } else { self.durable.as_ref() }
    }

    /// Applies the writes of a request to the store for its kind, in one transaction, if there is room for them.
    pub async fn commit(
        &self,
        context: &RequestContext,
        change: WriteKind,
        writes: Vec<KvWrite>,
    ) -> std::result::Result<Revision, CommitError> {
        let kind = &context.target.kind;
        let limits = if kind.memory_only { &self.volatile_limits } else { &self.durable_limits };
        limits.commit(self.store_for_kind(kind), context, change, writes).await.inspect(|_| record_change())
    }

    /// Reads several objects from the store for this kind. Secrets are decrypted, which would delay other
    /// requests if there are many. So another thread reads them.
    pub async fn read_store<T: Send + 'static>(
        &self,
        kind: &KindDescriptor,
        read: impl FnOnce(&dyn Kv) -> T + Send + 'static,
    ) -> Result<T> {
        if !kind.group.is_empty() || kind.plural != "secrets" {
            return Ok(read(self.store_for_kind(kind)));
        }
        let durable = Arc::clone(&self.durable);
        tokio::task::spawn_blocking(move || read(&*durable)).await.map_err(Status::internal_error)
    }

    pub fn get_record(&self, kind: &KindDescriptor, namespace: Option<&str>, name: &str) -> Result<KvRecord> {
        self.store_for_kind(kind)
            .get(&storage_key(kind, namespace, name))
            .ok_or_else(|| Status::not_found(kind, name))
    }

    /// Returns the size of an object's JSON, or 0 if it does not exist.
    pub fn stored_size(&self, kind: &KindDescriptor, namespace: Option<&str>, name: &str) -> usize {
        self.store_for_kind(kind)
            .get(&storage_key(kind, namespace, name))
            .map_or(0, |record| record.value.len())
    }

    /// Returns one object of a built-in kind without `managedFields`, or `None` if it does not exist or is unreadable.
    pub fn get_object(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Value> {
        let kind = resources::find_builtin_by_resource(group, "v1", plural)?;
        let key = storage_key(kind, Some(namespace).filter(|n| !n.is_empty()), name);
        decode_without_managed_fields(kind, self.store_for_kind(kind).get(&key)?).ok()
    }

    /// Returns all objects of a built-in kind, for decisions of the server itself. Unreadable ones are left
    /// out, and so are `managedFields`.
    pub fn list_objects(&self, group: &str, plural: &str, namespace: &str) -> Vec<Value> {
        let Some(kind) = resources::find_builtin_by_resource(group, "v1", plural) else { return Vec::new() };
        self.list_objects_of_kind(kind, namespace)
    }

    /// Like `list_objects`, but only the objects whose stored JSON contains this text.
    pub fn list_objects_with_text(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        text: &str,
    ) -> Vec<Value> {
        let Some(kind) = resources::find_builtin_by_resource(group, "v1", plural) else { return Vec::new() };
        self.decode_objects_if(kind, namespace, |json| memchr::memmem::find(json, text.as_bytes()).is_some())
            .collect()
    }

    /// Like `list_objects`, but also for custom kinds.
    pub fn list_objects_of_kind(&self, kind: &KindDescriptor, namespace: &str) -> Vec<Value> {
        self.decode_objects_if(kind, namespace, |_| true).collect()
    }

    /// Decodes only the objects whose stored JSON passes a test. A search in the text is much faster than decoding.
    fn decode_objects_if(
        &self,
        kind: &KindDescriptor,
        namespace: &str,
        may_match: impl Fn(&[u8]) -> bool,
    ) -> impl Iterator<Item = Value> {
        let prefix = storage_prefix(kind, Some(namespace).filter(|n| !n.is_empty()));
        let records = self.store_for_kind(kind).list(&prefix, None, 0).records.into_iter();
        records
            .filter(move |record| may_match(&record.value))
            .filter_map(move |record| decode_without_managed_fields(kind, record).ok())
    }
}

impl ServiceObjects for ObjectStorage {
    fn get_service(&self, namespace: &str, name: &str) -> Option<Value> {
        self.get_object("", "services", namespace, name)
    }

    fn list_endpoint_slices(&self, namespace: &str) -> Vec<Value> {
        self.list_objects("discovery.k8s.io", "endpointslices", namespace)
    }

    fn get_endpoints(&self, namespace: &str, name: &str) -> Option<Value> {
        self.get_object("", "endpoints", namespace, name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use resources::find_builtin_by_resource;
    use std::thread;
    use store::InMemoryKv;

    #[tokio::test]
    async fn secrets_are_read_outside_the_runtime() {
        let kv = || Arc::new(InMemoryKv::default());
        let storage = ObjectStorage::new(kv(), kv(), Arc::new(WebhookClient::new(0)));
        for (plural, is_read_here) in [("secrets", false), ("configmaps", true)] {
            let kind = find_builtin_by_resource("", "v1", plural).unwrap();
            let reader = storage.read_store(kind, |_| thread::current().id()).await.unwrap();
            assert_eq!(reader == thread::current().id(), is_read_here, "{plural}");
        }
    }
}
