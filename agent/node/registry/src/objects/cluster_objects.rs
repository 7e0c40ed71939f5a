//! The Kubernetes objects that the registry needs. The leader creates them when the registry is enabled.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use cluster::members::ClusterMember;
use http::{Request, header};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube_core::params::Patch;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::REGISTRY_PORT;
use crate::objects::host_names::list_node_hosts;
use crate::objects::image_repository::{API_GROUP, API_VERSION, KIND, PLURAL};
use crate::objects::settings::{
    NODE_HOSTS_KEY, RegistrySettings, SETTINGS_CONFIG_MAP, SETTINGS_NAMESPACE, follow_registry_settings,
    split_hosts,
};

/// Pause after a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The service account for pushing, and the role that allows it.
const PUSH_ACCOUNT: &str = "registry-push";
const SERVICE_NAME: &str = "registry";
/// The Service has a copy of the setting `nodeHosts`, because disabling the add-on deletes the settings and keeps the images.
const NODE_HOSTS_ANNOTATION: &str = "bramble.io/node-hosts";
/// Nodes report their addresses themselves, and must not be able to fill the ConfigMap.
const MAX_NODE_HOSTS: usize = 1000;

/// Keeps the registry's objects up to date with the settings and the cluster's members. Never returns.
pub async fn maintain_registry_objects(
    client: ApiClient,
    members: watch::Receiver<Arc<Vec<ClusterMember>>>,
    cluster_address: Option<IpAddr>,
) {
    let settings = watch::Sender::new(RegistrySettings::default());
    tokio::join!(
        follow_registry_settings(client.clone(), &settings),
        apply_objects_while_enabled(&client, settings.subscribe(), members, cluster_address),
    );
}

async fn apply_objects_while_enabled(
    client: &ApiClient,
    mut settings: watch::Receiver<RegistrySettings>,
    mut members: watch::Receiver<Arc<Vec<ClusterMember>>>,
    cluster_address: Option<IpAddr>,
) {
    // This fails when the leader's term ends.
    while settings.wait_for(|settings| settings.enabled).await.is_ok() {
        let current_members = members.borrow_and_update().clone();
        let apply = async {
            apply_objects(client, &current_members).await?;
            record_node_hosts(client, list_node_hosts(&current_members, cluster_address)).await
        };
        if let Err(error) = apply.await {
            tracing::warn!(%error, "cannot create the objects of the registry yet");
            sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::select! {
            _ = members.changed() => {}
            _ = settings.changed() => {}
        }
    }
}

/// Records the hosts while they exist, so that the images of pods keep their meaning however a node leaves.
async fn record_node_hosts(client: &ApiClient, current_hosts: Vec<String>) -> Result<(), ApiError> {
    let config_maps = ResourceApi::<ConfigMap>::namespaced(client.clone(), SETTINGS_NAMESPACE);
    let services = ResourceApi::<Service>::namespaced(client.clone(), SETTINGS_NAMESPACE);
    let Some(settings) = config_maps.get_opt(SETTINGS_CONFIG_MAP).await? else { return Ok(()) };
    let annotations = services.get(SERVICE_NAME).await?.metadata.annotations.unwrap_or_default();
    let recorded = settings.data.as_ref().and_then(|data| data.get(NODE_HOSTS_KEY));
    let mut hosts =
        split_hosts(recorded.or(annotations.get(NODE_HOSTS_ANNOTATION)).map_or("", String::as_str));
    for host in current_hosts {
        if !hosts.contains(&host) && hosts.len() < MAX_NODE_HOSTS {
            hosts.push(host);
        }
    }
    // A patch that changes nothing is not written.
    let (text, version) = (hosts.join(" "), &settings.metadata.resource_version);
    let patch = json!({"metadata": {"annotations": {NODE_HOSTS_ANNOTATION: text}}});
    services.patch(SERVICE_NAME, &Patch::Merge(patch)).await?;
    let patch = json!({"metadata": {"resourceVersion": version}, "data": {NODE_HOSTS_KEY: text}});
    config_maps.patch(SETTINGS_CONFIG_MAP, &Patch::Merge(patch)).await.map(drop)
}

async fn apply_objects(client: &ApiClient, members: &[ClusterMember]) -> Result<(), ApiError> {
    for (path, object) in registry_objects(members) {
        let request = Request::patch(format!("{path}?fieldManager=bramble-registry&force=true"))
            .header(header::CONTENT_TYPE, "application/apply-patch+yaml")
            .body(object.to_string().into_bytes());
        let request = request.map_err(|error| ApiError::Service(error.into()))?;
        let IgnoredAny = client.request(request).await?;
    }
    Ok(())
}

/// Returns the objects with their paths in the API. They are small, so all are applied after each change.
fn registry_objects(members: &[ClusterMember]) -> Vec<(String, Value)> {
    let namespaced = |api: &str, plural: &str, name: &str| {
        format!("/{api}/namespaces/{SETTINGS_NAMESPACE}/{plural}/{name}")
    };
    let metadata = |name: &str| json!({"name": name, "namespace": SETTINGS_NAMESPACE});
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let endpoints = members.iter().filter_map(|member| {
        let address = member.addresses.iter().find(|address| matches!(address, IpAddr::V4(_)))?;
        Some(json!({"addresses": [address], "nodeName": member.name, "conditions": {"ready": true}}))
    });
    let mut endpoint_slice_metadata = metadata(SERVICE_NAME);
    endpoint_slice_metadata["labels"] = json!({
        "kubernetes.io/service-name": SERVICE_NAME, "endpointslice.kubernetes.io/managed-by": "bramble-registry",
    });
    vec![
        (
            format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{PLURAL}.{API_GROUP}"),
            repository_definition(),
        ),
        (
            format!("{rbac}/clusterroles/{PUSH_ACCOUNT}"),
            json!({
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
                "metadata": {"name": PUSH_ACCOUNT},
                "rules": [{"apiGroups": [API_GROUP], "resources": [PLURAL], "verbs": ["get", "create", "delete"]}],
            }),
        ),
        (
            format!("{rbac}/clusterrolebindings/{PUSH_ACCOUNT}"),
            json!({
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
                "metadata": {"name": PUSH_ACCOUNT},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": PUSH_ACCOUNT},
                "subjects": [{"kind": "ServiceAccount", "name": PUSH_ACCOUNT, "namespace": SETTINGS_NAMESPACE}],
            }),
        ),
        (
            namespaced("api/v1", "serviceaccounts", PUSH_ACCOUNT),
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(PUSH_ACCOUNT)}),
        ),
        (
            namespaced("api/v1", "services", SERVICE_NAME),
            json!({
                "apiVersion": "v1", "kind": "Service", "metadata": metadata(SERVICE_NAME),
                "spec": {
                    "ports": [{"name": "registry", "port": REGISTRY_PORT, "protocol": "TCP"}],
                    // The requests of an upload have to reach the same node.
                    "sessionAffinity": "ClientIP",
                },
            }),
        ),
        (
            namespaced("apis/discovery.k8s.io/v1", "endpointslices", SERVICE_NAME),
            json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": endpoint_slice_metadata,
                "addressType": "IPv4", "endpoints": endpoints.collect::<Vec<_>>(),
                "ports": [{"name": "registry", "port": REGISTRY_PORT, "protocol": "TCP"}],
            }),
        ),
    ]
}

