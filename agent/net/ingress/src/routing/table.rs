//! The routes of all ports, and which of them a request takes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use ipnet::IpNet;
use jiff::Timestamp;
use rustls::DistinguishedName;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

pub(crate) use crate::routing::backend::WeightedBackend;
use crate::routing::host_map::{HostMap, is_below};
use crate::routing::namespaced_name::NamespacedName;
use crate::routing::request_matcher::{
    MatchPrecedence, PathMatcher, RequestFacts, RequestMatcher, literal_prefix,
};
use crate::routing::route_policy::RoutePolicy;
use crate::routing::url_path::{PathRewrite, UrlRedirect, normalize_rule_path};

/// The routes by port.
#[derive(Debug, Default)]
pub(crate) struct RoutingTable {
    pub ports: BTreeMap<u16, PortRoutes>,
    /// The proxies that the IngressClass trusts, in addition to those in the settings of the node.
    pub trusted_proxies: Vec<IpNet>,
}

/// The routes and certificates of one port.
#[derive(Debug, Default)]
pub(crate) struct PortRoutes {
    pub uses_tls: bool,
    routes: HostMap<Vec<Arc<Route>>>,
    certificates: HostMap<Vec<Arc<CertifiedKey>>>,
    /// The certificates of all Ingresses. Hosts without their own use one that has their name, as in Traefik.
    pub shared_certificates: Vec<Arc<CertifiedKey>>,
    pub default_certificate: Option<Arc<CertifiedKey>>,
    /// The CAs that are named to clients of the hosts that ask for a certificate.
    pub client_authorities: HostMap<Vec<DistinguishedName>>,
    /// The hosts whose TLS connections end at their application.
    pub passthrough_routes: BTreeMap<String, Arc<Route>>,
    pub handshake_rules: HostMap<HandshakeRules>,
}

/// The TLS connections that a host refuses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HandshakeRules {
    pub requires_tls13: bool,
    /// Whether the client has to request a name that the certificate contains.
    pub requires_known_name: bool,
}

impl HandshakeRules {
    pub fn allows_name(self, host: &str, certificate: &CertifiedKey) -> bool {
        !self.requires_known_name || has_host_name(certificate, host)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Route {
    /// The Ingress, HTTPRoute or GRPCRoute, for the log.
    pub owner: String,
    pub matcher: RequestMatcher,
    /// Whether `*.example.com` includes `a.b.example.com`. It does in the Gateway API, but not for Ingresses.
    pub covers_nested_subdomains: bool,
    /// The hosts and wildcards that belong to more specific listeners of the route's Gateway.
    pub excluded_hosts: Vec<String>,
    /// Whether ingress-nginx would treat all paths of the host as expressions because of this route.
    pub enables_regex: bool,
    /// Set if the route restricts access.
    pub protection: Option<ProtectedPath>,
    /// Set if the route was written for Traefik.
    pub priority: Option<TraefikPriority>,
    pub policy: Arc<RoutePolicy>,
    pub action: RouteAction,
    pub order: RouteOrder,
}

/// Keeps requests for a path with access rules away from other routes.
#[derive(Clone, Debug)]
pub(crate) struct ProtectedPath {
    /// An ordinary path as an expression: `/admin` also matches `/ADMIN` and `/admin.php`. Other controllers protect
    /// these requests if the host has expressions, or if the type of the path is `ImplementationSpecific`.
    /// Traefik treats all prefixes like that type.
    pub regex_matcher: Option<PathMatcher>,
    pub is_implementation_specific: bool,
    /// The path and one below it. A route that matches them all would make the access rules useless.
    pub sample_paths: Vec<String>,
    /// Whether the path of a wildcard is also protected on hosts with rules of their own. In ingress-nginx, it is not.
    pub covers_exact_hosts: bool,
}

impl ProtectedPath {
    pub fn new(matcher: &PathMatcher) -> Self {
        let start = match matcher {
            PathMatcher::Regex { source, .. } => normalize_rule_path(literal_prefix(source)),
            PathMatcher::Prefix(path) if path.is_empty() => "/".to_owned(),
            PathMatcher::Prefix(path) | PathMatcher::Exact(path) => path.clone(),
        };
        let below =
            (!matches!(matcher, PathMatcher::Exact(_))).then(|| format!("{}/-", start.trim_end_matches('/')));
        let sample_paths = [start].into_iter().chain(below).collect();
        Self {
            regex_matcher: None,
            is_implementation_specific: false,
            sample_paths,
            covers_exact_hosts: false,
        }
    }
}

/// The kinds of routes of a host, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RouteRank {
    AcmeChallenge,
    RefusedHost,
    SnippetLocation,
    Rule,
    /// Default backends get what no other route of the host takes.
    Fallback,
}

/// Sorts routes of the same host. If two match the same requests, the older object wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteOrder {
    pub rank: RouteRank,
    pub precedence: Reverse<MatchPrecedence>,
    pub creation_time: Option<Timestamp>,
    pub object: NamespacedName,
    pub index: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum RouteAction {
    Forward(Vec<WeightedBackend>),
    Redirect(RedirectTarget),
    /// The route cannot be served as it is configured. The text is for clients.
    Fail(StatusCode, &'static str),
}

#[derive(Clone, Debug)]
pub(crate) enum RedirectTarget {
    Url(UrlRedirect),
    /// The URL of the request with other parts.
    Parts {
        scheme: Option<String>,
        hostname: Option<String>,
        port: Option<u16>,
        path: Option<PathRewrite>,
        status: StatusCode,
    },
}

/// The priority of a route in Traefik, where the highest one wins, whatever its host is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TraefikPriority {
    value: i64,
    /// False for the default, which is the length of the rule that Traefik writes for a path of an Ingress.
    is_explicit: bool,
}

impl TraefikPriority {
    /// `host` and `path` are empty if the rule has none.
    pub fn of_ingress_rule(host: &str, path: &str, is_exact: bool) -> Self {
        let host = (!host.is_empty()).then(|| format!("Host(`{host}`)"));
        let path =
            (!path.is_empty()).then(|| format!("Path{}(`{path}`)", if is_exact { "" } else { "Prefix" }));
        let rule = host.into_iter().chain(path).collect::<Vec<_>>().join(" && ");
        Self { value: rule.len().try_into().unwrap_or(i64::MAX), is_explicit: false }
    }
}

/// Returns what Traefik's default priority adds to the length in [`MatchPrecedence`], which includes a final slash.
fn base_priority(host: &str) -> i64 {
    let host_length = if host.is_empty() { 0 } else { "Host(``) && ".len() + host.len() };
    (host_length + "PathPrefix(``)".len() - 1).try_into().unwrap_or(i64::MAX)
}

impl Route {
    /// Sorts the route like one whose path is long enough to have this priority in Traefik.
    pub fn set_priority(&mut self, priority: i64, host: &str) {
        self.order.precedence.0.path_length = priority.saturating_sub(base_priority(host));
        self.priority = Some(TraefikPriority { value: priority, is_explicit: true });
    }

