//! Finds the Secrets and Services that the authentication of an Ingress needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use ingress_server::auth::client_authority::ClientAuthority;
use ingress_server::auth::client_certificates::ClientCertificatePolicy;
use ingress_server::auth::password_file::{BasicAuth, PasswordFile};
use ingress_server::routing::backend::WeightedBackend;
use ingress_server::routing::backend_protocol::BackendProtocol;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::filters::forward_auth::{AuthUrl, ForwardAuth};
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::translate::annotations::{ClientCertificateAnnotations, IngressAnnotations, RefusalScope};
use crate::translate::routing_builder::{RoutingBuilder, SecretProblem};

/// Adds the passwords and the forward authentication that the annotations name to their policy.
pub(super) fn add_authentication(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    annotations: &mut IngressAnnotations,
) {
    if let Some(auth) = annotations.basic_auth.take() {
        let users = builder.secret(&auth.secret).and_then(|secret| {
            let users = secret.data.as_ref().and_then(|data| PasswordFile::from_secret(data, auth.format));
            users.ok_or_else(|| SecretProblem::NoUsers(auth.secret.clone()))
        });
        let users = check_users(builder, ingress, &auth.secret.to_string(), users);
        annotations.policy.basic_auth = Some(BasicAuth { realm: auth.realm, users });
    }
    if let Some(auth) = annotations.forward_auth.take() {
        let namespace = ingress.namespace.as_deref().unwrap_or_default();
        let mut backend = find_auth_backend(builder, ingress, &auth.url, namespace);
        // Only external hosts have a name here. Without verification, a machine on the path could approve requests.
        if let Some(host) = backend.as_mut().and_then(|backend| backend.host.as_mut()) {
            Arc::make_mut(host).verifies_certificate = !annotations.skips_auth_tls_verification;
        }
        annotations
            .policy
            .filters
            .push(RequestFilter::ForwardAuth(Arc::new(ForwardAuth { backend, ..auth })));
    }
}

/// Adds the policy for client certificates. Without its CA, all requests for the hosts of the Ingress are refused.
pub(super) fn add_client_certificates(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    annotations: &mut IngressAnnotations,
) {
    let settings = annotations.client_certificate.take().filter(|settings| !settings.secret.is_empty());
    let Some(ClientCertificateAnnotations { secret, depth, options }) = settings else { return };
    let name = NamespacedName::new(ingress.namespace.as_deref().unwrap_or_default(), &secret);
    let authority = builder.secret(&name).and_then(|secret| {
        ClientAuthority::from_secret(secret.data.as_ref().unwrap_or(&BTreeMap::new()), depth.unwrap_or(1))
            .map_err(|error| SecretProblem::InvalidAuthority(name.clone(), error))
    });
    match authority {
        Ok(authority) => {
            annotations.policy.client_certificate =
                Some(Arc::new(ClientCertificatePolicy { authority, options }))
        }
        Err(problem) => {
            annotations.refusal = Some(RefusalScope::Hosts);
            if problem != SecretProblem::Unknown {
                let message = format!(
                    "{problem}. All requests for the hosts of this Ingress get an error until the Secret in the \
                     annotation auth-tls-secret has the CA of the clients"
                );
                builder.report_refusal(ingress, "InvalidSecret", message);
            }
        }
    }
}

/// Reports the problems of the users in a Secret. Without users, all sign-ins fail.
pub(super) fn check_users(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    secret: &str,
    users: Result<PasswordFile, SecretProblem>,
) -> Option<Arc<PasswordFile>> {
    match users.as_ref().map(PasswordFile::des_hash_count) {
        Ok(0) => {}
        Ok(count) => {
            let message = format!(
                "the Secret {secret} has DES hashes for {count} of its users, so only the first 8 characters of their \
                 passwords are checked: create these entries again with htpasswd -B"
            );
            builder.report_problem(ingress, "WeakPasswordHash", message);
        }
        Err(problem) => builder.report_secret_problem(ingress, problem),
    }
    users.ok().map(Arc::new)
}

/// Short names of Services are relative to `namespace`.
pub(super) fn find_auth_backend(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    url: &AuthUrl,
    namespace: &str,
) -> Option<WeightedBackend> {
    let (host, port) = url.host_and_port()?;
    let protocol = if url.uses_tls { BackendProtocol::Http1OverTls } else { BackendProtocol::Http1 };
    match builder.services.find_host(host, port, namespace) {
        Ok(backend) => Some(WeightedBackend { protocol, ..backend }),
        Err(error) => {
            let message = format!(
                "all requests get an error until the authentication service {host}:{port} is installed or its URL is \
                 corrected: {error}"
            );
            builder.report_refusal(ingress, "InvalidBackend", message);
            None
        }
    }
}
