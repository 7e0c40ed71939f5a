//! Builds the routing table from the objects of the cluster. It does no I/O.

mod ingress_hosts;
mod site_settings;
mod tls_requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use certificate_rules::{PublishedCertificates, TlsSecretName, is_managed_secret};
use ingress_server::IngressPorts;
use ingress_server::auth::client_authority::ClientAuthorityError;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::literal_prefix;
use ingress_server::routing::service_endpoints::ServiceIndex;
use ingress_server::routing::table::{PortRoutes, RoutingTable};
use ingress_server::routing::tls_certificates::CertificateCache;
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use kube_core::ResourceExt;
use resources::validation::names::validate_dns_subdomain;
use rustls::sign::CertifiedKey;

use self::ingress_hosts::IngressHosts;
pub(crate) use self::ingress_hosts::{CanaryCandidate, PassthroughCandidate};
pub(crate) use self::site_settings::SiteSettings;
pub(crate) use self::tls_requests::{
    CERTIFICATE_COMMANDS, CERTIFICATES_OFF_REASON, IssuerOptions, TlsRequest, TlsRequestSource,
    UNMATCHED_TLS_REASON, site_object,
};
use crate::translate::traefik::objects::TraefikContext;

pub(crate) const SELF_SIGNED_REASON: &str = "NoCertificate";
/// With these reasons of events, a backend or a certificate is not used, although no access rule is the cause.
const FAILURE_REASONS: [&str; 5] =
    ["InvalidBackend", "InvalidCanary", "InvalidPath", "InvalidSecret", "UnsupportedBackend"];

pub(crate) const PLACEHOLDER_ADVICE: &str = "If the Secret is only a placeholder, delete it and remove it from your \
    manifests, because Bramble stores certificates only in Secrets that it has created";

/// A Secret that a route needs.
#[derive(Clone, Debug)]
pub(crate) enum SecretState {
    /// The API has not answered yet.
    Unknown,
    Missing,
    Present(Arc<Secret>),
}

/// Provides the Secrets that routes need.
pub(crate) trait SecretSource {
    fn get_secret(&self, name: &NamespacedName) -> SecretState;

    /// Returns `None` until the API has answered.
    fn published_certificates(&self) -> Option<Arc<PublishedCertificates>> {
        Some(Arc::default())
    }
}

/// Something in an object that has no effect as it is. Users see it as an event.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RoutingProblem {
    pub object: ObjectReference,
    pub reason: &'static str,
    pub message: String,
    /// Whether requests get an error because of an annotation.
    pub is_refusal: bool,
    /// Whether a user's Secret without a certificate keeps Bramble from issuing a certificate.
    pub has_placeholder_secret: bool,
    /// The rule whose requests go to another Ingress.
    pub hidden_rule: Option<IngressRuleKey>,
}

fn name_of(object: &ObjectReference) -> NamespacedName {
    NamespacedName::new(
        object.namespace.as_deref().unwrap_or_default(),
        object.name.as_deref().unwrap_or_default(),
    )
}

impl RoutingProblem {
    pub fn new(object: &ObjectReference, reason: &'static str, message: String) -> Self {
        Self {
            object: object.clone(),
            reason,
            message,
            is_refusal: false,
            has_placeholder_secret: false,
            hidden_rule: None,
        }
    }

    /// Whether visitors notice the problem. The other problems are warnings.
    pub fn is_failure(&self) -> bool {
        self.is_refusal || FAILURE_REASONS.contains(&self.reason)
    }
}

/// A certificate, and an object that serves it.
#[derive(Debug)]
pub(crate) struct ServedCertificate {
    pub owner: ObjectReference,
    pub secret: NamespacedName,
    pub certificate: Arc<CertifiedKey>,
    /// True if Bramble has issued the certificate.
    pub is_managed: bool,
    /// True if visitors get a shared certificate instead, so that Bramble no longer renews the Secret.
    pub is_replaced: bool,
}

/// What makes two rules of Ingresses duplicates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IngressRuleKey {
    pub host: String,
    pub path: String,
    pub is_exact: bool,
    pub is_http_only: bool,
}

impl IngressRuleKey {
    fn is_served_by(&self, ingress: &NamespacedName, table: &RoutingTable) -> bool {
        let (host, start) = (self.host.replace('*', "-"), literal_prefix(&self.path));
        let paths = [start.to_owned(), format!("{}/-", start.trim_end_matches('/'))];
        let is_served = |port: &PortRoutes| {
            paths
                .iter()
                .filter_map(|path| port.find_page_route(&host, path))
                .any(|route| route.order.object == *ingress)
        };
        table.ports.values().any(is_served)
    }
}

