//! The finalizer of CustomResourceDefinitions: deletes the objects of a deleted definition, and then removes
//! the finalizer that keeps the definition.

use std::sync::Arc;

use api_client::{ApiClient, ResourceApi};
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
    kube_aggregator::pkg::apis::apiregistration::v1::APIService,
};
use kube_core::{
    ApiResource, DynamicObject, GroupVersionKind, PartialObjectMeta,
    params::{DeleteParams, ListParams, Preconditions},
};
use resources::custom::{CRD_CLEANUP_FINALIZER, CRD_GROUP};
use serde_json::Value;

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::Object;
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchAll, WatchMetadata};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome};
use crate::framework::write_error::ApiWriteError;

pub(crate) const CRD_KIND: &str = "CustomResourceDefinition";
/// Maximum number of objects in the response to one list request.
const PAGE_SIZE: u32 = 500;
const MAX_CONCURRENT_DELETES: usize = 16;

pub(crate) static CRD_FINALIZER_CONTROLLER: Controller = Controller {
    name: "crd-finalizer",
    reconcile: |_, name, cx| finalize_definition(name, cx),
    kind: None,
    owns: &[],
    watches: &[
        &WatchMetadata { group: CRD_GROUP, kind: CRD_KIND, map: deleted_definition },
        &WatchAll(definition_of_removed_object),
    ],
};

fn deleted_definition(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    let name = ObjectName::from_metadata(change.object);
    change.object.deletion_timestamp.is_some().then_some(name).into_iter().collect()
}

/// Returns the definition that may have waited for the removal of an object.
fn definition_of_removed_object(change: &ObjectChange<'_, Object>) -> Vec<ObjectName> {
    // Only the metadata of custom resources is cached.
    let &Object::Meta(kind, _) = change.object else { return Vec::new() };
    let kinds = change.cluster.kinds.as_ref().filter(|_| change.is_deleted);
    let name = kinds
        .and_then(|kinds| kinds.get(kind))
        .map(|info| format!("{}.{}", info.resource.plural, info.resource.group));
    let name = name.filter(|name| find_waiting_definition(change.cluster, name).is_some());
    name.map(|name| ObjectName::new("", &name)).into_iter().collect()
}

/// Returns a deleted definition that waits for the deletion of its objects.
fn find_waiting_definition<'a>(cluster: &'a ClusterState, name: &str) -> Option<&'a MetadataEntry> {
    let definitions = cluster.kinds.as_ref()?.find(&format!("{CRD_GROUP}/v1"), CRD_KIND)?;
    let definition = cluster.metadata.get_by_name(definitions, "", name)?;
    let is_waiting = definition.deleting && definition.finalizers.iter().any(|f| f == CRD_CLEANUP_FINALIZER);
    is_waiting.then_some(definition)
}

fn finalize_definition(name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(definition) = find_waiting_definition(cx.cluster, name) else {
        return ReconcileOutcome::default();
    };
    ReconcileOutcome::new(vec![
        ApiWrite::Perform(Arc::new(DeleteCustomResources {
            definition: name.to_owned(),
            uid: definition.uid.clone(),
        })),
        ApiWrite::remove_finalizer(definition, CRD_CLEANUP_FINALIZER),
    ])
}

/// Deletes all objects of a definition. Fails while finalizers keep some of them, so that the writes that
/// follow are skipped. The removal of each object causes another attempt.
#[derive(Debug)]
struct DeleteCustomResources {
    definition: String,
    /// The uid of the deleted definition. A new definition with its name keeps its objects.
    uid: String,
}

impl ReconcileAction for DeleteCustomResources {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(
            async move { delete_custom_resources(client, &self.definition, &self.uid).await.map(|()| None) },
        )
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let is_of_definition = |kind| {
            let resource = &api.kinds.get(kind).unwrap().resource;
            format!("{}.{}", resource.plural, resource.group) == self.definition
        };
        let has_objects = api.objects.keys().any(|(kind, _, _)| is_of_definition(*kind));
        if has_objects { Err((409, "StillExists")) } else { Ok(None) }
    }
}

/// Returns only the metadata of objects, which is enough to delete them.
type CustomResourceApi = ResourceApi<PartialObjectMeta<DynamicObject>>;

async fn delete_custom_resources(
    client: &ApiClient,
    definition: &str,
    uid: &str,
) -> Result<(), ApiWriteError> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(CRD_GROUP, "v1", CRD_KIND));
    let definitions: ResourceApi<DynamicObject> = ResourceApi::all_with(client.clone(), &kind);
    let definition_object = definitions.get_opt(definition).await.map_err(ApiWriteError::Api)?;
    let definition_object = definition_object.filter(|object| object.metadata.uid.as_deref() == Some(uid));
    let Some(resource) = definition_object.and_then(|object| served_resource(&object.data["spec"])) else {
        return Ok(());
    };
    if is_aggregated(client, &resource).await? {
        return Ok(());
    }
    let custom_resources: CustomResourceApi = ResourceApi::all_with(client.clone(), &resource);
    let mut page = ListParams::default().limit(PAGE_SIZE);
    loop {
        let object_list = match custom_resources.list(&page).await {
            Ok(list) => list,
            // The API does not serve this kind, for example because another definition already uses its name.
            Err(error) if error.status_code() == Some(404) => return Ok(()),
            Err(error) => return Err(ApiWriteError::Api(error)),
        };
        let mut objects: Vec<ObjectMeta> =
            object_list.items.into_iter().map(|object| object.metadata).collect();
        objects.retain(|object| object.deletion_timestamp.is_none());
        stream::iter(objects)
            .map(Ok)
            .try_for_each_concurrent(MAX_CONCURRENT_DELETES, |object| {
                delete_custom_resource(client, &resource, object)
            })
            .await?;
        match object_list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => break,
        }
    }
    let remaining =
        custom_resources.list(&ListParams::default().limit(1)).await.map_err(ApiWriteError::Api)?;
    match remaining.items.into_iter().next().and_then(|object| object.metadata.name) {
        Some(name) => Err(ApiWriteError::StillExists(format!("{}/{name}", resource.plural))),
        None => Ok(()),
    }
}

