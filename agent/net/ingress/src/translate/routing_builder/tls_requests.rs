//! Collects the sites that ask for TLS, and serves the certificates that Bramble has issued for them.

use std::sync::Arc;

use certificate_rules::{
    CERTIFICATES_NAMESPACE, ListedCertificate, SiteObject, TlsSecretName, is_managed_secret,
    is_whole_home_domain,
};
use ingress_server::routing::host_map::{includes_host, is_below};
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::table::has_host_name;
use ingress_server::routing::tls_certificates::SharedKey;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::ResourceExt;
use rustls::sign::CertifiedKey;

use super::{RoutingBuilder, SecretProblem, SecretState, ServedCertificate};

/// Completes a sentence that begins with "run".
pub(crate) const CERTIFICATE_COMMANDS: &str = "`kube-config certificates enable --agree-to-terms --domain DOMAIN`, or for a \
    name at home `kube-config certificates home-ca`";
/// The reason of the event about a `certResolver` for a host for which certificates are off.
pub(crate) const CERTIFICATES_OFF_REASON: &str = "CertificatesOff";
pub(crate) const UNMATCHED_TLS_REASON: &str = "UnmatchedTlsHosts";
const ISSUER_ANNOTATIONS: [&str; 2] = ["cert-manager.io/cluster-issuer", "cert-manager.io/issuer"];
const ACME_ANNOTATION: &str = "kubernetes.io/tls-acme";

/// Hosts of one object that are served with TLS, and have no Secret from their owner.
#[derive(Clone, Debug)]
pub(crate) struct TlsRequest {
    pub owner: ObjectReference,
    pub source: TlsRequestSource,
    pub hosts: Vec<String>,
    pub secret: Option<NamespacedName>,
    pub options: IssuerOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsRequestSource {
    /// An Ingress or an IngressRoute.
    Ingress,
    Listener {
        port: u16,
    },
    /// A route of a listener without an exact host. Routes come and go, so their hosts stay out of the listener's Secret.
    AttachedRoute {
        port: u16,
    },
}

/// What a manifest says to cert-manager or to a certificate resolver of Traefik.
#[derive(Clone, Debug, Default)]
pub(crate) struct IssuerOptions {
    pub has_issuer_annotation: bool,
    pub has_resolver: bool,
    /// A wildcard in this list is ordered instead of the hosts that it covers.
    pub domains: Vec<String>,
}

impl TlsRequest {
    pub fn of_ingress(owner: &ObjectReference, hosts: Vec<String>, options: IssuerOptions) -> Self {
        Self { owner: owner.clone(), source: TlsRequestSource::Ingress, hosts, secret: None, options }
    }
}

pub(crate) fn site_object(object: &ObjectReference) -> SiteObject {
    let [kind, namespace, name] =
        [&object.kind, &object.namespace, &object.name].map(|text| text.clone().unwrap_or_default());
    SiteObject { kind, namespace, name }
}

fn covers(names: &[String], host: &str) -> bool {
    names.iter().any(|name| includes_host(name, host))
}

impl RoutingBuilder<'_> {
    pub(super) fn load_shared_keys(&mut self) {
        let mut keys = Vec::new();
        for shared in self.published.clone().iter().flat_map(|published| &published.shared) {
            let secret = NamespacedName::new(CERTIFICATES_NAMESPACE, &shared.secret_name);
            let key = match self.secret(&secret).map(|object| self.certificates.parse(&secret, &object)) {
                Ok(Ok(key)) => Some(key),
                Err(SecretProblem::Unknown) => None,
                Ok(Err(_)) | Err(_) => continue,
            };
            keys.push(SharedKey { secret, hosts: shared.hosts.clone(), key });
        }
        // When a wildcard replaces the certificates of single hosts, they are served until the wildcard has been read.
        if keys.iter().any(|shared| shared.key.is_none()) {
            let mut previous = std::mem::take(&mut self.certificates.shared_keys);
            previous.retain(|old| old.key.is_some() && keys.iter().all(|new| new.secret != old.secret));
            keys.extend(previous);
        }
        self.certificates.shared_keys = keys;
    }

    /// Returns whether an annotation asks for a certificate. If Bramble issues that certificate, the other annotations of
    /// cert-manager are reported.
    pub fn read_issuer_annotations(&mut self, owner: &ObjectReference, metadata: &ObjectMeta) -> bool {
        let (mut has_issuer, mut ignored) = (false, Vec::new());
        for (key, value) in metadata.annotations.iter().flatten() {
            if ISSUER_ANNOTATIONS.contains(&key.as_str()) || (key == ACME_ANNOTATION && value == "true") {
                has_issuer = true;
            } else if key.starts_with("cert-manager.io/") || key.starts_with("acme.cert-manager.io/") {
                ignored.push(key.as_str());
            }
        }
        if !ignored.is_empty() && self.listed_certificates(owner).next().is_some() {
            let message = format!(
                "Bramble issues the certificate, so these annotations of cert-manager have no effect: {}",
                ignored.join(", ")
            );
            self.report_problem(owner, "UnsupportedAnnotation", message);
        }
        has_issuer
    }

