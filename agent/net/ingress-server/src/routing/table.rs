//! The routes and certificates of all ports.

mod selection;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use certificate_rules::PublishedCertificates;
use http::StatusCode;
use ipnet::IpNet;
use jiff::Timestamp;
use rustls::DistinguishedName;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use self::selection::TraefikPriority;
use crate::auth::client_certificates::{CertificateRequirement, ClientCertificatePolicy};
pub use crate::routing::backend::WeightedBackend;
use crate::routing::host_map::HostMap;
use crate::routing::namespaced_name::NamespacedName;
use crate::routing::request_matcher::{MatchPrecedence, PathMatcher, RequestMatcher, literal_prefix};
use crate::routing::route_policy::{HttpsRedirect, RoutePolicy};
use crate::routing::url_path::{PathRewrite, UrlRedirect, normalize_rule_path};

/// The routes by port.
#[derive(Debug, Default)]
pub struct RoutingTable {
    pub ports: BTreeMap<u16, PortRoutes>,
    /// The proxies that the IngressClass trusts, in addition to those in the settings of the node.
    pub trusted_proxies: Vec<IpNet>,
    /// Has the answers to the open HTTP-01 challenges.
    pub published: Arc<PublishedCertificates>,
    /// The hosts and wildcards that Ingresses list under `tls`.
    pub tls_hosts: HostMap<()>,
}

/// The routes and certificates of one port.
#[derive(Debug, Default)]
pub struct PortRoutes {
    pub uses_tls: bool,
    routes: HostMap<Vec<Arc<Route>>>,
    certificates: HostMap<Vec<Arc<CertifiedKey>>>,
    /// The certificates of all Ingresses. Hosts without their own use one that has their name, as in Traefik.
    pub shared_certificates: Vec<Arc<CertifiedKey>>,
    pub default_certificate: Option<Arc<CertifiedKey>>,
    /// The CAs that are named to clients of the hosts that ask for a certificate.
    pub client_authorities: HostMap<Vec<DistinguishedName>>,
    /// The policies of hosts and wildcards, which also apply to the requests that less specific routes take.
    pub client_certificates: HostMap<Option<Arc<ClientCertificatePolicy>>>,
    /// The hosts whose TLS connections end at their application.
    pub passthrough_routes: BTreeMap<String, Arc<Route>>,
    pub handshake_rules: HostMap<HandshakeRules>,
}

/// The TLS connections that a host refuses.
#[derive(Clone, Copy, Debug, Default)]
pub struct HandshakeRules {
    pub requires_tls13: bool,
    /// Whether the client has to request a name that the certificate contains.
    pub requires_known_name: bool,
}

impl HandshakeRules {
    pub fn includes(self, other: Self) -> bool {
        (self.requires_tls13 || !other.requires_tls13)
            && (self.requires_known_name || !other.requires_known_name)
    }
}

#[derive(Clone, Debug)]
pub struct Route {
    /// The kind in lower case and the name of the object, such as `ingress shop/web`.
    pub owner: String,
    /// The kind of the object as in the API, such as `Ingress`. It is empty for a route without an object.
    pub kind: &'static str,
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
pub struct ProtectedPath {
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
pub enum RouteRank {
    AcmeChallenge,
    RefusedHost,
    SnippetLocation,
    Rule,
    /// Default backends get what no other route of the host takes.
    Fallback,
}

/// Sorts routes of the same host. If two match the same requests, the older object wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteOrder {
    pub rank: RouteRank,
    pub precedence: Reverse<MatchPrecedence>,
    pub creation_time: Option<Timestamp>,
    pub object: NamespacedName,
    pub index: usize,
}

#[derive(Clone, Debug)]
pub enum RouteAction {
    Forward(Vec<WeightedBackend>),
    Redirect(RedirectTarget),
    /// The route cannot be served as it is configured. The text is for clients.
    Fail(StatusCode, &'static str),
}

#[derive(Clone, Debug)]
pub enum RedirectTarget {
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

impl Route {
    /// Copies the route and its policy first if other routes share them.
    pub fn policy_mut(self: &mut Arc<Self>) -> &mut RoutePolicy {
        Arc::make_mut(&mut Arc::make_mut(self).policy)
    }

    /// Combines the route's rule for client certificates with the rule of its host. A route keeps its own CA, but cannot
    /// make the certificate optional for a part of the host.
    pub fn apply_client_certificate(self: &mut Arc<Self>, host_rule: Option<&Arc<ClientCertificatePolicy>>) {
        let own_rule = self.policy.client_certificate.as_ref();
        let Some(mut rule) =
            own_rule.or(host_rule).filter(|_| self.order.rank != RouteRank::AcmeChallenge).cloned()
        else {
            return;
        };
        if let Some(host_rule) = host_rule.filter(|host| host.options.requirement < rule.options.requirement)
        {
            Arc::make_mut(&mut rule).options.requirement = host_rule.options.requirement;
        }
        // This function also runs for requests, so an unchanged route must not be copied.
        let is_unchanged = own_rule.is_some_and(|own| Arc::ptr_eq(own, &rule));
        if rule.options.requirement == CertificateRequirement::Required
            && self.policy.https_redirect != HttpsRedirect::Always
        {
            self.policy_mut().https_redirect = HttpsRedirect::Always;
        }
        if !is_unchanged {
            self.policy_mut().client_certificate = Some(rule);
        }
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
}

impl RoutingTable {
    pub fn find_challenge_answer(&self, host: &str, path: &str) -> Option<&str> {
        let token = path.strip_prefix("/.well-known/acme-challenge/")?;
        self.published.http_answers.get(&format!("{host}/{token}")).map(String::as_str)
    }

    /// Whether a host has a certificate on this port.
    pub fn has_certificate(&self, port: u16, host: &str) -> bool {
        self.ports.get(&port).is_some_and(|routes| routes.find_certificate(host).is_some())
    }

    /// Whether a host has a certificate on this port, or asks for one.
    pub fn is_tls_host(&self, port: u16, host: &str) -> bool {
        self.tls_hosts.matches(host).any(|(wildcard_labels, ())| wildcard_labels <= 1)
            || self.has_certificate(port, host)
    }

    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.ports.values().flat_map(|port| port.routes.values().flatten())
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

    pub fn prefer_certificate(&mut self, host: &str, certificate: Arc<CertifiedKey>) {
        let certificates = self.certificates.get_or_default(host);
        certificates.retain(|known| !Arc::ptr_eq(known, &certificate));
        certificates.insert(0, certificate);
    }

    pub fn routes_mut(&mut self) -> impl Iterator<Item = &mut Arc<Route>> {
        self.routes.values_mut().flatten()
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

    /// As in Traefik, a name is not known if only the default certificate has it.
    pub fn allows_name(&self, host: &str, certificate: &Arc<CertifiedKey>) -> bool {
        let is_same = |other: &Arc<CertifiedKey>| Arc::ptr_eq(other, certificate);
        let is_only_default =
            || self.default_certificate.iter().any(is_same) && !self.shared_certificates.iter().any(is_same);
        !self.find_handshake_rules(host).requires_known_name
            || (has_host_name(certificate, host) && !is_only_default())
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

pub fn has_host_name(certificate: &CertifiedKey, host: &str) -> bool {
    let (Some(leaf), Ok(name)) = (certificate.cert.first(), ServerName::try_from(host)) else { return false };
    ParsedCertificate::try_from(leaf).is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok())
}
