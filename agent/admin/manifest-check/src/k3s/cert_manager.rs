//! Translates the issuers of cert-manager into the command that turns on Bramble's certificates.

use std::collections::BTreeSet;

use agent_socket::FindingStatus;
use resources::{array_at, str_at};
use serde_json::Value;

use super::certificate_command::CertificateCommand;
use crate::findings::{FindingList, InputObject};
use crate::text_fields::{TextField, text_fields};

const GROUP: &str = "cert-manager.io";

/// Whether [`report_cert_manager_objects`] has a finding about the object.
pub(crate) fn is_cert_manager_object(input: &InputObject) -> bool {
    ["Certificate", "ClusterIssuer", "Issuer"].iter().any(|kind| input.is_kind(GROUP, kind))
}

pub(crate) fn report_cert_manager_objects(objects: &[InputObject], findings: &mut FindingList) {
    for input in objects.iter().filter(|input| is_cert_manager_object(input)) {
        if input.object.id.kind == "Certificate" {
            let (message, remedy) = explain_certificate(input, objects);
            findings.add(FindingStatus::Warning, input, message.to_owned(), remedy);
        } else if input.object.content["spec"]["acme"].is_object() {
            let message = "needs cert-manager, whose work for sites Bramble does itself".to_owned();
            let remedy = format!("to replace the issuer, {}", translate_issuer(input, objects).to_remedy());
            findings.add(FindingStatus::Warning, input, message, &remedy);
        } else {
            let remedy = "keep cert-manager. For sites in .local, .home.arpa, .internal and .lan, you can run \
                `kube-config certificates home-ca` instead";
            findings.add(FindingStatus::Warning, input, "needs cert-manager".to_owned(), remedy);
        }
    }
}

fn texts_at<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    array_at(value, pointer).iter().filter_map(Value::as_str)
}

fn translate_issuer<'a>(issuer: &'a InputObject, objects: &'a [InputObject]) -> CertificateCommand<'a> {
    let acme = &issuer.object.content["spec"]["acme"];
    let mut command = CertificateCommand {
        names: find_names_of_issuer(issuer, objects),
        email: str_at(acme, "/email"),
        directory: str_at(acme, "/server"),
        has_directory_ca: acme["caBundle"].is_string() || acme["skipTLSVerify"] == true,
        external_account: str_at(acme, "/externalAccountBinding/keyID"),
        ..CertificateCommand::default()
    };
    for solver in array_at(acme, "/solvers") {
        command
            .names
            .extend(texts_at(solver, "/selector/dnsZones").chain(texts_at(solver, "/selector/dnsNames")));
        let provider = solver["dns01"].as_object().into_iter().flatten().find(|(_, value)| value.is_object());
        let Some((name, settings)) = provider else { continue };
        command.dns_providers.insert(settings["solverName"].as_str().unwrap_or(name));
        if name == "rfc2136" {
            command.dns_server = str_at(settings, "/nameserver");
            command.tsig_key_name = str_at(settings, "/tsigKeyName");
            command.tsig_algorithm = settings["tsigAlgorithm"].as_str().unwrap_or("HMACMD5");
        }
    }
    command
}

/// Returns the hosts of the Certificates, Ingresses and Gateways that use an issuer.
fn find_names_of_issuer<'a>(issuer: &InputObject, objects: &'a [InputObject]) -> BTreeSet<&'a str> {
    let id = &issuer.object.id;
    let is_for_cluster = id.kind == "ClusterIssuer";
    let annotation = if is_for_cluster { "cert-manager.io/cluster-issuer" } else { "cert-manager.io/issuer" };
    let mut names = BTreeSet::new();
    for object in objects.iter().map(|input| &input.object) {
        let (annotations, spec) = (&object.content["metadata"]["annotations"], &object.content["spec"]);
        let names_issuer = annotations[annotation] == id.name
            || annotations["kubernetes.io/tls-acme"] == "true"
            || spec["issuerRef"]["name"] == id.name;
        if names_issuer && (is_for_cluster || object.id.namespace_or_default() == id.namespace_or_default()) {
            names.extend(texts_at(spec, "/dnsNames").chain(spec["commonName"].as_str()));
            names.extend(array_at(spec, "/tls").iter().flat_map(|tls| texts_at(tls, "/hosts")));
            let listeners =
                array_at(spec, "/listeners").iter().filter(|listener| listener["tls"].is_object());
            names.extend(listeners.filter_map(|listener| listener["hostname"].as_str()));
        }
    }
    names
}

/// Returns the message and the remedy.
fn explain_certificate(certificate: &InputObject, objects: &[InputObject]) -> (&'static str, &'static str) {
    let (id, spec) = (&certificate.object.id, &certificate.object.content["spec"]);
    let is_named_in = |path_ends: &[&str]| {
        let is_reference = |field: TextField| {
            spec["secretName"] == field.text && path_ends.iter().any(|end| field.path.ends_with(end))
        };
        let neighbors = objects
            .iter()
            .filter(|input| input.object.id.namespace_or_default() == id.namespace_or_default());
        neighbors.flat_map(|input| text_fields(&input.object.content["spec"])).any(is_reference)
    };
    if is_named_in(&["secret.secretName", "secret.name", "secretKeyRef.name"]) {
        (
            "needs cert-manager, because a pod reads its Secret",
            "keep cert-manager. Bramble issues certificates only for sites",
        )
    } else if texts_at(spec, "/dnsNames").any(|name| name.starts_with("*.")) {
        (
            "needs cert-manager, but Bramble can serve a wildcard to all sites itself",
            "leave it out with its Secret and any default certificate that names the Secret, and give --dns and --wildcard \
             to `kube-config certificates enable`",
        )
    } else if is_named_in(&["tls.secretName", "certificateRefs.name"]) {
        (
            "needs cert-manager, but Bramble can issue the certificate for the site that names its Secret",
            "leave it out with its Secret, and run the command that replaces its issuer. Bramble does not renew a copied Secret",
        )
    } else {
        (
            "needs cert-manager, because no site in the manifests names its Secret",
            "keep cert-manager, or leave the Certificate out if only an Ingress, Gateway or IngressRoute uses the Secret",
        )
    }
}