    /// Whether a Secret exists that Bramble must not replace.
    pub fn is_foreign_secret(&self, name: &NamespacedName) -> bool {
        matches!(self.secrets.get_secret(name), SecretState::Present(secret) if !is_managed_secret(secret.labels(), secret.annotations()))
    }

    /// Replaces a wildcard such as `*.lan` with the hosts of the rules below it, if Bramble is to issue the certificate.
    pub fn expand_home_wildcards(
        &self,
        hosts: &mut Vec<String>,
        rule_hosts: &[String],
        secret: Option<&NamespacedName>,
    ) {
        let has_home_ca = self.published.as_ref().is_some_and(|published| published.home_ca.is_some());
        if secret.map_or(has_home_ca, |secret| !self.is_foreign_secret(secret)) {
            let wildcards = Vec::from_iter(hosts.extract_if(.., |host| {
                is_whole_home_domain(host) && rule_hosts.iter().any(|rule| includes_host(host, rule))
            }));
            hosts.extend(rule_hosts.iter().filter(|host| covers(&wildcards, host)).cloned());
        }
    }

    /// Serves a Secret for the hosts of an Ingress or an IngressRoute, and for all other hosts in its certificate.
    pub fn add_ingress_certificate(&mut self, request: TlsRequest, secret: NamespacedName) {
        let TlsRequest { owner, hosts, .. } = &request;
        let can_be_issued = !self.is_foreign_secret(&secret) && hosts.iter().any(|host| !host.is_empty());
        match self.certificate(owner, &secret) {
            Ok(certificate) => {
                self.tls_hosts.extend(hosts.iter().map(|host| (host.clone(), owner.clone())));
                if let Some(port) = self.port(self.ports.https, true) {
                    hosts.iter().for_each(|host| port.add_certificate(host, &certificate));
                    if !port.shared_certificates.iter().any(|known| Arc::ptr_eq(known, &certificate)) {
                        port.shared_certificates.push(certificate);
                    }
                }
            }
            Err(problem) if !can_be_issued => {
                self.report_secret_problem(owner, &problem.with_placeholder_advice())
            }
            Err(_) if hosts.iter().all(|host| host.is_empty() || self.issues_for_host(owner, host)) => {}
            Err(problem) => self.report_secret_problem(owner, &problem.with_certificate_commands()),
        }
        if can_be_issued {
            self.tls_requests.push(TlsRequest { secret: Some(secret), ..request });
        }
    }

    fn managed_certificates(&self) -> impl Iterator<Item = &ListedCertificate> {
        self.published
            .iter()
            .flat_map(|published| &published.certificates)
            .filter(|listed| listed.is_managed())
    }

    fn listed_certificates(&self, owner: &ObjectReference) -> impl Iterator<Item = &ListedCertificate> {
        let site = site_object(owner);
        self.managed_certificates().filter(move |listed| listed.sites.contains(&site))
    }

    /// Whether a shared certificate covers the host, or the issuer either orders a certificate or reports why it cannot.
    /// Also true until the issuer's list has been read, so that nothing is reported too early.
    pub fn issues_for_host(&self, owner: &ObjectReference, host: &str) -> bool {
        self.published.is_none()
            || self.certificates.shared_keys.iter().any(|shared| covers(&shared.hosts, host))
            || self.listed_certificates(owner).any(|listed| covers(&listed.hosts, host))
    }

    /// For a listener with a wildcard or without a host, a certificate for one of its hosts is enough.
    pub fn issues_for_listener(&self, gateway: &ObjectReference, hostname: Option<&str>) -> bool {
        let listed = self.listed_certificates(gateway).flat_map(|listed| &listed.hosts);
        let mut names = listed.chain(self.certificates.shared_keys.iter().flat_map(|shared| &shared.hosts));
        self.issues_for_host(gateway, hostname.unwrap_or_default())
            || names.any(|name| hostname.is_none_or(|wildcard| is_below(name, wildcard)))
    }

    /// Removes the hosts that need nothing from the requests, and gives the other hosts their shared certificates. Call
    /// this after passthrough and the default certificate were added.
    pub(super) fn complete_tls_requests(&mut self) {
        let mut requests = std::mem::take(&mut self.tls_requests);
        for request in &mut requests {
            let mut hosts = std::mem::take(&mut request.hosts);
            hosts.retain(|host| self.needs_certificate(request, host));
            request.hosts = hosts;
        }
        requests.retain(|request| !request.hosts.is_empty());
        requests.iter().for_each(|request| self.serve_request(request));
        self.tls_requests = requests;

        for port in self.table.ports.values_mut().filter(|port| port.uses_tls) {
            let keys = self.certificates.shared_keys.iter().filter_map(|shared| shared.key.clone());
            port.shared_certificates.extend(keys);
        }
        self.report_unmatched_hosts();
        let Some(published) = self.published.clone() else { return };
        // The issuer reports a failed renewal with its cause, so the expiry needs no second fault.
        let failed = published.certificates.iter().filter(|listed| listed.failure.is_some());
        for secret in failed.flat_map(|listed| &listed.secret) {
            let secret = NamespacedName::new(&secret.namespace, &secret.name);
            self.served_certificates.retain(|served| !served.is_managed || served.secret != secret);
        }
        // Gateways with only HTTPS do not open the port for HTTP.
        if !published.http_answers.is_empty() {
            self.port(self.ports.http, false);
        }
        self.table.published = published;
    }