/// Whether an aggregated API server serves the group version. Its objects do not belong to the definition.
async fn is_aggregated(client: &ApiClient, resource: &ApiResource) -> Result<bool, ApiWriteError> {
    let api_services = ResourceApi::<APIService>::all(client.clone());
    let result = api_services.get_opt(&format!("{}.{}", resource.version, resource.group)).await;
    let spec = result.map_err(ApiWriteError::Api)?.and_then(|api_service| api_service.spec);
    Ok(spec.is_some_and(|spec| spec.service.is_some()))
}

async fn delete_custom_resource(
    client: &ApiClient,
    resource: &ApiResource,
    metadata: ObjectMeta,
) -> Result<(), ApiWriteError> {
    let api: CustomResourceApi = match &metadata.namespace {
        Some(namespace) => ResourceApi::namespaced_with(client.clone(), namespace, resource),
        None => ResourceApi::all_with(client.clone(), resource),
    };
    let params =
        DeleteParams::default().preconditions(Preconditions { uid: metadata.uid, resource_version: None });
    match api.delete(metadata.name.as_deref().unwrap_or_default(), &params).await {
        Err(error) if !matches!(error.status_code(), Some(404 | 409)) => Err(ApiWriteError::Api(error)),
        _ => Ok(()),
    }
}

/// Returns a served version of the kind that a definition describes. Prefers the version in which objects are
/// stored: the others may need a conversion webhook, which is often deleted before the definition.
fn served_resource(spec: &Value) -> Option<ApiResource> {
    let versions = || spec["versions"].as_array().into_iter().flatten().filter(|v| v["served"] == true);
    let version = versions().find(|version| version["storage"] == true).or_else(|| versions().next())?;
    let kind = GroupVersionKind::gvk(
        spec["group"].as_str()?,
        version["name"].as_str()?,
        spec["names"]["kind"].as_str()?,
    );
    Some(ApiResource::from_gvk_with_plural(&kind, spec["names"]["plural"].as_str()?))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::Full;
    use serde_json::json;

    use super::*;
    use crate::cache::kind::KindInfo;
    use crate::testing::ControllerFixture;

    #[test]
    fn definition_is_removed_after_its_last_object() {
        let mut fixture = ControllerFixture::new(&[&CRD_FINALIZER_CONTROLLER]);
        let definition = ApiResource::from_gvk(&GroupVersionKind::gvk(CRD_GROUP, "v1", CRD_KIND));
        let toy = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", "Toy"));
        fixture.sim.kinds.push(KindInfo { resource: definition, namespaced: false });
        fixture.sim.kinds.push(KindInfo { resource: toy, namespaced: true });
        fixture.change_leader();
        let definitions = fixture.sim.kinds.find("apiextensions.k8s.io/v1", CRD_KIND).unwrap();
        let toys = fixture.sim.kinds.find("example.com/v1", "Toy").unwrap();
        let metadata = json!({"name": "toys.example.com", "finalizers": [CRD_CLEANUP_FINALIZER],
            "deletionTimestamp": "2026-01-01T00:00:00Z"});
        fixture.sim.create(toys, json!({"metadata": {"name": "a", "namespace": "home"}})).unwrap();
        fixture.sim.create(definitions, json!({"metadata": metadata})).unwrap();
        fixture.deliver_changes(usize::MAX);
        assert!(fixture.reconcile_next(usize::MAX));
        let has_definition =
            |fixture: &ControllerFixture| fixture.sim.objects.keys().any(|(kind, _, _)| *kind == definitions);
        assert!(has_definition(&fixture));
        fixture.sim.remove(&(toys, "home".to_owned(), "a".to_owned()));
        fixture.reconcile_until_idle();
        assert!(!has_definition(&fixture));
    }

    #[tokio::test]
    async fn objects_of_a_new_definition_with_the_same_name_are_kept() {
        let client = ApiClient::new(tower::service_fn(|request: http::Request<Full<Bytes>>| async move {
            assert!(request.uri().path().ends_with("/toys.example.com"), "{request:?}");
            let definition = json!({"metadata": {"uid": "new"}, "spec": {"group": "example.com",
                "names": {"kind": "Toy", "plural": "toys"}, "versions": [{"name": "v1", "served": true}]}});
            Ok::<_, Infallible>(http::Response::new(Full::<Bytes>::from(definition.to_string())))
        }));
        delete_custom_resources(&client, "toys.example.com", "old").await.unwrap();
    }

    #[test]
    fn objects_are_deleted_in_their_storage_version_if_it_is_served() {
        let version = |name: &str, served: bool, storage: bool| json!({"name": name, "served": served, "storage": storage});
        let resource = |versions: Value| {
            let spec = json!({"group": "example.com", "names": {"kind": "Toy", "plural": "toys"}, "versions": versions});
            served_resource(&spec).map(|resource| resource.version)
        };
        let served_storage_version = json!([version("v2", true, false), version("v1", true, true)]);
        assert_eq!(resource(served_storage_version).as_deref(), Some("v1"));
        let unserved_storage_version = json!([version("v2", true, false), version("v1", false, true)]);
        assert_eq!(resource(unserved_storage_version).as_deref(), Some("v2"));
        assert_eq!(resource(json!([version("v1", false, true)])), None);
    }
}
