//! Combines the Ingresses of each host. Aliases, client certificates, canaries, passthrough and shared certificates
//! affect other Ingresses than the one that sets them, so they are applied after all have been read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ingress_server::auth::client_certificates::ClientCertificatePolicy;
use ingress_server::routing::backend::WeightedBackend;
use ingress_server::routing::canary::Canary;
use ingress_server::routing::host_map::includes_host;
use ingress_server::routing::table::{Route, RouteAction, RouteRank};
use k8s_openapi::api::core::v1::ObjectReference;
use resources::rules::ingress_classes::DEFAULT_CERTIFICATE_ANNOTATION;
use rustls::sign::CertifiedKey;

use super::{CERTIFICATE_COMMANDS, IngressRuleKey, RoutingBuilder};

#[derive(Default)]
pub(crate) struct IngressHosts {
    routes: Vec<HostRoute>,
    aliases: BTreeMap<String, BTreeSet<String>>,
    client_certificates: BTreeMap<String, Arc<ClientCertificatePolicy>>,
    /// The hosts with annotations for client certificates, including those that are switched off.
    pub hosts_with_certificate_headers: BTreeSet<String>,
    pub canaries: Vec<CanaryCandidate>,
    pub passthroughs: Vec<PassthroughCandidate>,
    pub default_certificate: Option<Arc<CertifiedKey>>,
    /// The hosts that an Ingress lists under `tls` without a Secret.
    pub hosts_without_secret: Vec<(String, ObjectReference)>,
}

/// A route of an Ingress for one host.
#[derive(Clone)]
struct HostRoute {
    host: String,
    route: Arc<Route>,
    is_http_only: bool,
    is_https_only: bool,
    /// Set if the route is that of a path in the Ingress.
    rule: Option<IngressRuleKey>,
}

pub(crate) struct CanaryCandidate {
    pub ingress: ObjectReference,
    pub rule: IngressRuleKey,
    pub canary: Canary,
    pub restricts_access: bool,
}

pub(crate) struct PassthroughCandidate {
    pub ingress: ObjectReference,
    pub host: String,
    /// The route for `/`, if the Ingress has one.
    pub route: Option<Arc<Route>>,
    /// True if the Ingress has access rules that need the content of requests.
    pub restricts_requests: bool,
}

impl IngressHosts {
    /// Gives a host further names. They get the routes of all its Ingresses, because one of them may protect a path.
    pub fn add_aliases(&mut self, host: &str, aliases: &[String]) {
        for alias in aliases.iter().filter(|alias| *alias != host) {
            self.aliases.entry(host.to_owned()).or_default().insert(alias.clone());
        }
    }

    /// As in ingress-nginx, the policy also covers the other Ingresses of the host. Those get the strictest one.
    pub fn add_client_certificate_policy(&mut self, host: &str, policy: &Arc<ClientCertificatePolicy>) {
        let strictness = |policy: &ClientCertificatePolicy| {
            (policy.options.requirement, policy.options.subject_pattern.is_none())
        };
        let known = self.client_certificates.entry(host.to_owned()).or_insert_with(|| policy.clone());
        if strictness(policy) < strictness(known) {
            *known = policy.clone();
        }
    }

    /// Whether a path of an Ingress gets requests for a host or wildcard. Paths for all hosts do not count.
    pub fn has_ingress_for(&self, host: &str) -> bool {
        let mut rules = self.routes.iter().flat_map(|route| &route.rule);
        !host.is_empty()
            && rules.any(|rule| includes_host(host, &rule.host) || includes_host(&rule.host, host))
    }

    fn apply_client_certificates(&mut self) {
        for HostRoute { host, route, .. } in &mut self.routes {
            if self.hosts_with_certificate_headers.contains(host) {
                route.policy_mut().reserves_certificate_headers = true;
            }
            route.apply_client_certificate(self.client_certificates.get(host));
        }
    }

    fn add_routes_of_aliases(&mut self) {
        for index in 0..self.routes.len() {
            for alias in self.aliases.get(&self.routes[index].host).into_iter().flatten() {
                self.routes.push(HostRoute { host: alias.clone(), ..self.routes[index].clone() });
            }
        }
    }