    fn report_unmatched_hosts(&mut self) {
        for (host, ingress) in std::mem::take(&mut self.unmatched_hosts) {
            let sample = host.replacen('*', "any", 1);
            let has_https = self.table.ports.get(&self.ports.https).is_some_and(|port| {
                let served =
                    port.find_certificate(&sample).or_else(|| port.find_fallback_certificate(&sample));
                port.passthrough_routes.contains_key(&host)
                    || served.is_some_and(|certificate| has_host_name(certificate, &sample))
            });
            if !has_https && !self.has_unread_objects && !self.issues_for_host(&ingress, &host) {
                let message =
                    format!("tls.hosts matches no rule, and {host:?} has no certificate: correct tls.hosts");
                self.report_problem(&ingress, UNMATCHED_TLS_REASON, message);
            }
        }
    }

    fn port_of_request(&self, request: &TlsRequest) -> u16 {
        match request.source {
            TlsRequestSource::Ingress => self.ports.https,
            TlsRequestSource::Listener { port } | TlsRequestSource::AttachedRoute { port } => port,
        }
    }

    fn is_foreign_certificate_for(&self, certificate: Option<&Arc<CertifiedKey>>, host: &str) -> bool {
        certificate.is_some_and(|certificate| {
            let mut foreign = self.served_certificates.iter().filter(|served| !served.is_managed);
            foreign.any(|served| Arc::ptr_eq(&served.certificate, certificate))
                && has_host_name(certificate, &host.replacen('*', "any", 1))
        })
    }

    fn needs_certificate(&self, request: &TlsRequest, host: &str) -> bool {
        let Some(port) = self.table.ports.get(&self.port_of_request(request)) else {
            return !host.is_empty();
        };
        let sample = host.replacen('*', "any", 1);
        let served = || port.find_certificate(&sample).or_else(|| port.find_fallback_certificate(&sample));
        let has_other_certificate = request.source == TlsRequestSource::Ingress
            && request.secret.is_none()
            && self.is_foreign_certificate_for(served(), host);
        !host.is_empty() && !port.passthrough_routes.contains_key(host) && !has_other_certificate
    }

    fn serve_request(&mut self, request: &TlsRequest) {
        let (owner, mut needs_secret) = (&request.owner, false);
        for host in &request.hosts {
            needs_secret |= !self.serve_shared_key(request, host);
            if self.issues_for_host(owner, host) {
                // A Secret lacks a new host until the next order has ended.
                self.tls_hosts.retain(|(known_host, known_owner)| known_host != host || known_owner != owner);
            } else if request.options.has_resolver
                && request.secret.is_none()
                && !self.has_unread_objects
                && !self.managed_certificates().any(|listed| covers(&listed.hosts, host))
            {
                let message =
                    format!("certResolver gets no certificate until you run {CERTIFICATE_COMMANDS}");
                self.report_problem(owner, CERTIFICATES_OFF_REASON, message);
            }
        }
        let Some(secret) = request.secret.as_ref().filter(|_| !needs_secret) else { return };
        let name = Some(TlsSecretName::new(&secret.namespace, &secret.name));
        let is_renewed = self.managed_certificates().any(|listed| listed.secret == name);
        for served in &mut self.served_certificates {
            served.is_replaced |= !is_renewed && served.owner == *owner && served.secret == *secret;
        }
    }

    /// Returns whether the host gets a shared certificate, which takes precedence over a Secret that Bramble no longer renews.
    fn serve_shared_key(&mut self, request: &TlsRequest, host: &str) -> bool {
        let mut matches = self.certificates.shared_keys.iter().filter(|shared| covers(&shared.hosts, host));
        let found = matches.find_map(|shared| Some((shared.secret.clone(), shared.key.clone()?)));
        let Some((secret, certificate)) = found else { return false };
        let number = self.port_of_request(request);
        let current = self.table.ports.get(&number).and_then(|port| port.find_certificate(host));
        let has_renewed_secret = self.managed_certificates().any(|listed| {
            listed.secret.as_ref().is_some_and(|secret| !secret.is_shared()) && covers(&listed.hosts, host)
        }) && current.is_some_and(|current| has_host_name(current, host));
        if has_renewed_secret || self.is_foreign_certificate_for(current, host) {
            return false;
        }
        if let Some(port) = self.port(number, true) {
            port.prefer_certificate(host, certificate.clone());
        }
        let owner = request.owner.clone();
        if !self.served_certificates.iter().any(|served| served.owner == owner && served.secret == secret) {
            self.served_certificates.push(ServedCertificate {
                owner,
                secret,
                certificate,
                is_managed: true,
                is_replaced: false,
            });
        }
        true
    }
}
