//! Applies a ServersTransport, which says whether the certificate of an application is verified.

use std::collections::BTreeMap;
use std::sync::Arc;

use ingress_server::routing::backend::{BackendHost, WeightedBackend};
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use serde::Deserialize;
use serde_json::Value;

use super::objects::{TraefikError, TraefikKind, ignored_fields};
use crate::translate::annotations::IngressAnnotations;
use crate::translate::routing_builder::RoutingBuilder;

const HARMLESS_FIELDS: [&str; 6] =
    ["cipherSuites", "disableHTTP2", "forwardingTimeouts", "maxIdleConnsPerHost", "maxVersion", "minVersion"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TransportSpec {
    insecure_skip_verify: bool,
    server_name: String,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

/// Applies `service.serverstransport`. Ingresses are also served if it cannot be used, because they never verify
/// certificates without it.
pub(crate) fn apply_transport_of_service(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    annotations: &IngressAnnotations,
    service: &Service,
    backend: &mut WeightedBackend,
) {
    let Some(name) = annotations.servers_transport(service) else { return };
    let service_name = NamespacedName::from_metadata(&service.metadata);
    let transport = NamespacedName::new(&service_name.namespace, name);
    if let Err(error) = apply_transport(builder, ingress, &transport, backend) {
        let message = format!(
            "in the Service {}, service.serverstransport has no effect, and no certificate is verified: {error}",
            service_name.name
        );
        // Several paths can have the same Service.
        if !builder.problems.iter().any(|known| known.object == *ingress && known.message == message) {
            builder.report_problem(ingress, "UnsupportedAnnotation", message);
        }
    }
}

pub(super) fn apply_transport(
    builder: &mut RoutingBuilder<'_>,
    owner: &ObjectReference,
    name: &NamespacedName,
    backend: &mut WeightedBackend,
) -> Result<(), TraefikError> {
    let transport =
        builder.traefik.objects.find(TraefikKind::ServersTransport, &name.namespace, &name.name)?;
    let subject = format!("the ServersTransport {}", transport.name);
    let mut spec: TransportSpec = transport.parse_spec()?;
    let is_verified = backend.protocol.uses_tls() && !spec.insecure_skip_verify;
    if !is_verified {
        spec.other.retain(|field, _| !["rootCAs", "rootCAsSecrets"].contains(&field.as_str()));
    }
    let mut ignored = ignored_fields(&spec.other, &HARMLESS_FIELDS, &subject)?;
    // A host outside of the cluster has one name for DNS and TLS.
    let external = backend.external_host();
    let name = external.map_or(spec.server_name.as_str(), |(name, _)| name);
    let has_other_name = !spec.server_name.is_empty() && !spec.server_name.eq_ignore_ascii_case(name);
    if is_verified && (name.is_empty() || has_other_name || backend.protocol.is_http2()) {
        return Err(TraefikError::Unusable(format!(
            "{subject} needs insecureSkipVerify. A certificate can only be verified with HTTP/1, for an externalName or \
             for the serverName of pods"
        )));
    }
    ignored.extend(has_other_name.then_some("serverName"));
    if !name.is_empty() {
        let (name, external_port) = (name.to_owned(), external.map(|(_, port)| port));
        backend.host = Some(Arc::new(BackendHost { name, external_port, verifies_certificate: is_verified }));
    }
    report_ignored_fields(builder, owner, &subject, &ignored);
    Ok(())
}

pub(super) fn report_ignored_fields(
    builder: &mut RoutingBuilder<'_>,
    object: &ObjectReference,
    subject: &str,
    fields: &[&str],
) {
    if !fields.is_empty() {
        let message =
            format!("in {subject}, these fields are not supported and have no effect: {}", fields.join(", "));
        builder.report_problem(object, "UnsupportedField", message);
    }
}