    /// Returns why the canary gets no requests.
    fn apply_canary(&mut self, candidate: &CanaryCandidate) -> Result<(), &'static str> {
        let CanaryCandidate { rule, canary, .. } = candidate;
        let is_same_rule = |key: &IngressRuleKey| {
            (&key.host, &key.path, key.is_exact) == (&rule.host, &rule.path, rule.is_exact)
        };
        let mut result =
            Err("no other Ingress has this rule: create the main Ingress, or remove the annotation canary");
        for HostRoute { route, .. } in
            self.routes.iter_mut().filter(|route| route.rule.as_ref().is_some_and(is_same_rule))
        {
            if route.policy.canary.is_some() {
                return Err("another canary has the same rule: delete one of them");
            }
            if candidate.restricts_access && route.protection.is_none() {
                return Err(
                    "only the access rules of the main Ingress apply, and it has none: move them there",
                );
            }
            let protocol = match &route.action {
                RouteAction::Forward(backends) => backends.first().map(|backend| backend.protocol),
                _ => None,
            };
            let backend =
                WeightedBackend { protocol: protocol.unwrap_or_default(), ..canary.backend.clone() };
            let policy = route.policy_mut();
            policy.canary = Some(Arc::new(Canary { rule: canary.rule.clone(), backend }));
            result = Ok(());
        }
        result
    }

    /// Returns the route that gets the connections, or why TLS has to end at the node.
    fn check_passthrough<'a>(
        &self,
        candidate: &'a PassthroughCandidate,
    ) -> Result<&'a Arc<Route>, &'static str> {
        let is_named = !candidate.host.is_empty() && !candidate.host.starts_with('*');
        let own = candidate.route.as_ref().filter(|_| is_named);
        let own = own.ok_or("it needs a rule for the path / of a host without a wildcard: add one")?;
        let needs_requests = |route: &Route| {
            matches!(route.order.rank, RouteRank::RefusedHost | RouteRank::SnippetLocation)
                || route.policy.client_certificate.is_some()
                || (route.protection.is_some() && route.owner != own.owner)
        };
        let is_bypassed = |HostRoute { host, route, is_http_only, .. }: &HostRoute| {
            if *host == candidate.host {
                needs_requests(route)
            } else {
                !is_http_only && route.protects_requests_of(host, own, &candidate.host)
            }
        };
        if candidate.restricts_requests || self.routes.iter().any(is_bypassed) {
            return Err("it would bypass access rules of the host: remove them, or the annotation");
        }
        Ok(own)
    }
}

