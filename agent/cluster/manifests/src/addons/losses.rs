//! Finds what the user loses by disabling an add-on: claims, and the user's own objects. Those are deleted with the
//! add-on's namespace, or with the definition of their kind.

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList};
use kube_core::params::ListParams;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, PartialObjectMeta};

use super::Addon;
use crate::kind_resolver::{KindResolver, read_discovery};
use crate::object::ObjectId;

const CLAIM_KIND: &str = "PersistentVolumeClaim";

impl Addon {
    /// Returns the claims and the user's objects that [`Self::disable`] would delete. It changes nothing.
    pub async fn find_losses(&self, client: &ApiClient) -> Result<Vec<String>, ApiError> {
        let mut kinds = KindResolver::new(client.clone());
        let mut deleted_objects = Vec::new();
        for name in [self.name].into_iter().chain(self.former_name) {
            let source = self.source(client, name);
            for id in source.applied_objects().await?.into_iter().flatten() {
                if let Some(object) = kinds.find_object(&id).await?
                    && source.would_delete(&object.metadata).await?
                {
                    deleted_objects.push(id);
                }
            }
        }
        let contents = list_contents(client, &deleted_objects).await?;
        let users_objects = contents.iter().filter(|id| {
            !is_created_by_kubernetes(id) && !deleted_objects.iter().any(|own| own.is_same_object(id, true))
        });
        let claims = deleted_objects.iter().filter(|id| id.kind == CLAIM_KIND);
        let mut losses: Vec<&ObjectId> = claims.chain(users_objects).collect();
        losses.sort_by_key(|&id| (id.kind != CLAIM_KIND, &id.kind, &id.namespace, &id.name));
        Ok(losses.iter().map(ToString::to_string).collect())
    }
}

fn is_created_by_kubernetes(id: &ObjectId) -> bool {
    matches!(
        (id.kind.as_str(), id.name.as_str()),
        ("Event" | "Endpoints", _)
            | ("ServiceAccount", "default")
            | ("ConfigMap", "kube-root-ca.crt" | "bramble-home-ca.crt")
    )
}

/// Lists the objects of the namespaces and definitions among `parents`. An object with an owner is left out, unless it
/// is a claim.
async fn list_contents(client: &ApiClient, parents: &[ObjectId]) -> Result<Vec<ObjectId>, ApiError> {
    let names_of = |kind: &str| -> Vec<&str> {
        parents.iter().filter(|id| id.kind == kind).map(|id| id.name.as_str()).collect()
    };
    let (namespaces, definitions) = (names_of("Namespace"), names_of("CustomResourceDefinition"));
    let mut contents = Vec::new();
    for (resource, is_namespaced) in list_deletable_resources(client).await? {
        let mut apis: Vec<ResourceApi<PartialObjectMeta<DynamicObject>>> = Vec::new();
        if definitions.contains(&format!("{}.{}", resource.plural, resource.group).as_str()) {
            apis.push(ResourceApi::all_with(client.clone(), &resource));
        } else if is_namespaced {
            apis.extend(
                namespaces.iter().map(|name| ResourceApi::namespaced_with(client.clone(), name, &resource)),
            );
        }
        for api in apis {
            for PartialObjectMeta { metadata, .. } in api.list(&ListParams::default()).await?.items {
                if resource.kind == CLAIM_KIND || metadata.owner_references.unwrap_or_default().is_empty() {
                    contents.push(ObjectId {
                        api_version: resource.api_version.clone(),
                        kind: resource.kind.clone(),
                        namespace: metadata.namespace.unwrap_or_default(),
                        name: metadata.name.unwrap_or_default(),
                    });
                }
            }
        }
    }
    Ok(contents)
}

/// Returns each resource in one of its versions, and whether it is namespaced.
async fn list_deletable_resources(client: &ApiClient) -> Result<Vec<(ApiResource, bool)>, ApiError> {
    let mut paths = vec!["/api/v1".to_owned()];
    for group in read_discovery::<APIGroupList>(client, "/apis").await?.groups {
        paths.extend(group.versions.iter().map(|version| format!("/apis/{}", version.group_version)));
    }
    let mut resources: Vec<(ApiResource, bool)> = Vec::new();
    for path in paths {
        let list: APIResourceList = read_discovery(client, &path).await?;
        let (group, version) = list.group_version.split_once('/').unwrap_or(("", &list.group_version));
        for resource in &list.resources {
            let is_known =
                resources.iter().any(|(known, _)| known.group == group && known.plural == resource.name);
            if !is_known
                && ["list", "delete"].iter().all(|verb| resource.verbs.iter().any(|other| other == verb))
            {
                let kind = GroupVersionKind::gvk(group, version, &resource.kind);
                resources
                    .push((ApiResource::from_gvk_with_plural(&kind, &resource.name), resource.namespaced));
            }
        }
    }
    Ok(resources)
}
