//! The hosts and backends of Ingresses. Paths are dropped, because some are secret, such as those of webhooks.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};
use resources::rules::ingress_classes::ingress_class_name;

use super::{SiteHost, SiteScheme, TableRow};
use crate::text::{MAX_LIST_ITEMS, sanitize_name, sanitize_optional_name};

/// With these annotations, an Ingress answers without its backends.
const REDIRECT_ANNOTATIONS: [&str; 2] =
    ["nginx.ingress.kubernetes.io/permanent-redirect", "nginx.ingress.kubernetes.io/temporal-redirect"];

#[derive(Clone, Debug, PartialEq)]
pub struct IngressRow {
    pub namespace: String,
    pub name: String,
    pub class_name: Option<String>,
    pub hosts: Vec<(SiteHost, SiteScheme)>,
    pub backends: Vec<ServiceBackend>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceBackend {
    pub service_name: String,
    /// The name or the number of a port of the Service.
    pub port: String,
}

impl TableRow for IngressRow {
    type Object = Ingress;

    fn new(ingress: &Ingress) -> Self {
        let empty_spec = IngressSpec::default();
        let spec = ingress.spec.as_ref().unwrap_or(&empty_spec);
        let annotation = |key: &str| ingress.metadata.annotations.as_ref()?.get(key);
        let is_redirect = REDIRECT_ANNOTATIONS.into_iter().any(|key| annotation(key).is_some());
        Self {
            namespace: sanitize_optional_name(ingress.metadata.namespace.as_deref()),
            name: sanitize_optional_name(ingress.metadata.name.as_deref()),
            class_name: ingress_class_name(ingress).map(sanitize_name),
            hosts: site_hosts(spec, status_address(ingress).as_ref()),
            backends: if is_redirect { Vec::new() } else { service_backends(spec) },
        }
    }
}

fn status_address(ingress: &Ingress) -> Option<SiteHost> {
    let entries = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    SiteHost::choose(entries.iter().filter_map(|entry| entry.ip.as_deref().or(entry.hostname.as_deref())))
}

/// A rule without a host, and an Ingress without rules, are reached at `address`.
fn site_hosts(spec: &IngressSpec, address: Option<&SiteHost>) -> Vec<(SiteHost, SiteScheme)> {
    let rules = spec.rules.iter().flatten();
    let mut names: BTreeSet<&str> = rules.map(|rule| rule.host.as_deref().unwrap_or_default()).collect();
    if names.is_empty() {
        names.insert("");
    }
    let has_certificate = |host: &SiteHost| {
        spec.tls.iter().flatten().any(|tls| {
            let patterns = tls.hosts.as_deref().unwrap_or_default();
            patterns.is_empty() || patterns.iter().any(|pattern| host.matches(pattern))
        })
    };
    let hosts = names.into_iter().filter_map(|name| {
        let host = if name.is_empty() { address.cloned() } else { SiteHost::parse(name) }?;
        let scheme = if has_certificate(&host) { SiteScheme::Https } else { SiteScheme::Http };
        Some((host, scheme))
    });
    hosts.take(MAX_LIST_ITEMS).collect()
}

fn service_backends(spec: &IngressSpec) -> Vec<ServiceBackend> {
    let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let backends = spec.default_backend.iter().chain(paths.map(|path| &path.backend)).filter_map(|backend| {
        let service = backend.service.as_ref()?;
        let port = service.port.as_ref()?;
        let name = port.name.as_deref().filter(|name| !name.is_empty());
        let port = name.map(sanitize_name).or(port.number.map(|number| number.to_string()))?;
        Some(ServiceBackend { service_name: sanitize_name(&service.name), port })
    });
    backends.collect::<BTreeSet<_>>().into_iter().take(MAX_LIST_ITEMS).collect()
}