/// Collects routes, and the problems of the objects that define them.
pub(crate) struct RoutingBuilder<'a> {
    pub ports: IngressPorts,
    pub services: ServiceIndex<'a>,
    pub traefik: TraefikContext,
    secrets: &'a dyn SecretSource,
    certificates: &'a mut CertificateCache,
    table: RoutingTable,
    ingress_rules: BTreeMap<IngressRuleKey, ObjectReference>,
    pub hosts: IngressHosts,
    pub site_settings: SiteSettings,
    pub wanted_secrets: BTreeSet<NamespacedName>,
    /// Whether a route needs a Secret that was not read yet.
    pub has_unread_objects: bool,
    pub problems: Vec<RoutingProblem>,
    published: Option<Arc<PublishedCertificates>>,
    pub tls_requests: Vec<TlsRequest>,
    /// The hosts of rules that `tls.hosts` lacks, in Ingresses with an entry of `tls` that matches no rule.
    pub unmatched_hosts: Vec<(String, ObjectReference)>,
    tls_hosts: Vec<(String, ObjectReference)>,
    served_certificates: Vec<ServedCertificate>,
}

/// What [`RoutingBuilder`] has collected.
pub(crate) struct RoutingOutput {
    pub table: RoutingTable,
    pub wanted_secrets: BTreeSet<NamespacedName>,
    pub has_unread_objects: bool,
    pub problems: Vec<RoutingProblem>,
    pub tls_requests: Vec<TlsRequest>,
    /// The hosts for which an object names a certificate.
    pub tls_hosts: Vec<(String, ObjectReference)>,
    pub served_certificates: Vec<ServedCertificate>,
}

impl<'a> RoutingBuilder<'a> {
    pub fn new(
        ports: IngressPorts,
        services: ServiceIndex<'a>,
        secrets: &'a dyn SecretSource,
        certificates: &'a mut CertificateCache,
    ) -> Self {
        let published = secrets.published_certificates();
        let mut builder = Self {
            ports,
            services,
            traefik: TraefikContext::default(),
            secrets,
            certificates,
            table: RoutingTable::default(),
            ingress_rules: BTreeMap::new(),
            hosts: IngressHosts::default(),
            site_settings: SiteSettings::default(),
            wanted_secrets: BTreeSet::new(),
            has_unread_objects: published.is_none(),
            published,
            tls_requests: Vec::new(),
            problems: Vec::new(),
            unmatched_hosts: Vec::new(),
            tls_hosts: Vec::new(),
            served_certificates: Vec::new(),
        };
        builder.load_shared_keys();
        builder
    }

    pub fn finish(mut self) -> RoutingOutput {
        self.complete_ingress_hosts();
        self.site_settings.apply(&mut self.table, self.ports);
        self.table.sort_routes();
        for RoutingProblem { object, hidden_rule, .. } in &mut self.problems {
            hidden_rule.take_if(|rule| rule.is_served_by(&name_of(object), &self.table));
        }
        self.certificates.retain(&self.wanted_secrets);
        RoutingOutput {
            table: self.table,
            wanted_secrets: self.wanted_secrets,
            has_unread_objects: self.has_unread_objects,
            problems: self.problems,
            tls_requests: self.tls_requests,
            tls_hosts: self.tls_hosts,
            served_certificates: self.served_certificates,
        }
    }

    /// Returns the routes of a port. `None` if the port is already used with TLS and now without, or vice versa.
    pub fn port(&mut self, number: u16, uses_tls: bool) -> Option<&mut PortRoutes> {
        let routes = self.table.ports.entry(number).or_insert_with(|| PortRoutes::new(uses_tls));
        (routes.uses_tls == uses_tls).then_some(routes)
    }

    /// Keeps the pages of these hosts from being served in plain text while their certificate is missing.
    pub fn add_tls_hosts(&mut self, hosts: &[String]) {
        for host in hosts.iter().filter(|host| !host.is_empty()) {
            self.table.tls_hosts.get_or_default(host);
        }
    }

    /// Tells both Ingresses if another one has the same rule.
    pub fn report_duplicate_rule(&mut self, key: IngressRuleKey, object: &ObjectReference) {
        let first = self.ingress_rules.entry(key.clone()).or_insert_with(|| object.clone()).clone();
        if first == *object {
            return;
        }
        for (reported, other) in [(object, &first), (&first, object)] {
            let message = format!(
                "the Ingress {} also has a rule for {}{}: the one that restricts access is served, or else the \
                 one with the higher priority, or the older one",
                name_of(other),
                key.host,
                key.path
            );
            let rule = Some(key.clone());
            self.problems.push(RoutingProblem {
                hidden_rule: rule,
                ..RoutingProblem::new(reported, "DuplicatePath", message)
            });
        }
    }