impl RoutingBuilder<'_> {
    /// Adds a route to the ports of Ingresses.
    pub fn add_ingress_route(&mut self, hosts: &[String], route: &Arc<Route>, is_http_only: bool) {
        for host in hosts {
            self.add_host_route(HostRoute {
                host: host.clone(),
                route: route.clone(),
                is_http_only,
                is_https_only: false,
                rule: None,
            });
        }
    }

    pub fn add_https_route(&mut self, host: &str, route: Arc<Route>) {
        self.add_host_route(HostRoute {
            host: host.to_owned(),
            route,
            is_http_only: false,
            is_https_only: true,
            rule: None,
        });
    }

    /// Adds the route of a path, which can have a canary.
    pub fn add_ingress_rule(&mut self, rule: IngressRuleKey, route: Arc<Route>) {
        self.add_host_route(HostRoute {
            host: rule.host.clone(),
            route,
            is_http_only: rule.is_http_only,
            is_https_only: false,
            rule: Some(rule),
        });
    }

    /// The ports are claimed at once, so that Gateways cannot use them with another protocol.
    fn add_host_route(&mut self, route: HostRoute) {
        for (number, uses_tls) in self.ingress_ports(route.is_http_only) {
            self.port(number, uses_tls);
        }
        self.hosts.routes.push(route);
    }

    fn ingress_ports(&self, is_http_only: bool) -> impl Iterator<Item = (u16, bool)> + use<> {
        [(self.ports.http, false)].into_iter().chain((!is_http_only).then_some((self.ports.https, true)))
    }

    pub(super) fn complete_ingress_hosts(&mut self) {
        let mut hosts = std::mem::take(&mut self.hosts);
        for candidate in std::mem::take(&mut hosts.canaries) {
            if let Err(reason) = hosts.apply_canary(&candidate) {
                let IngressRuleKey { host, path, .. } = &candidate.rule;
                let message = format!("the canary gets no requests for {host}{path}, because {reason}");
                self.report_problem(&candidate.ingress, "InvalidCanary", message);
            }
        }
        // The route of an alias has the policy of its first host, or else that of the alias.
        hosts.apply_client_certificates();
        hosts.add_routes_of_aliases();
        hosts.apply_client_certificates();
        for HostRoute { host, route, is_http_only, is_https_only, .. } in &hosts.routes {
            for (number, uses_tls) in self.ingress_ports(*is_http_only) {
                let Some(port) = self.port(number, uses_tls).filter(|_| uses_tls || !is_https_only) else {
                    continue;
                };
                port.add_route(host, route.clone());
                if let Some(own) = route.policy.client_certificate.as_ref().filter(|_| !host.is_empty()) {
                    let policy = hosts.client_certificates.get(host).unwrap_or(own);
                    *port.client_certificates.get_or_default(host) = Some(policy.clone());
                }
                let policy = route.policy.client_certificate.iter().filter(|_| uses_tls);
                for name in policy.flat_map(|policy| policy.authority.names()) {
                    let names = port.client_authorities.get_or_default(host);
                    if !names.iter().any(|known| known.as_ref() == name.as_ref()) {
                        names.push(name.clone());
                    }
                }
            }
        }
        self.add_passthroughs(&hosts);
        if let Some(port) = self.table.ports.get_mut(&self.ports.https) {
            port.default_certificate = hosts.default_certificate.take();
        }
        self.complete_tls_requests();
        self.add_fallback_certificates(hosts);
    }

    fn add_passthroughs(&mut self, hosts: &IngressHosts) {
        for candidate in &hosts.passthroughs {
            let result = if self.site_settings.restricts_access() {
                Err("it would bypass the default middlewares: remove them, or the annotation")
            } else {
                hosts.check_passthrough(candidate)
            };
            match result {
                Ok(route) => {
                    let Some(port) = self.port(self.ports.https, true) else { continue };
                    let known = port
                        .passthrough_routes
                        .entry(candidate.host.clone())
                        .or_insert_with(|| route.clone());
                    if route.order < known.order {
                        *known = route.clone();
                    }
                }
                Err(reason) => {
                    let message = format!(
                        "TLS for the host {:?} ends at the node in spite of ssl-passthrough, because {reason}",
                        candidate.host
                    );
                    self.report_problem(&candidate.ingress, "UnsupportedAnnotation", message);
                }
            }
        }
    }

    /// A host under `tls` gets the fallback as its own certificate, so that its requests are redirected to HTTPS.
    fn add_fallback_certificates(&mut self, hosts: IngressHosts) {
        let Some(port) = self.table.ports.get_mut(&self.ports.https).filter(|port| port.uses_tls) else {
            return;
        };
        let mut self_signed_hosts = Vec::new();
        for (host, ingress) in hosts.hosts_without_secret {
            let sample = host.replacen('*', "any", 1);
            if port.find_certificate(&sample).is_some() || port.passthrough_routes.contains_key(&host) {
                continue;
            }
            match port.find_fallback_certificate(&sample).cloned() {
                Some(certificate) => port.add_certificate(&host, &certificate),
                None if self.has_unread_objects => {}
                None => self_signed_hosts.push((host, ingress)),
            }
        }
        self_signed_hosts.retain(|(host, ingress)| !self.issues_for_host(ingress, host));
        for (host, ingress) in self_signed_hosts {
            let message = format!(
                "the host {host:?} has a self-signed certificate: run {CERTIFICATE_COMMANDS}. For a certificate of your \
                 own, set secretName, or name a Secret as NAMESPACE/NAME in the annotation \
                 {DEFAULT_CERTIFICATE_ANNOTATION} of the IngressClass bramble"
            );
            self.report_problem(&ingress, super::SELF_SIGNED_REASON, message);
        }
    }
}