    /// Whether this route has access rules, and Traefik would prefer it to the route that Bramble's order has chosen.
    fn outranks(&self, chosen: &Route, host: &str) -> bool {
        let Some(own) = self.priority.filter(|_| self.can_replace(chosen)) else { return false };
        let other = match (chosen.order.rank, chosen.priority) {
            (RouteRank::Fallback, _) => i64::MIN,
            (_, Some(priority)) => priority.value,
            (_, None) => chosen.order.precedence.0.path_length.saturating_add(base_priority(host)),
        };
        // Traefik may choose either of two routes with the same priority.
        own.value > other || (own.value == other && chosen.protection.is_none())
    }

    /// Whether this route of a wildcard protects a longer path than the route of a more specific host has. In Traefik,
    /// the result would depend on the version and on the length of the host's name.
    fn protects_longer_path(&self, chosen: &Route) -> bool {
        let is_ordered_by_user = |route: &Route| route.priority.is_some_and(|priority| priority.is_explicit);
        self.protection.as_ref().is_some_and(|path| path.covers_exact_hosts)
            && self.can_replace(chosen)
            && !is_ordered_by_user(self)
            && !is_ordered_by_user(chosen)
            && self.order.precedence.0.path_length > chosen.order.precedence.0.path_length
    }

    /// A route with access rules only gives up requests if it was written for Traefik.
    fn can_replace(&self, chosen: &Route) -> bool {
        self.protection.is_some()
            && chosen.order.rank >= RouteRank::Rule
            && (chosen.protection.is_none() || chosen.priority.is_some())
            && (chosen.policy.client_certificate.is_none() || self.policy.client_certificate.is_some())
    }

    /// Whether the route matches a path that no rule would name.
    pub fn is_catch_all(&self) -> bool {
        self.matcher.path.is_match("/-")
    }

    /// Whether the route has a backend with the same addresses and ports.
    pub fn leads_to(&self, backend: &WeightedBackend) -> bool {
        let RouteAction::Forward(backends) = &self.action else { return false };
        backends.iter().any(|own| own.endpoints == backend.endpoints && own.host == backend.host)
    }

    fn serves_host(&self, host: &str, wildcard_labels: usize) -> bool {
        (wildcard_labels <= 1 || self.covers_nested_subdomains)
            && !self.excluded_hosts.iter().any(|excluded| host == excluded || is_below(host, excluded))
    }

    fn is_match(&self, request: &RequestFacts<'_>, host_has_regex: bool) -> bool {
        let protection =
            self.protection.as_ref().filter(|path| host_has_regex || path.is_implementation_specific);
        let regex_matcher = protection.and_then(|path| path.regex_matcher.as_ref());
        self.matcher.is_match(request) || regex_matcher.is_some_and(|matcher| matcher.is_match(request.path))
    }

