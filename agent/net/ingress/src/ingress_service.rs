//! The Service `kube-system/ingress`, at which tunnels and other pods reach all sites.
//!
//! Its endpoints are the addresses of the nodes in the pod network. With their other addresses, the ingress would see a
//! node instead of the pod, and lists of allowed networks would take the visitors of a tunnel for clients in the LAN.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use api_client::endpoint_slice::SERVICE_NAME_LABEL;
use api_client::node::is_node_ready;
use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiError, ResourceApi, convert_json};
use futures::stream::BoxStream;
use ingress_server::IngressPorts;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::ResourceExt;
use resources::rules::ingress_service::{
    INGRESS_LABEL, INGRESS_NAMESPACE, INGRESS_SERVICE_NAME, has_ingress_service_name, is_ingress_service,
};
use resources::rules::pod_gateways::pod_gateway_addresses;
use serde_json::{Value, json};

use crate::EVENT_COMPONENT;
use crate::watches::watched_store::start_watch;

pub(crate) fn ipv4_pod_gateway(node: &Node) -> Option<Ipv4Addr> {
    pod_gateway_addresses(node).find_map(|address| match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    })
}

pub(crate) struct IngressServiceWriter {
    slice: ObjectStore<EndpointSlice>,
    ports: IngressPorts,
}

impl IngressServiceWriter {
    /// The stream yields an item after each change of the EndpointSlice.
    pub fn start(client: &ApiClient, ports: IngressPorts) -> (Self, BoxStream<'static, ()>) {
        let api = ResourceApi::namespaced(client.clone(), INGRESS_NAMESPACE);
        let (slice, changes) = start_watch(
            ListWatch::new(api).with_field_selector(&format!("metadata.name={INGRESS_SERVICE_NAME}")),
        );
        (Self { slice, ports }, changes)
    }

    /// Creates the Service if it is missing, and updates its endpoints. Users can change the Service. One that they have
    /// created with the same name is left alone.
    pub async fn update(
        &self,
        client: &ApiClient,
        services: &[Arc<Service>],
        nodes: &[Arc<Node>],
    ) -> Result<(), ApiError> {
        let Some(service) = services.iter().find(|service| has_ingress_service_name(service)) else {
            let service: Service =
                convert_json(&new_service(self.ports)).map_err(ApiError::InvalidResponse)?;
            return ResourceApi::namespaced(client.clone(), INGRESS_NAMESPACE)
                .create(&service)
                .await
                .map(drop);
        };
        if !self.slice.is_ready() || !is_ingress_service(service) {
            return Ok(());
        }
        let mut slice: EndpointSlice =
            convert_json(&new_slice(service, nodes, self.ports)).map_err(ApiError::InvalidResponse)?;
        let api = ResourceApi::namespaced(client.clone(), INGRESS_NAMESPACE);
        let Some(current) = self.slice.state().pop() else { return api.create(&slice).await.map(drop) };
        if has_same_content(&current, &slice) {
            return Ok(());
        }
        slice.metadata.resource_version = current.resource_version();
        api.replace(INGRESS_SERVICE_NAME, &slice).await.map(drop)
    }
}

fn new_service(ports: IngressPorts) -> Value {
    json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": INGRESS_NAMESPACE, "name": INGRESS_SERVICE_NAME, "labels": {INGRESS_LABEL.0: INGRESS_LABEL.1}},
        "spec": {"ipFamilies": ["IPv4"], "ports": [
            {"name": "http", "port": 80, "targetPort": ports.http},
            {"name": "https", "port": 443, "targetPort": ports.https}]}})
}

fn new_slice(service: &Service, nodes: &[Arc<Node>], ports: IngressPorts) -> Value {
    let ready_nodes = nodes.iter().filter(|node| is_node_ready(node));
    let mut nodes: Vec<_> =
        ready_nodes.filter_map(|node| Some((ipv4_pod_gateway(node)?, node.name_any()))).collect();
    nodes.sort();
    // With the hints, pods use the ingress of their own node.
    let endpoints = nodes.iter().map(|(address, name)| {
        json!({"addresses": [address], "conditions": {"ready": true}, "nodeName": name,
            "hints": {"forNodes": [{"name": name}]}})
    });
    let labels = json!({SERVICE_NAME_LABEL: INGRESS_SERVICE_NAME, "endpointslice.kubernetes.io/managed-by": EVENT_COMPONENT});
    let owner = json!({"apiVersion": "v1", "kind": "Service", "name": INGRESS_SERVICE_NAME, "uid": service.metadata.uid});
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": INGRESS_NAMESPACE, "name": INGRESS_SERVICE_NAME, "labels": labels, "ownerReferences": [owner]},
        "addressType": "IPv4",
        "endpoints": endpoints.collect::<Vec<_>>(),
        "ports": [{"name": "http", "protocol": "TCP", "port": ports.http},
            {"name": "https", "protocol": "TCP", "port": ports.https}]})
}

fn has_same_content(a: &EndpointSlice, b: &EndpointSlice) -> bool {
    a.endpoints.iter().flatten().eq(b.endpoints.iter().flatten())
        && a.ports == b.ports
        && a.owner_references() == b.owner_references()
}
