//! CertificateSigningRequest: validation and table columns.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column, text_cell};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, copy_field, int_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, validate_enum};
use crate::{BuiltinKind, Subresource};

const KEY_USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "data encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Conditions that are either true or absent, and that cannot be removed.
const FINAL_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];

pub const CERTIFICATE_SIGNING_REQUEST: BuiltinKind = BuiltinKind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    subresources: &[Subresource::Status, Subresource::Approval],
    columns: &[
        NAME_COLUMN,
        AGE_COLUMN,
        string_column("SignerName", |request, _| text_cell(request, "/spec/signerName")),
        string_column("Requestor", |request, _| text_cell(request, "/spec/username")),
        string_column("RequestedDuration", |request, _| requested_duration(request).into()),
        string_column("Condition", |request, _| request_condition(request).into()),
    ],
    selectable_fields: &[("spec.signerName", "/spec/signerName")],
    // The spec has the identity of the requester, which manifests lack. So an update ignores it.
    prepare_for_update: |new, old| copy_field(new, old, "spec"),
    rules: &[
        // Clients derive names from keys, in base64.
        FieldRule::metadata(names::validate_path_segment_name),
        FieldRule::required_text("spec.request", |text| validate_pem_block(text, "CERTIFICATE REQUEST")),
        FieldRule::required("spec.usages"),
        FieldRule::items("spec.usages", &[FieldRule::supported("", &KEY_USAGES)]),
        FieldRule::unique("spec.usages", ""),
        FieldRule::required_text("spec.signerName", validate_signer_name),
        FieldRule::at_least(
            "spec.expirationSeconds",
            600,
            "may not specify a duration less than 600 seconds (10 minutes)",
        )
        .if_present(),
        FieldRule::immutable("spec"),
        FieldRule::text("status.certificate", |text| validate_pem_block(text, "CERTIFICATE")).if_not_empty(),
        FieldRule::unique("status.conditions", "type"),
        FieldRule::items(
            "status.conditions",
            &[FieldRule::required("type"), FieldRule::value("", validate_condition_status)],
        ),
        FieldRule::object(validate_approval_conditions),
    ],
    ..BASE_KIND
};

fn requested_duration(request: &Value) -> String {
    int_at(request, "/spec/expirationSeconds")
        .map_or_else(|| "<none>".to_owned(), crate::values::time::format_human_duration)
}

/// The condition of a certificate signing request, for example `Pending`, `Approved,Issued` or `Denied`.
fn request_condition(request: &Value) -> String {
    let has_condition =
        |kind: &str| array_at(request, "/status/conditions").iter().any(|c| str_at(c, "/type") == kind);
    let mut states: Vec<&str> = FINAL_CONDITIONS.into_iter().filter(|kind| has_condition(kind)).collect();
    if !has_condition("Approved") && !has_condition("Denied") {
        states.insert(0, "Pending");
    }
    if !str_at(request, "/status/certificate").is_empty() {
        states.push("Issued");
    }
    states.join(",")
}

fn validate_pem_block(base64: &str, block_type: &str) -> Vec<String> {
    let text = STANDARD.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let is_valid = text.is_some_and(|text| text.contains(&format!("-----BEGIN {block_type}-----")));
    if is_valid { Vec::new() } else { vec![format!("PEM block type must be {block_type}")] }
}

fn validate_signer_name(signer: &str) -> Vec<String> {
    match signer.split_once('/') {
        Some(("kubernetes.io", "legacy-unknown")) => {
            vec!["the legacy signerName is not allowed via this API version".to_owned()]
        }
        Some((domain, path)) if !path.contains('/') => {
            let mut messages = names::validate_fully_qualified_domain(domain);
            messages.extend(path.split('.').flat_map(names::validate_dns_subdomain));
            messages
        }
        _ => {
            vec!["must be a fully qualified domain and path of the form 'example.com/signer-name'".to_owned()]
        }
    }
}

fn validate_condition_status(condition: &Value, field: &str, causes: &mut StatusCauses) {
    let is_final = FINAL_CONDITIONS.contains(&str_at(condition, "/type"));
    let allowed: &[&str] = if is_final { &["True"] } else { &["False", "True", "Unknown"] };
    validate_enum(str_at(condition, "/status"), format!("{field}.status"), allowed, causes);
}

/// A certificate signing request cannot be both approved and denied, and neither can be undone.
fn validate_approval_conditions(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let has_condition = |object: &Value, kind: &str| {
        array_at(object, "/status/conditions").iter().any(|c| str_at(c, "/type") == kind)
    };
    let field = "status.conditions";
    if has_condition(new, "Approved") && has_condition(new, "Denied") {
        causes.push(invalid_value(field, "Denied", "Approved and Denied conditions are mutually exclusive"));
    }
    for kind in FINAL_CONDITIONS {
        if old.is_some_and(|old| has_condition(old, kind) && !has_condition(new, kind)) {
            causes.push(forbidden_field(
                field,
                &format!("updates may not remove a condition of type {kind:?}"),
            ));
        }
    }
    let certificate = |object: &Value| str_at(object, "/status/certificate").to_owned();
    if old.is_some_and(|old| !certificate(old).is_empty() && certificate(old) != certificate(new)) {
        causes.push(forbidden_field(
            "status.certificate",
            "updates may not change existing certificate content",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn request_is_validated_and_approval_is_permanent() {
        let pem = STANDARD.encode("-----BEGIN CERTIFICATE REQUEST-----\n");
        let request = |spec: Value, conditions: &[&str]| {
            let conditions: Vec<Value> =
                conditions.iter().map(|kind| json!({"type": kind, "status": "True"})).collect();
            json!({"metadata": {"name": "r"}, "spec": spec, "status": {"conditions": conditions}})
        };
        let spec = json!({"request": pem, "signerName": "example.com/x", "usages": ["client auth"]});
        let good = request(spec.clone(), &["Approved"]);
        assert_eq!(CERTIFICATE_SIGNING_REQUEST.validate(&good, None), []);
        assert_eq!(request_condition(&good), "Approved");
        assert_eq!(request_condition(&request(spec.clone(), &[])), "Pending");
        let fields = |new: &Value, old: Option<&Value>| -> Vec<String> {
            CERTIFICATE_SIGNING_REQUEST.validate(new, old).into_iter().map(|cause| cause.field).collect()
        };
        let bad = json!({"request": "eA==", "signerName": "plain", "expirationSeconds": 5});
        assert_eq!(
            fields(&request(bad, &[]), None),
            ["spec.request", "spec.usages", "spec.signerName", "spec.expirationSeconds"]
        );
        assert_eq!(fields(&request(spec.clone(), &["Approved", "Denied"]), None), ["status.conditions"]);
        assert_eq!(fields(&request(spec.clone(), &[]), Some(&good)), ["status.conditions"]);
        let mut other = spec;
        other["signerName"] = "example.com/y".into();
        assert_eq!(fields(&request(other, &["Approved"]), Some(&good)), ["spec"]);
    }
}
