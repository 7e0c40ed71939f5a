//! Lists the addresses at which Ingresses, Gateways and load balancers serve users.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use problems::cluster_cache::ClusterCache;
use problems::machines::MachineCache;
use problems::rows::{HttpListener, HttpRouteRow, IngressRow, SiteAddress, SiteHost, SiteScheme};
use resources::rules::ingress_service::{INGRESS_NAMESPACE, INGRESS_SERVICE_NAME};
use serde::Serialize;

use super::problem_rows::FailingObjects;
use super::site_state::{SiteBackend, SiteObject, SiteState, judge_site};
use crate::filter::RowFilter;

const BUILT_IN_INGRESS_CLASS: &str = "bramble";

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct SiteLink {
    pub(crate) kind: &'static str,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The host, and the port unless it is the default.
    pub(crate) address: String,
    /// `None` if the port is not known to serve HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) url: Option<String>,
    pub(crate) state: SiteState,
}

/// Returns each address once, with the first object that has it and the state of all of them.
pub(super) fn collect_sites(
    cache: &ClusterCache,
    machines: &MachineCache,
    failing: &FailingObjects<'_>,
    filter: &RowFilter,
) -> Vec<SiteLink> {
    let (mut sites, mut indexes) = (Vec::<SiteLink>::new(), BTreeMap::<String, usize>::new());
    let host_faults = machines.object_faults().filter(|(_, fault)| fault.kind == "Host");
    let unannounced_hosts = Vec::from_iter(host_faults.filter_map(|(_, fault)| SiteHost::parse(&fault.name)));
    let mut add_sites = |object: SiteObject<'_>, addresses: &[SiteAddress]| {
        for site in addresses {
            let address = site.to_string();
            if !filter.matches_namespace(object.namespace) {
                continue;
            }
            let mut state = judge_site(&object, cache, machines, failing);
            if unannounced_hosts.contains(&site.host) {
                state = state.max(SiteState::NotAnnounced);
            }
            match indexes.entry(address.clone()) {
                Entry::Occupied(index) => {
                    sites[*index.get()].state = sites[*index.get()].state.combine(state)
                }
                Entry::Vacant(entry) => {
                    entry.insert(sites.len());
                    let (namespace, name) = (object.namespace.to_owned(), object.name.clone());
                    sites.push(SiteLink {
                        kind: object.kind,
                        namespace,
                        name,
                        address,
                        url: site.url(),
                        state,
                    });
                }
            }
        }
    };
    for ingress @ IngressRow { namespace, name, .. } in cache.ingresses.rows() {
        let backends = ingress.backends.iter().map(|backend| SiteBackend {
            namespace,
            service_name: &backend.service_name,
            port: Some(&backend.port),
        });
        let object = SiteObject { kind: "Ingress", namespace, name, backends: backends.collect() };
        add_sites(object, &ingress_addresses(ingress, cache));
    }
    for route @ HttpRouteRow { namespace, name, .. } in cache.http_routes.rows() {
        let services = route.backend_services.iter();
        let backends =
            services.map(|(namespace, service_name)| SiteBackend { namespace, service_name, port: None });
        let object = SiteObject { kind: "HTTPRoute", namespace, name, backends: backends.collect() };
        add_sites(object, &route_addresses(route, cache));
    }
    for service in cache.services.rows() {
        let (namespace, name) = (service.namespace.as_str(), &service.name);
        let backends = vec![SiteBackend { namespace, service_name: name, port: None }];
        add_sites(SiteObject { kind: "Service", namespace, name, backends }, &service.sites);
    }
    sites.retain(|site| filter.matches(&site.namespace, [&site.name, &site.address, site.state.text()]));
    sites
}

pub(crate) fn has_site_with_host(cache: &ClusterCache, host: &str) -> bool {
    let Some(host) = SiteHost::parse(host) else { return false };
    let has_host = |addresses: &[SiteAddress]| addresses.iter().any(|address| address.host == host);
    cache.ingresses.rows().any(|ingress| has_host(&ingress_addresses(ingress, cache)))
        || cache.http_routes.rows().any(|route| has_host(&route_addresses(route, cache)))
        || cache.services.rows().any(|service| has_host(&service.sites))
}

fn ingress_addresses(ingress: &IngressRow, cache: &ClusterCache) -> Vec<SiteAddress> {
    let is_built_in = ingress.class_name.as_deref().is_none_or(|name| name == BUILT_IN_INGRESS_CLASS);
    let slice = cache.endpoint_slices.get(INGRESS_NAMESPACE, INGRESS_SERVICE_NAME).filter(|_| is_built_in);
    let addresses = ingress.hosts.iter().map(|(host, scheme)| {
        let port = slice.and_then(|slice| match scheme {
            SiteScheme::Http => slice.http_port,
            SiteScheme::Https => slice.https_port,
        });
        SiteAddress { host: host.clone(), scheme: Some(*scheme), port: port.unwrap_or(scheme.default_port()) }
    });
    addresses.collect()
}

/// Returns one address for each host, with HTTPS if a listener has it.
fn route_addresses(route: &HttpRouteRow, cache: &ClusterCache) -> Vec<SiteAddress> {
    let mut addresses = Vec::new();
    for parent in &route.parents {
        let Some(gateway) = cache.gateways.get(&parent.namespace, &parent.name) else { continue };
        let is_selected = |listener: &&HttpListener| {
            parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
                && parent.port.is_none_or(|port| port == listener.port)
        };
        for listener in gateway.listeners.iter().filter(is_selected) {
            let (scheme, port) = (Some(listener.scheme), listener.port);
            let hosts = listener_hosts(listener, &route.hostnames, gateway.address.as_ref());
            addresses.extend(hosts.into_iter().map(|host| SiteAddress { host, scheme, port }));
        }
    }
    addresses.sort();
    addresses.dedup_by(|next, first| next.host == first.host);
    addresses
}

/// The hosts without a wildcard that both a listener and a route accept.
fn listener_hosts(
    listener: &HttpListener,
    route_names: &[String],
    address: Option<&SiteHost>,
) -> Vec<SiteHost> {
    if listener.hostname.is_none() && route_names.is_empty() {
        return address.into_iter().cloned().collect();
    }
    let is_accepted = |host: &SiteHost| {
        listener.hostname.as_ref().is_none_or(|pattern| host.matches(pattern))
            && (route_names.is_empty() || route_names.iter().any(|pattern| host.matches(pattern)))
    };
    let names = route_names.iter().chain(&listener.hostname);
    names.filter_map(|name| SiteHost::parse(name)).filter(is_accepted).collect()
}
