//! Applies TLSStores and TLSOptions to the hosts of Ingresses and IngressRoutes.
//!
//! A TLSOption belongs to a whole host, because the handshake comes before the path. If the routes of a host name
//! different ones, Traefik uses only the default, and so drops their client certificates. Here, all of them apply.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ingress_server::auth::client_authority::ClientAuthority;
use ingress_server::auth::client_certificates::{
    CertificateRequirement, ClientCertificateOptions, ClientCertificatePolicy,
};
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::{PathMatcher, RequestMatcher};
use ingress_server::routing::table::{HandshakeRules, Route, RouteOrder, RouteRank};
use k8s_openapi::ByteString;
use k8s_openapi::api::networking::v1::IngressClass;
use serde::Deserialize;
use serde_json::Value;

use super::objects::{
    TlsHost, TraefikError, TraefikKind, TraefikObject, ignored_fields, nodes_replace_traefik,
};
use super::transports::report_ignored_fields;
use crate::translate::ingress_routes::REFUSAL;
use crate::translate::routing_builder::{IssuerOptions, RoutingBuilder, SecretProblem, TlsRequest};

/// The TLSOption and the TLSStore with this name apply to all sites, whatever their namespace is.
const DEFAULT_NAME: &str = "default";
/// Traefik has no such setting, and real chains are shorter.
const MAX_INTERMEDIATES: usize = 8;
const HARMLESS_OPTION_FIELDS: [&str; 6] = [
    "alpnProtocols",
    "cipherSuites",
    "curvePreferences",
    "disableSessionTickets",
    "maxVersion",
    "preferServerCipherSuites",
];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct StoreSpec {
    default_certificate: Option<CertificateSpec>,
    certificates: Vec<CertificateSpec>,
    default_generated_cert: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct CertificateSpec {
    secret_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct OptionSpec {
    min_version: String,
    sni_strict: bool,
    client_auth: ClientAuthSpec,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ClientAuthSpec {
    secret_names: Vec<String>,
    client_auth_type: String,
}

/// The effect of one or several TLSOptions.
#[derive(Clone, Default)]
struct TlsSettings {
    handshake: HandshakeRules,
    client_certificate: Option<Arc<ClientCertificatePolicy>>,
}

/// Call this after all Ingresses and the default certificate of the IngressClass were added.
pub(crate) fn add_tls_settings(builder: &mut RoutingBuilder<'_>, classes: &[Arc<IngressClass>]) {
    let mut hosts: BTreeMap<String, Vec<TlsHost>> = BTreeMap::new();
    for host in std::mem::take(&mut builder.traefik.tls_hosts) {
        hosts.entry(host.host.clone()).or_default().push(host);
    }
    if hosts.is_empty() {
        return;
    }
    let objects = builder.traefik.objects.clone();
    let mut options = TlsOptions::default();
    if nodes_replace_traefik(classes) {
        objects.of_kind(TraefikKind::TlsStore).iter().for_each(|store| add_store(builder, store));
        let all_options = objects.of_kind(TraefikKind::TlsOption).iter();
        options.defaults = all_options.filter(|option| option.name.name == DEFAULT_NAME).cloned().collect();
    }
    // The empty host stands for unknown names, whose handshakes also follow the default TLSOption.
    hosts.entry(String::new()).or_default();
    for (host, users) in &hosts {
        match options.settings_of_host(builder, host, users) {
            Ok(settings) => {
                if let Some(policy) = &settings.client_certificate {
                    builder.hosts.add_client_certificate_policy(host, policy);
                }
                if let Some(port) = builder.port(builder.ports.https, true) {
                    *port.handshake_rules.get_or_default(host) = settings.handshake;
                }
            }
            Err(error) => refuse_host(builder, host, users, &error),
        }
    }
}

fn add_store(builder: &mut RoutingBuilder<'_>, store: &TraefikObject) {
    let report = |builder: &mut RoutingBuilder<'_>, message| {
        builder.report_problem(&store.reference, "UnsupportedField", message);
    };
    if store.name.name != DEFAULT_NAME {
        return report(
            builder,
            format!("as in Traefik, only a TLSStore with the name {DEFAULT_NAME} has an effect"),
        );
    }
    let spec: StoreSpec = match store.parse_spec() {
        Ok(spec) => spec,
        Err(error) => return builder.report_refusal(&store.reference, "UnsupportedField", error.to_string()),
    };
    if spec.default_generated_cert.is_some() {
        let message = "defaultGeneratedCert has no effect: remove it. For one certificate for all sites, run \
            `kube-config certificates enable` with --dns and --wildcard";
        report(builder, message.to_owned());
    }
    for certificate in &spec.certificates {
        let request = TlsRequest::of_ingress(&store.reference, Vec::new(), IssuerOptions::default());
        builder.add_ingress_certificate(
            request,
            NamespacedName::new(&store.name.namespace, &certificate.secret_name),
        );
    }
    let Some(CertificateSpec { secret_name }) = &spec.default_certificate else { return };
    if builder.hosts.default_certificate.is_some() {
        let message =
            "defaultCertificate has no effect, because the IngressClass or another TLSStore names one too";
        return report(builder, message.to_owned());
    }
    match builder.certificate(&store.reference, &NamespacedName::new(&store.name.namespace, secret_name)) {
        Ok(certificate) => builder.hosts.default_certificate = Some(certificate),
        Err(problem) => builder.report_secret_problem(&store.reference, &problem),
    }
}

#[derive(Default)]
struct TlsOptions {
    defaults: Vec<Arc<TraefikObject>>,
    /// Many hosts have the same TLSOption, whose CAs are parsed only once.
    translated: BTreeMap<NamespacedName, Result<TlsSettings, TraefikError>>,
}

impl TlsOptions {
    fn settings_of_host(
        &mut self,
        builder: &mut RoutingBuilder<'_>,
        host: &str,
        users: &[TlsHost],
    ) -> Result<TlsSettings, TraefikError> {
        let (mut options, mut uses_default) = (BTreeMap::new(), false);
        for user in users {
            let Some(NamespacedName { namespace, name }) = &user.option else {
                uses_default = true;
                continue;
            };
            match builder.traefik.objects.find(TraefikKind::TlsOption, namespace, name) {
                Ok(option) if !self.defaults.iter().any(|default| Arc::ptr_eq(default, &option)) => {
                    options.insert(option.name.clone(), option);
                }
                Err(error) if name != DEFAULT_NAME => return Err(error),
                _ => uses_default = true,
            }
        }
        let has_conflict = options.len() + usize::from(uses_default) > 1;
        if has_conflict {
            for user in users {
                let message = format!(
                    "the routes of the host {host:?} name different TLSOptions, so all of them and the default apply to the \
                     whole host: name the same one"
                );
                builder.report_problem(&user.owner, "ConflictingTLSOptions", message);
            }
        }
        // Traefik also uses the default for a rule that names no host.
        if uses_default || has_conflict || host.is_empty() {
            options.extend(self.defaults.iter().map(|option| (option.name.clone(), option.clone())));
        }
        let mut combined = TlsSettings::default();
        for (name, option) in &options {
            let settings =
                self.translated.entry(name.clone()).or_insert_with(|| translate_option(builder, option));
            let TlsSettings { handshake, client_certificate } = settings.clone()?;
            combined.handshake.requires_tls13 |= handshake.requires_tls13;
            combined.handshake.requires_known_name |= handshake.requires_known_name;
            let Some(policy) = client_certificate else { continue };
            match &combined.client_certificate {
                Some(known) if known.authority.digest != policy.authority.digest => {
                    return Err(TraefikError::Unusable(
                        "its TLSOptions have different CAs: keep only one".to_owned(),
                    ));
                }
                Some(known) if known.options.requirement <= policy.options.requirement => {}
                _ => combined.client_certificate = Some(policy),
            }
        }
        Ok(combined)
    }
}

fn translate_option(
    builder: &mut RoutingBuilder<'_>,
    option: &TraefikObject,
) -> Result<TlsSettings, TraefikError> {
    let subject = format!("the TLSOption {}", option.name);
    let invalid =
        |reason: &str| TraefikError::InvalidField { subject: subject.clone(), reason: reason.to_owned() };
    let spec: OptionSpec = option.parse_spec()?;
    let mut ignored = ignored_fields(&spec.other, &HARMLESS_OPTION_FIELDS, &subject)?;
    let requires_tls13 = match spec.min_version.as_str() {
        "VersionTLS13" => true,
        "" | "VersionTLS12" => false,
        _ => {
            ignored.push("minVersion (it is at least VersionTLS12)");
            false
        }
    };
    let ClientAuthSpec { secret_names, client_auth_type } = &spec.client_auth;
    let requirement = match (client_auth_type.as_str(), secret_names.is_empty()) {
        ("NoClientCert", _) | ("", true) => None,
        ("RequestClientCert", _) => {
            ignored.push("clientAuth");
            None
        }
        (_, true) => return Err(invalid("clientAuth needs secretNames")),
        ("" | "RequireAndVerifyClientCert" | "RequireAnyClientCert", _) => {
            Some(CertificateRequirement::Required)
        }
        ("VerifyClientCertIfGiven", _) => Some(CertificateRequirement::Optional),
        _ => return Err(invalid("clientAuthType")),
    };
    report_ignored_fields(builder, &option.reference, &subject, &ignored);
    let mut client_certificate = None;
    if let Some(requirement) = requirement {
        let authority = read_authority(builder, &option.name.namespace, secret_names)?;
        let options = ClientCertificateOptions { requirement, ..ClientCertificateOptions::default() };
        client_certificate = Some(Arc::new(ClientCertificatePolicy { authority, options }));
    }
    let handshake = HandshakeRules { requires_tls13, requires_known_name: spec.sni_strict };
    Ok(TlsSettings { handshake, client_certificate })
}

fn read_authority(
    builder: &mut RoutingBuilder<'_>,
    namespace: &str,
    names: &[String],
) -> Result<ClientAuthority, TraefikError> {
    // All Secrets are requested before the first error ends the translation.
    let secrets: Vec<_> =
        names.iter().map(|name| builder.secret(&NamespacedName::new(namespace, name))).collect();
    let mut bundle = Vec::new();
    for secret in secrets {
        let secret = secret.map_err(|problem| match problem {
            SecretProblem::Unknown => TraefikError::UnreadSecret,
            problem => TraefikError::Unusable(problem.to_string()),
        })?;
        let pem = secret.data.as_ref().and_then(|data| data.get("tls.ca").or(data.get("ca.crt")));
        bundle.extend(pem.iter().flat_map(|pem| &pem.0).chain(b"\n"));
    }
    let data = BTreeMap::from([("ca.crt".to_owned(), ByteString(bundle))]);
    ClientAuthority::from_secret(&data, MAX_INTERMEDIATES).map_err(|error| {
        TraefikError::Unusable(format!(
            "the Secret {namespace}/{} cannot verify clients: {error}",
            names.join(", ")
        ))
    })
}

fn refuse_host(builder: &mut RoutingBuilder<'_>, host: &str, users: &[TlsHost], error: &TraefikError) {
    if users.is_empty() {
        return;
    }
    let mut reported = BTreeSet::new();
    for TlsHost { owner, .. } in users.iter().filter(|_| *error != TraefikError::UnreadSecret) {
        if reported.insert((&owner.kind, &owner.namespace, &owner.name)) {
            let message = format!(
                "all requests for the host {host:?} get an error, because a TLSOption may restrict access and cannot be \
                 used: {error}"
            );
            builder.report_refusal(owner, "InvalidTLSOption", message);
        }
    }
    let matcher = RequestMatcher::from_path(PathMatcher::from_prefix("/"));
    let order = RouteOrder {
        rank: RouteRank::RefusedHost,
        precedence: Reverse(matcher.precedence()),
        creation_time: None,
        object: NamespacedName::default(),
        index: 0,
    };
    let route = Route {
        owner: "tlsoption".to_owned(),
        kind: "TLSOption",
        matcher,
        covers_nested_subdomains: false,
        excluded_hosts: Vec::new(),
        enables_regex: false,
        priority: None,
        protection: None,
        policy: Arc::default(),
        action: REFUSAL,
        order,
    };
    builder.add_ingress_route(&[host.to_owned()], &Arc::new(route), false);
}
