//! The kinds that every cluster has in addition to those of Kubernetes: HelmChart and HelmChartConfig.

use api_client::{ApiClient, ApiError, ResourceApi};
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};

use crate::inventory::hex_digest;
use crate::parser::parse_manifest;
use crate::source::FIELD_MANAGER;

const HELM_DEFINITIONS: &str = include_str!("helm_definitions.yaml");
/// The checksum of the definition that was applied last. Most changes of the leader therefore write nothing.
const CHECKSUM_ANNOTATION: &str = "bramble.io/checksum";

/// Creates or updates the CustomResourceDefinitions of the built-in controllers.
pub async fn apply_builtin_definitions(client: &ApiClient) -> Result<(), ApiError> {
    let kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    let definitions: ResourceApi<DynamicObject> =
        ResourceApi::all_with(client.clone(), &ApiResource::from_gvk(&kind));
    let checksum = hex_digest(HELM_DEFINITIONS);
    // The file is part of this program, and a test reads it.
    for mut object in parse_manifest(HELM_DEFINITIONS).unwrap_or_default() {
        let name = &object.id.name;
        let existing_object = definitions.get_opt(name).await?;
        let annotations = existing_object.and_then(|object| object.metadata.annotations);
        if annotations.is_some_and(|map| map.get(CHECKSUM_ANNOTATION) == Some(&checksum)) {
            continue;
        }
        object.content["metadata"]["annotations"][CHECKSUM_ANNOTATION] = checksum.as_str().into();
        definitions.apply(name, FIELD_MANAGER, &object.content).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_valid() {
        let objects = parse_manifest(HELM_DEFINITIONS).unwrap();
        let names: Vec<&str> = objects.iter().map(|object| object.id.name.as_str()).collect();
        assert_eq!(names, ["helmcharts.helm.cattle.io", "helmchartconfigs.helm.cattle.io"]);
    }
}
