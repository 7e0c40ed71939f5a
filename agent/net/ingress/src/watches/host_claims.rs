//! Lists the host names in the objects that define routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;
use kube_core::ResourceExt;

use crate::translate::annotations::IngressAnnotations;
use crate::translate::gateway::routes::{is_parent, served_gateways};
use crate::translate::ingress_routes::www_counterpart;
use crate::translate::traefik::objects::TraefikKind;
use crate::translate::traefik::routes::hosts_of_ingress_route;
use crate::watches::object_watch::RouteObjects;

/// The hosts and wildcards of one object.
struct HostClaim {
    hosts: Vec<String>,
    namespace: String,
    is_served: bool,
}

/// Returns the namespace that may have the key for each host. The objects of other controllers count too.
///
/// A host of several namespaces has no owner. The age of the objects cannot decide, because a user can add any host to an
/// old object. A wildcard of several namespaces gets an empty owner, so that it still protects the hosts below it.
pub(crate) fn find_host_owners(objects: &RouteObjects) -> BTreeMap<String, String> {
    let mut owners = BTreeMap::new();
    for HostClaim { hosts, namespace, .. } in list_claims(objects) {
        for host in hosts.iter().filter(|host| !host.is_empty()) {
            let owner = owners.entry(host.to_lowercase()).or_insert_with(|| namespace.clone());
            if *owner != namespace {
                owner.clear();
            }
        }
    }
    owners.retain(|host, owner| !owner.is_empty() || host.starts_with('*'));
    owners
}

/// Returns the served hosts that end in `.local`.
pub(crate) fn find_local_hosts(objects: &RouteObjects) -> BTreeSet<String> {
    let served = list_claims(objects).into_iter().filter(|claim| claim.is_served);
    let hosts = served.flat_map(|claim| claim.hosts).map(|host| host.to_lowercase());
    hosts.filter(|host| matches!(host.rsplit_once('.'), Some((_, "local")))).collect()
}

fn list_claims(objects: &RouteObjects) -> Vec<HostClaim> {
    let mut claims = Vec::new();
    let unserved = objects.unserved_ingresses.iter().chain(&objects.other_ingresses);
    let served = objects.ingresses.iter().map(|ingress| (ingress, true));
    for (ingress, is_served) in served.chain(unserved.map(|ingress| (ingress, false))) {
        let namespace = ingress.namespace().unwrap_or_default();
        claims.push(HostClaim { hosts: hosts_of_ingress(ingress), namespace, is_served });
    }
    for route in objects.traefik.of_kind(TraefikKind::IngressRoute) {
        claims.push(HostClaim {
            hosts: hosts_of_ingress_route(route),
            namespace: route.name.namespace.clone(),
            is_served: objects
                .traefik
                .served_routes(&objects.classes)
                .any(|served| Arc::ptr_eq(served, route)),
        });
    }
    for gateway in &objects.gateways.gateways {
        // TLS ends at the Gateway, so the hosts of routes count for the Gateway's namespace.
        let routes = objects.gateways.http_routes.iter().chain(&objects.gateways.grpc_routes);
        let routes = routes
            .filter(|route| route.spec.parent_refs.iter().any(|parent| is_parent(parent, route, gateway)));
        let own_hosts = gateway.spec.listeners.iter().flat_map(|listener| &listener.hostname);
        claims.push(HostClaim {
            hosts: own_hosts.chain(routes.flat_map(|route| &route.spec.hostnames)).cloned().collect(),
            namespace: gateway.metadata.namespace.clone().unwrap_or_default(),
            is_served: served_gateways(&objects.gateways).any(|served| Arc::ptr_eq(served, gateway)),
        });
    }
    claims
}

fn hosts_of_ingress(ingress: &Ingress) -> Vec<String> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let annotations = IngressAnnotations::parse(ingress, None);
    let mut hosts = annotations.server_aliases;
    for host in spec.rules.iter().flatten().flat_map(|rule| &rule.host) {
        hosts.push(host.clone());
        hosts.extend(annotations.redirects_from_www.then(|| www_counterpart(host)));
    }
    hosts.extend(spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten()).cloned());
    hosts
}
