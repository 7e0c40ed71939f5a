//! Tells the issuer of certificates which sites need a certificate from Bramble.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{CertificateIssuer, ListedCertificate, SiteSnapshot, TlsSecretName, TlsSite};
use ingress_server::routing::host_map::includes_host;
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::Service;
use kube_core::params::ListParams;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, ResourceExt};
use tokio::sync::watch;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use crate::translate::routing_builder::{ServedCertificate, TlsRequest, TlsRequestSource, site_object};
use crate::watches::host_claims::find_host_owners;
use crate::watches::object_watch::RouteObjects;

/// The limit of a common name in RFC 5280.
const MAX_ISSUER_CHARS: usize = 64;

/// Returns the Secrets that Certificates name, or `None` if cert-manager is not installed.
///
/// Helm leaves the definitions behind when it removes cert-manager, and any user can create a Service. So cert-manager
/// counts as installed only if both exist.
pub(crate) async fn list_cert_manager_secrets(
    client: &ApiClient,
    services: &[Arc<Service>],
) -> Result<Option<BTreeSet<NamespacedName>>, ApiError> {
    let is_of_cert_manager = |service: &Arc<Service>| {
        service.name_any().ends_with("cert-manager-webhook")
            || service.labels().get("app.kubernetes.io/name").is_some_and(|name| name == "cert-manager")
    };
    if !services.iter().any(is_of_cert_manager) {
        return Ok(None);
    }
    let kind = GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate");
    let resource = ApiResource::from_gvk_with_plural(&kind, "certificates");
    let api = ResourceApi::<DynamicObject>::all_with(client.clone(), &resource);
    let certificates = match api.list(&ListParams::default()).await {
        Err(error) if error.status_code() == Some(404) => return Ok(None),
        result => result?.items,
    };
    let secrets = certificates.iter().filter_map(|certificate| {
        let name = certificate.data["spec"]["secretName"].as_str()?;
        Some(NamespacedName::new(certificate.metadata.namespace.as_deref()?, name))
    });
    Ok(Some(secrets.collect()))
}

pub(crate) fn build_snapshot(
    routes: &RouteObjects,
    requests: &[TlsRequest],
    cert_manager_secrets: Option<&BTreeSet<NamespacedName>>,
) -> SiteSnapshot {
    let is_of_cert_manager = |request: &TlsRequest| {
        let secrets = cert_manager_secrets.zip(request.secret.as_ref());
        secrets.is_some_and(|(all, secret)| request.options.has_issuer_annotation || all.contains(secret))
    };
    let own_requests = requests.iter().filter(|request| !is_of_cert_manager(request));
    let mut sites: Vec<_> = own_requests.filter_map(|request| site_of_request(request, requests)).collect();
    // The stores list objects in any order, and a snapshot must only differ after a change.
    sites.sort_by(|a, b| (&a.object, &a.secret, &a.hosts).cmp(&(&b.object, &b.secret, &b.hosts)));
    SiteSnapshot {
        is_complete: !routes.gateways.has_pending_lists,
        sites,
        host_owners: find_host_owners(routes),
        ..SiteSnapshot::default()
    }
}

/// Returns one entry for each Secret, in a stable order.
pub(crate) fn list_current_certificates(served: &[ServedCertificate]) -> Vec<ListedCertificate> {
    let secrets = BTreeSet::from_iter(served.iter().map(|served| served.secret.clone()));
    let to_listed = |secret: NamespacedName| {
        let uses = served.iter().filter(|served| served.secret == secret);
        let (_, certificate) = parse_x509_certificate(uses.clone().next()?.certificate.cert.first()?).ok()?;
        let extension = certificate.subject_alternative_name().ok().flatten();
        let hosts =
            extension.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
                GeneralName::DNSName(host) => Some(host.to_lowercase()),
                _ => None,
            });
        let issuer = certificate.issuer();
        let name =
            issuer.iter_organization().chain(issuer.iter_common_name()).find_map(|name| name.as_str().ok());
        let name = name.unwrap_or("unknown").chars().take(MAX_ISSUER_CHARS).collect();
        Some(ListedCertificate {
            sites: BTreeSet::from_iter(uses.map(|served| site_object(&served.owner))).into_iter().collect(),
            hosts: hosts.collect(),
            secret: Some(TlsSecretName::new(&secret.namespace, &secret.name)),
            issuer: CertificateIssuer::Unmanaged { name },
            expires_at: Some(certificate.validity().not_after.timestamp()),
            ..ListedCertificate::default()
        })
    };
    secrets.into_iter().filter_map(to_listed).collect()
}

fn site_of_request(request: &TlsRequest, all: &[TlsRequest]) -> Option<TlsSite> {
    // Of several Ingresses for one host, often only one names the Secret.
    let has_other_secret = |host: &String| {
        let mut siblings = all.iter().filter(|other| {
            other.source == TlsRequestSource::Ingress && other.owner.namespace == request.owner.namespace
        });
        request.source == TlsRequestSource::Ingress
            && request.secret.is_none()
            && siblings.any(|other| other.secret.is_some() && other.hosts.contains(host))
    };
    let options = &request.options;
    let hosts = request.hosts.iter().filter(|host| !has_other_secret(host));
    let names: BTreeSet<String> = hosts
        .map(|host| options.domains.iter().find(|name| includes_host(name, host)).unwrap_or(host).clone())
        .collect();
    let is_route = matches!(request.source, TlsRequestSource::AttachedRoute { .. });
    let secret = request.secret.as_ref().filter(|_| !is_route);
    (!names.is_empty()).then(|| TlsSite {
        object: site_object(&request.owner),
        hosts: names.into_iter().collect(),
        secret: secret.map(|secret| TlsSecretName::new(&secret.namespace, &secret.name)),
        asks_for_issuer: options.has_issuer_annotation || options.has_resolver,
    })
}

pub(super) fn send_snapshot(sender: &watch::Sender<SiteSnapshot>, snapshot: SiteSnapshot) {
    if *sender.borrow() != snapshot {
        sender.send_replace(snapshot);
    }
}
