//! Creates the Service `kube-dns`, through whose name or cluster IP applications find the cluster's DNS server.
//!
//! The Service only publishes the address. Each node's DNS server listens there, and service proxies leave it alone.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::{ApiBootstrapError, ensure_object};
use crate::verbs::ResourceVerbs;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-dns";
/// Distinguishes this Service from one that a user has created.
const BUILTIN_LABEL: &str = "bramble.io/builtin";

/// Creates the Service and its Endpoints if they are missing. A user's Service of this name gets no Endpoints.
pub(super) async fn ensure_dns_service(
    verbs: &ResourceVerbs,
    address: IpAddr,
) -> Result<(), ApiBootstrapError> {
    let read_service = || verbs.storage().get_object("", "services", NAMESPACE, NAME);
    let ports = json!([{"name": "dns", "protocol": "UDP", "port": 53}, {"name": "dns-tcp", "protocol": "TCP", "port": 53}]);
    let metadata =
        json!({"name": NAME, "namespace": NAMESPACE, "labels": {"k8s-app": NAME, (BUILTIN_LABEL): "true"}});
    if read_service().is_none() {
        // Another Service may have requested the address. The name of a headless Service resolves to its endpoint.
        let cluster_ip = if verbs.is_cluster_ip_allocated(address) { json!("None") } else { json!(address) };
        let service = json!({"metadata": metadata, "spec": {"clusterIP": cluster_ip, "ports": ports}});
        ensure_object(verbs, "", "services", Some(NAMESPACE), service).await?;
    }
    if !read_service().is_some_and(|service| leads_to_builtin_dns(&service)) {
        return Ok(());
    }
    let endpoints =
        json!({"metadata": metadata, "subsets": [{"addresses": [{"ip": address}], "ports": ports}]});
    ensure_object(verbs, "", "endpoints", Some(NAMESPACE), endpoints).await
}

/// `kubectl apply` with a user's own Service keeps the label, but adds a selector.
fn leads_to_builtin_dns(service: &Value) -> bool {
    service["metadata"]["labels"][BUILTIN_LABEL] == "true" && service["spec"]["selector"].is_null()
}