fn repository_definition() -> Value {
    let strings = json!({"type": "array", "items": {"type": "string"}});
    let manifest = json!({
        "type": "object",
        "properties": {
            "mediaType": {"type": "string"},
            "size": {"type": "integer", "format": "int64"},
            "blobs": strings,
            "manifests": strings,
            "subject": {"type": "string"},
            "untaggedSince": {"type": "string", "format": "date-time"},
        },
    });
    let spec = json!({
        "type": "object",
        "required": ["repository"],
        "properties": {
            "repository": {"type": "string", "description": "The name in image references, such as team/app."},
            "tags": {
                "type": "object", "additionalProperties": {"type": "string"},
                "description": "The digests of manifests by tag.",
            },
            "manifests": {
                "type": "object", "additionalProperties": manifest,
                "description": "The manifests and indexes by digest, with the digests of the blobs that they need.",
            },
        },
    });
    let description = "A repository of the cluster's image registry. Deleting it deletes its images.";
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{PLURAL}.{API_GROUP}")},
        "spec": {
            "group": API_GROUP,
            "scope": "Cluster",
            "names": {"kind": KIND, "plural": PLURAL, "singular": "imagerepository", "shortNames": ["images"]},
            "versions": [{
                "name": API_VERSION, "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {
                    "type": "object", "description": description, "required": ["spec"], "properties": {"spec": spec},
                }},
                "additionalPrinterColumns": [
                    {"name": "Repository", "type": "string", "jsonPath": ".spec.repository"},
                    {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
                ],
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::new_member;
    use compatibility::recorded_interfaces;

    /// The recorded routes of the API server lack this kind, because it exists only with the registry.
    #[test]
    fn repositories_keep_their_path_in_the_api() {
        let definition = repository_definition();
        let spec = &definition["spec"];
        let is_v1 = |version: &Value| version["name"] == "v1" && version["served"] == true;
        let is_served = spec["group"] == "registry.bramble.io"
            && spec["names"]["plural"] == "imagerepositories"
            && spec["scope"] == "Cluster"
            && spec["versions"].as_array().unwrap().iter().any(is_v1);
        if !is_served {
            recorded_interfaces::fail_incompatible(
                "the API no longer serves /apis/registry.bramble.io/v1/imagerepositories",
            );
        }
    }

    #[test]
    fn endpoints_are_the_ipv4_addresses_of_all_nodes() {
        let members =
            [new_member("node1", &["fd00::1", "192.168.1.1"]), new_member("node2", &["192.168.1.2"])];
        let objects = registry_objects(&members);
        let (path, slice) = objects.last().unwrap();
        assert_eq!(path, "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices/registry");
        assert_eq!(slice["endpoints"][0]["addresses"][0], "192.168.1.1");
        assert_eq!(slice["endpoints"][1]["nodeName"], "node2");
        // Each path ends with the object's name.
        for (path, object) in &objects {
            assert!(path.ends_with(&format!("/{}", object["metadata"]["name"].as_str().unwrap())), "{path}");
        }
    }
}