    /// Returns a Secret, and remembers that it is needed.
    pub fn secret(&mut self, name: &NamespacedName) -> Result<Arc<Secret>, SecretProblem> {
        if TlsSecretName::new(&name.namespace, &name.name).is_private() {
            return Err(SecretProblem::Private(name.clone()));
        }
        // The API refuses a watch for a name such as `a,b`. An unread Secret would hold back the certificates of all sites.
        if [&name.namespace, &name.name].iter().any(|text| !validate_dns_subdomain(text).is_empty()) {
            return Err(SecretProblem::Missing(name.clone()));
        }
        self.wanted_secrets.insert(name.clone());
        match self.secrets.get_secret(name) {
            SecretState::Unknown => {
                self.has_unread_objects = true;
                Err(SecretProblem::Unknown)
            }
            SecretState::Missing => Err(SecretProblem::Missing(name.clone())),
            SecretState::Present(secret) => Ok(secret),
        }
    }

    /// Returns the certificate in a Secret, and remembers that `owner` serves it.
    pub fn certificate(
        &mut self,
        owner: &ObjectReference,
        name: &NamespacedName,
    ) -> Result<Arc<CertifiedKey>, SecretProblem> {
        let secret = self.secret(name)?;
        let certificate = self.certificates.parse(name, &secret);
        let certificate = certificate
            .map_err(|reason| SecretProblem::InvalidCertificate(name.clone(), reason.to_string()))?;
        let is_managed = is_managed_secret(secret.labels(), secret.annotations());
        let (owner, secret) = (owner.clone(), name.clone());
        self.served_certificates.push(ServedCertificate {
            owner,
            secret,
            certificate: certificate.clone(),
            is_managed,
            is_replaced: false,
        });
        Ok(certificate)
    }

    pub fn report_problem(&mut self, object: &ObjectReference, reason: &'static str, message: String) {
        self.problems.push(RoutingProblem::new(object, reason, message));
    }

    /// Reports a problem because of which requests get an error.
    pub fn report_refusal(&mut self, object: &ObjectReference, reason: &'static str, message: String) {
        self.problems
            .push(RoutingProblem { is_refusal: true, ..RoutingProblem::new(object, reason, message) });
    }

    /// Reports a problem with a Secret, unless the Secret was only not read yet.
    pub fn report_secret_problem(&mut self, object: &ObjectReference, problem: &SecretProblem) {
        if !matches!(problem, SecretProblem::Unknown) {
            self.problems.push(RoutingProblem {
                has_placeholder_secret: matches!(problem, SecretProblem::Placeholder(..)),
                ..RoutingProblem::new(object, "InvalidSecret", problem.to_string())
            });
        }
    }
}

/// Why a Secret cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SecretProblem {
    #[error("the Secret was not read yet")]
    Unknown,
    #[error("the Secret {0} does not exist")]
    Missing(NamespacedName),
    #[error(
        "the Secret {0} does not exist. To let Bramble issue the certificate, run {CERTIFICATE_COMMANDS}"
    )]
    MissingCertificate(NamespacedName),
    #[error("the Secret {0} has a key that only the leader may read: name another Secret")]
    Private(NamespacedName),
    #[error("the Secret {0} has no users (see the annotation auth-secret-type)")]
    NoUsers(NamespacedName),
    #[error(
        "the Secret {0} has no users: it needs exactly one key with the output of htpasswd -B, or the type \
         kubernetes.io/basic-auth"
    )]
    NoMiddlewareUsers(NamespacedName),
    #[error("the Secret {0} has no valid certificate: {1}")]
    InvalidCertificate(NamespacedName, String),
    #[error("the Secret {0} has no valid certificate: {1}. {PLACEHOLDER_ADVICE}")]
    Placeholder(NamespacedName, String),
    #[error("the Secret {0} cannot verify clients: {1}")]
    InvalidAuthority(NamespacedName, ClientAuthorityError),
}

impl SecretProblem {
    /// For a site's Secret that Bramble must not replace.
    pub fn with_placeholder_advice(self) -> Self {
        match self {
            Self::InvalidCertificate(name, reason) => Self::Placeholder(name, reason),
            other => other,
        }
    }

    /// For a Secret that Bramble would create if certificates were on for its hosts.
    pub fn with_certificate_commands(self) -> Self {
        match self {
            Self::Missing(name) => Self::MissingCertificate(name),
            other => other,
        }
    }
}
