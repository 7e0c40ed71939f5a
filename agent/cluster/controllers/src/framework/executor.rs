//! Executes the writes of a reconcile through the API.

use api_client::{ApiClient, ApiError, ApiEvent, EventRecorder, ResourceApi, convert_json};
use futures::{StreamExt, TryStreamExt, stream};
use kube_core::{
    ApiResource, DynamicObject, PartialObjectMeta, Resource,
    params::{DeleteParams, ListParams, Patch, Preconditions, PropagationPolicy},
    request,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cache::cluster_state::Change;
use crate::cache::kind::{KindId, Kinds, Object};
use crate::framework::write::{ApiWrite, DeletionPropagation, TargetObject};
use crate::framework::write_error::ApiWriteError;

/// Maximum number of creates and deletes that run at the same time for one reconcile key.
const MAX_CONCURRENT_WRITES: usize = 16;
/// Maximum number of kinds that are searched for dependents at the same time.
const MAX_CONCURRENT_LISTS: usize = 4;
/// Maximum number of objects in the response to one list request.
const LIST_PAGE_SIZE: u32 = 200;

type MetadataApi = ResourceApi<PartialObjectMeta<DynamicObject>>;

#[derive(Clone)]
pub(crate) struct WriteExecutor {
    pub(crate) client: ApiClient,
    pub(crate) kinds: std::sync::Arc<Kinds>,
    pub(crate) events: EventRecorder,
}

impl WriteExecutor {
    /// Executes the writes in order until one fails. Also returns the changes from the API's responses, even
    /// if a write fails.
    pub(crate) async fn execute(&self, writes: Vec<ApiWrite>) -> (Vec<Change>, Result<(), ApiWriteError>) {
        let mut changes = Vec::new();
        let mut queue = writes.into_iter().peekable();
        while let Some(first) = queue.next() {
            let mut batch = vec![first];
            if can_run_concurrently(&batch[0]) {
                while let Some(next) = queue.next_if(can_run_concurrently) {
                    batch.push(next);
                }
            }
            let batch: Vec<ApiWrite> = batch.into_iter().map(|write| write.after_changes(&changes)).collect();
            let mut results = stream::iter(batch)
                .map(|write| self.execute_write(write))
                .buffer_unordered(MAX_CONCURRENT_WRITES);
            let mut first_error = None;
            while let Some(result) = results.next().await {
                match result {
                    Ok(change) => changes.extend(change),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            if let Some(error) = first_error {
                return (changes, Err(error));
            }
        }
        (changes, Ok(()))
    }

    async fn execute_write(&self, write: ApiWrite) -> Result<Option<Change>, ApiWriteError> {
        match write {
            ApiWrite::Create { object, success_event, failure_event } => {
                self.create_object(&object, success_event, failure_event).await
            }
            ApiWrite::CreateIfAbsent { kind, namespace, object } => {
                let api = self.resource_api(kind, &namespace)?;
                let body = convert_json(&object).map_err(ApiWriteError::InvalidJson)?;
                match api.create(&body).await.map_err(ApiWriteError::Api) {
                    Ok(response) => Ok(applied_change(kind, response)),
                    // The object already exists, and the watch delivers it.
                    Err(error) if error.is_conflict() => Ok(None),
                    Err(error) => Err(error),
                }
            }
            ApiWrite::Update { object, success_event } => {
                let (api, name, body) = self.prepare_request(&object)?;
                let response = api.replace(&name, &body).await.map_err(ApiWriteError::Api)?;
                self.record_event(success_event);
                Ok(applied_change(object.kind(), response))
            }
            ApiWrite::UpdateStatus { object } => self.replace_subresource("status", &object).await,
            ApiWrite::SetPodConditions { target, conditions } => {
                let api = self.resource_api(target.kind, &target.namespace)?;
                let patch = Patch::Merge(target.status_patch(&json!({"conditions": conditions})));
                let response = api.patch_status(&target.name, &patch).await.map_err(ApiWriteError::Api)?;
                Ok(applied_change(target.kind, response))
            }
            ApiWrite::FinalizeNamespace { object } => self.replace_subresource("finalize", &object).await,
            ApiWrite::Patch { target, patch, success_event } => {
                let api = self.resource_api(target.kind, &target.namespace)?;
                let patch = Patch::Merge(patch);
                let response = api.patch(&target.name, &patch).await.map_err(ApiWriteError::Api)?;
                self.record_event(success_event);
                Ok(applied_change(target.kind, response))
            }
            ApiWrite::EnsureFields { target, patch } => self.ensure_fields(&target, patch).await,
            ApiWrite::Delete { target, grace_seconds, propagation, success_event, failure_event } => {
                self.delete_object(target, grace_seconds, propagation, success_event, failure_event).await
            }
            ApiWrite::DeletePod { target, status, grace_seconds, success_event } => {
                let target = self.patch_pod_status(target, status).await?;
                self.delete_object(
                    target,
                    grace_seconds,
                    DeletionPropagation::Background,
                    success_event,
                    None,
                )
                .await
            }
            ApiWrite::RequireAbsent { target } => {
                let exists = self.exists(&target.clone().in_any_version()).await?;
                if exists { Err(ApiWriteError::OutdatedCache(target.name)) } else { Ok(None) }
            }
            ApiWrite::RequireUnchanged { target } => {
                let is_unchanged = self.exists(&target).await?;
                if is_unchanged { Ok(None) } else { Err(ApiWriteError::OutdatedCache(target.name)) }
            }
            ApiWrite::RequireForegroundDeletion { owner } => {
                let api: MetadataApi = self.typed_api(owner.kind, &owner.namespace)?;
                let object = api.get_opt(&owner.name).await.map_err(ApiWriteError::Api)?;
                let is_waiting =
                    object.is_some_and(|object| owner.is_in_foreground_deletion(&object.metadata));
                if is_waiting { Ok(None) } else { Err(ApiWriteError::OutdatedCache(owner.name)) }
            }
            ApiWrite::RequireNoDependents { owner } => {
                self.require_no_dependents(&owner).await.map(|()| None)
            }
            ApiWrite::DeleteVolumeData { node, volume } => {
                let path = format!("/api/v1/nodes/{node}/proxy/volumes/{volume}");
                let request = http::Request::delete(path).body(Vec::new());
                let request = request
                    .map_err(|error| ApiWriteError::Api(request::Error::BuildRequest(error).into()))?;
                self.client.request_bytes(request).await.map_err(ApiWriteError::Api)?;
                Ok(None)
            }
            ApiWrite::RecordEvent(event) => {
                self.record_event(Some(event));
                Ok(None)
            }
            ApiWrite::Perform(action) => match action.perform(&self.client).await? {
                Some(write) => Box::pin(self.execute_write(write)).await,
                None => Ok(None),
            },
        }
    }

    async fn create_object(
        &self,
        object: &Object,
        success_event: Option<ApiEvent>,
        failure_event: Option<ApiEvent>,
    ) -> Result<Option<Change>, ApiWriteError> {
        let (api, _, body) = self.prepare_request(object)?;
        match api.create(&body).await.map_err(ApiWriteError::Api) {
            Ok(response) => {
                self.record_event(success_event);
                Ok(applied_change(object.kind(), response))
            }
            Err(error) => {
                self.record_failure_event(failure_event, &error);
                Err(error)
            }
        }
    }

    async fn replace_subresource(
        &self,
        subresource: &str,
        object: &Object,
    ) -> Result<Option<Change>, ApiWriteError> {
        let (api, name, body) = self.prepare_request(object)?;
        let response =
            api.replace_subresource(subresource, &name, &body).await.map_err(ApiWriteError::Api)?;
        Ok(applied_change(object.kind(), response))
    }

    async fn ensure_fields(
        &self,
        target: &TargetObject,
        patch: Value,
    ) -> Result<Option<Change>, ApiWriteError> {
        let api = self.resource_api(target.kind, &target.namespace)?;
        // If the object is gone, the watch reports that.
        let Some(object) = api.get_opt(&target.name).await.map_err(ApiWriteError::Api)? else {
            return Ok(None);
        };
        if contains_fields(&serde_json::to_value(&object).map_err(ApiWriteError::InvalidJson)?, &patch) {
            return Ok(None);
        }
        let patch = Patch::Merge(patch);
        let response = api.patch(&target.name, &patch).await.map_err(ApiWriteError::Api)?;
        Ok(applied_change(target.kind, response))
    }

    async fn delete_object(
        &self,
        target: TargetObject,
        grace_seconds: Option<u32>,
        propagation: DeletionPropagation,
        success_event: Option<ApiEvent>,
        failure_event: Option<ApiEvent>,
    ) -> Result<Option<Change>, ApiWriteError> {
        let api = self.resource_api(target.kind, &target.namespace)?;
        let params = DeleteParams {
            grace_period_seconds: grace_seconds,
            propagation_policy: Some(match propagation {
                DeletionPropagation::Background => PropagationPolicy::Background,
                DeletionPropagation::Foreground => PropagationPolicy::Foreground,
                DeletionPropagation::Orphan => PropagationPolicy::Orphan,
            }),
            preconditions: Some(Preconditions {
                uid: Some(target.uid.clone()),
                resource_version: target.resource_version.clone(),
            }),
            ..DeleteParams::default()
        };
        match api.delete(&target.name, &params).await.map_err(ApiWriteError::Api) {
            Ok(_) => {
                self.record_event(success_event);
                Ok(Some(Change::DeleteAccepted { uid: target.uid }))
            }
            // The object has changed, so the controller has to decide again.
            Err(error) if error.is_conflict() && target.resource_version.is_some() => Err(error),
            // The object is gone, or a different object has its name. In both cases it has been deleted.
            Err(error) if matches!(error.status_code(), Some(404 | 409)) => {
                Ok(Some(Change::DeleteAccepted { uid: target.uid }))
            }
            Err(error) => {
                self.record_failure_event(failure_event, &error);
                Err(error)
            }
        }
    }

    /// Merges `status` into a pod's status. Conditions are merged by their type, because the kubelet may
    /// write other conditions at the same time. Returns the target of the deletion: a pod that has been marked as
    /// disrupted is deleted in any version.
    async fn patch_pod_status(
        &self,
        target: TargetObject,
        status: Value,
    ) -> Result<TargetObject, ApiWriteError> {
        if status.as_object().is_none_or(serde_json::Map::is_empty) {
            return Ok(target);
        }
        let api = self.resource_api(target.kind, &target.namespace)?;
        let patch = Patch::Strategic(target.status_patch(&status));
        match api.patch_status(&target.name, &patch).await {
            Err(error) if error.status_code() != Some(404) => Err(ApiWriteError::Api(error)),
            _ => Ok(target.in_any_version()),
        }
    }

    /// Asks the API whether it has an object that matches `target`.
    async fn exists(&self, target: &TargetObject) -> Result<bool, ApiWriteError> {
        let api: MetadataApi = self.typed_api(target.kind, &target.namespace)?;
        let object = api.get_opt(&target.name).await.map_err(ApiWriteError::Api)?;
        Ok(object.is_some_and(|o| {
            target.matches(o.metadata.uid.as_deref(), o.metadata.resource_version.as_deref())
        }))
    }

    /// Lists all kinds that can have this owner. The API has no index of owners.
    async fn require_no_dependents(&self, owner: &TargetObject) -> Result<(), ApiWriteError> {
        let kinds = stream::iter(0..self.kinds.len()).map(Ok);
        kinds
            .try_for_each_concurrent(MAX_CONCURRENT_LISTS, |id| {
                self.require_no_dependents_of_kind(owner, KindId(id))
            })
            .await
    }

    async fn require_no_dependents_of_kind(
        &self,
        owner: &TargetObject,
        kind: KindId,
    ) -> Result<(), ApiWriteError> {
        if !owner.namespace.is_empty() && self.kinds.get(kind).is_none_or(|info| !info.namespaced) {
            return Ok(());
        }
        let is_dependent = |object: &mut PartialObjectMeta<DynamicObject>| {
            object.metadata.owner_references.iter().flatten().any(|reference| reference.uid == owner.uid)
        };
        let api: MetadataApi = self.typed_api(kind, &owner.namespace)?;
        match any_object(&api, is_dependent).await {
            Ok(true) => Err(ApiWriteError::OutdatedCache(format!("a dependent of {}", owner.name))),
            // The API answers 404 for a kind that it no longer serves.
            Err(error) if error.status_code() != Some(404) => Err(ApiWriteError::Api(error)),
            _ => Ok(()),
        }
    }

    fn resource_api(
        &self,
        kind: KindId,
        namespace: &str,
    ) -> Result<ResourceApi<DynamicObject>, ApiWriteError> {
        self.typed_api(kind, namespace)
    }

    fn typed_api<K: Resource<DynamicType = ApiResource>>(
        &self,
        kind: KindId,
        namespace: &str,
    ) -> Result<ResourceApi<K>, ApiWriteError> {
        let info = self.kinds.get(kind).ok_or(ApiWriteError::UnknownKind(kind))?;
        Ok(if info.namespaced && !namespace.is_empty() {
            ResourceApi::namespaced_with(self.client.clone(), namespace, &info.resource)
        } else {
            ResourceApi::all_with(self.client.clone(), &info.resource)
        })
    }

    fn prepare_request(
        &self,
        object: &Object,
    ) -> Result<(ResourceApi<DynamicObject>, String, DynamicObject), ApiWriteError> {
        let meta = object.meta();
        let api = self.resource_api(object.kind(), meta.namespace.as_deref().unwrap_or_default())?;
        let body =
            convert_json(&object.to_json().unwrap_or(Value::Null)).map_err(ApiWriteError::InvalidJson)?;
        Ok((api, meta.name.clone().unwrap_or_default(), body))
    }

    fn record_event(&self, event: Option<ApiEvent>) {
        if let Some(event) = event {
            self.events.record(event);
        }
    }

    fn record_failure_event(&self, event: Option<ApiEvent>, error: &ApiWriteError) {
        self.record_event(event.map(|event| ApiEvent {
            message: format!("{}{}", event.message, error.display_message()),
            ..event
        }));
    }
}

/// Asks the API whether any of its objects satisfies `predicate`.
pub(crate) async fn any_object<K: Resource + Clone + DeserializeOwned>(
    api: &ResourceApi<K>,
    predicate: impl Fn(&mut K) -> bool,
) -> Result<bool, ApiError> {
    let mut page = ListParams::default().limit(LIST_PAGE_SIZE);
    loop {
        let mut list = api.list(&page).await?;
        if list.items.iter_mut().any(&predicate) {
            return Ok(true);
        }
        let Some(token) = list.metadata.continue_.filter(|token| !token.is_empty()) else { return Ok(false) };
        page = page.continue_token(&token);
    }
}

/// Whether an object already has all values of a merge patch.
fn contains_fields(object: &Value, patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields
            .iter()
            .all(|(name, patch)| object.get(name).is_some_and(|value| contains_fields(value, patch))),
        patch => object == patch,
    }
}

/// Whether a write may run at the same time as the previous and the next write.
fn can_run_concurrently(write: &ApiWrite) -> bool {
    matches!(
        write,
        ApiWrite::Create { .. }
            | ApiWrite::Delete { .. }
            | ApiWrite::DeletePod { .. }
            | ApiWrite::SetPodConditions { .. }
    )
}

fn applied_change(kind: KindId, response: DynamicObject) -> Option<Change> {
    Object::parse(kind, response).map(Change::Applied)
}