    /// Whether this route has no access rules and would take all requests of a later one that has some. An example is
    /// `/app(/|$)(.*)`, which is longer than `/app/admin`.
    fn hides_protected_route(&self, later: &Route) -> bool {
        let is_hidden =
            |path: &ProtectedPath| path.sample_paths.iter().all(|path| self.matcher.path.is_match(path));
        self.order.rank == RouteRank::Rule
            && self.protection.is_none()
            && self.matcher.has_only_path()
            && later.matcher.rule.is_none()
            && later.protection.as_ref().is_some_and(is_hidden)
    }
}

impl RoutingTable {
    /// Whether a host has a certificate on this port.
    pub fn has_certificate(&self, port: u16, host: &str) -> bool {
        self.ports.get(&port).is_some_and(|routes| routes.find_certificate(host).is_some())
    }

    /// Sorts the routes. They can be searched after that.
    pub fn sort_routes(&mut self) {
        for routes in self.ports.values_mut().flat_map(|port| port.routes.values_mut()) {
            routes.sort_by(|a, b| a.order.cmp(&b.order));
        }
    }
}

impl PortRoutes {
    pub fn new(uses_tls: bool) -> Self {
        Self { uses_tls, ..Self::default() }
    }

    pub fn add_route(&mut self, host: &str, route: Arc<Route>) {
        self.routes.get_or_default(host).push(route);
    }

    pub fn add_certificate(&mut self, host: &str, certificate: &Arc<CertifiedKey>) {
        let certificates = self.certificates.get_or_default(host);
        if !certificates.iter().any(|known| Arc::ptr_eq(known, certificate)) {
            certificates.push(certificate.clone());
        }
    }

    pub fn find_route(&self, host: &str, request: &RequestFacts<'_>) -> Option<&Arc<Route>> {
        self.routes.matches(host).fold(None, |chosen: Option<&Arc<Route>>, (labels, routes)| {
            let has_better_route = |chosen: &Arc<Route>| {
                routes.iter().any(|route| {
                    (route.outranks(chosen, host) || (labels > 0 && route.protects_longer_path(chosen)))
                        && route.serves_host(host, labels)
                        && route.is_match(request, has_regex(routes))
                })
            };
            if chosen.is_none_or(has_better_route) {
                select_route(routes, host, labels, request)
            } else {
                chosen
            }
        })
    }

    pub fn routes_mut(&mut self) -> impl Iterator<Item = &mut Arc<Route>> {
        self.routes.values_mut().flatten()
    }

    /// Like `find_route`, but without the routes of wildcards and those for all hosts.
    pub fn find_route_of_exact_host(&self, host: &str, request: &RequestFacts<'_>) -> Option<&Arc<Route>> {
        select_route(self.routes.get_exact(host)?, host, 0, request)
    }

    /// Whether connections are treated differently according to the name in their handshake.
    pub fn needs_server_name(&self) -> bool {
        !self.passthrough_routes.is_empty() || !self.client_authorities.is_empty()
    }

    /// Returns `None` if the host does not ask for a certificate.
    pub fn find_client_authorities(&self, host: &str) -> Option<Vec<DistinguishedName>> {
        let matches =
            self.client_authorities.matches(host).filter(|(wildcard_labels, _)| *wildcard_labels <= 1);
        Some(matches.flat_map(|(_, names)| names.clone()).collect::<Vec<_>>())
            .filter(|names| !names.is_empty())
    }

    pub fn find_handshake_rules(&self, host: &str) -> HandshakeRules {
        let mut matches = self.handshake_rules.matches(host);
        matches
            .find(|(wildcard_labels, _)| *wildcard_labels <= 1)
            .map(|(_, rules)| *rules)
            .unwrap_or_default()
    }

    /// Returns the certificate for a host that has none of its own.
    pub fn find_fallback_certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        let shared = self.shared_certificates.iter().find(|certificate| has_host_name(certificate, host));
        shared.or(self.default_certificate.as_ref())
    }

    /// Of several certificates for a host, returns the first that has its name, or else the first.
    pub fn find_certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        // The wildcard of a certificate stands for one label.
        let (_, certificates) =
            self.certificates.matches(host).find(|(wildcard_labels, _)| *wildcard_labels <= 1)?;
        match &certificates[..] {
            [only] => Some(only),
            all => all.iter().find(|certificate| has_host_name(certificate, host)).or(all.first()),
        }
    }
}

fn select_route<'a>(
    routes: &'a [Arc<Route>],
    host: &str,
    wildcard_labels: usize,
    request: &RequestFacts<'_>,
) -> Option<&'a Arc<Route>> {
    let has_regex = has_regex(routes);
    let mut routes = routes.iter().filter(|route| route.serves_host(host, wildcard_labels));
    let first = routes.find(|route| route.is_match(request, has_regex))?;
    Some(routes.fold(first, |chosen, route| {
        let is_preferred = chosen.hides_protected_route(route) || route.outranks(chosen, host);
        if is_preferred && route.is_match(request, has_regex) { route } else { chosen }
    }))
}

fn has_regex(routes: &[Arc<Route>]) -> bool {
    routes.iter().any(|route| route.enables_regex)
}

fn has_host_name(certificate: &CertifiedKey, host: &str) -> bool {
    let (Some(leaf), Ok(name)) = (certificate.cert.first(), ServerName::try_from(host)) else { return false };
    ParsedCertificate::try_from(leaf).is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok())
}
