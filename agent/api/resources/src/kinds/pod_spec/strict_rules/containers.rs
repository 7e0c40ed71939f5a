//! Validation of the block devices, resource claims, HTTP headers and downward API references of a container.

use serde_json::Value;

use super::{HUGE_PAGE_RULES, SECURITY_CONTEXT_RULE};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, validate_enum, value_not_found,
};

pub fn validate_container(spec: &Value, container: &Value, field: &str, causes: &mut StatusCauses) {
    validate_fields(CONTAINER_RULES, container, field, causes);
    validate_block_devices(spec, container, field, causes);
    let claims = array_at(container, "/resources/claims");
    for (i, claim) in claims.iter().enumerate() {
        let field = format!("{field}.resources.claims[{i}]");
        if !array_at(spec, "/resourceClaims").iter().any(|declared| declared["name"] == claim["name"]) {
            causes.push(value_not_found(field, claim["name"].clone()));
        } else if claims[..i].contains(claim) {
            causes.push(duplicate_value(field, claim["name"].clone()));
        }
    }
}

const CONTAINER_RULES: &[FieldRule] = &[
    FieldRule::items("env", &[FieldRule::fields("valueFrom", DOWNWARD_API_RULES)]),
    FieldRule::fields("resources", HUGE_PAGE_RULES),
    FieldRule::items(
        "resources.claims",
        &[FieldRule::text("request", names::validate_dns_label).if_not_empty()],
    ),
    FieldRule::items(
        "volumeMounts",
        &[
            FieldRule::required("mountPropagation").if_present(),
            FieldRule::required("recursiveReadOnly").if_present(),
        ],
    ),
    FieldRule::items(
        "volumeDevices",
        &[FieldRule::required_text("devicePath", names::validate_no_parent_directory)],
    ),
    FieldRule::unique("volumeDevices", "name"),
    FieldRule::unique("volumeDevices", "devicePath"),
    FieldRule::fields(
        "securityContext",
        &[FieldRule::required("procMount").if_present(), SECURITY_CONTEXT_RULE],
    ),
    FieldRule::items("livenessProbe.httpGet.httpHeaders", HEADER_RULES),
    FieldRule::items("readinessProbe.httpGet.httpHeaders", HEADER_RULES),
    FieldRule::items("startupProbe.httpGet.httpHeaders", HEADER_RULES),
    FieldRule::items("lifecycle.postStart.httpGet.httpHeaders", HEADER_RULES),
    FieldRule::items("lifecycle.preStop.httpGet.httpHeaders", HEADER_RULES),
];

const HEADER_RULES: &[FieldRule] = &[FieldRule::required_text("name", |name| {
    let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_valid { Vec::new() } else { vec!["must consist of letters, digits and '-'".to_owned()] }
})];

/// The rules for an environment variable's source, and for a file of a downward API volume.
pub const DOWNWARD_API_RULES: &[FieldRule] = &[
    FieldRule::supported("fieldRef.apiVersion", &["v1"]).if_not_empty(),
    FieldRule::value("resourceFieldRef", |reference, field, causes| {
        const BYTE_UNITS: [&str; 13] =
            ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
        let units =
            if str_at(reference, "/resource").ends_with(".cpu") { &["1m", "1"][..] } else { &BYTE_UNITS };
        match str_at(reference, "/divisor") {
            "" | "0" => {}
            divisor => validate_enum(divisor, format!("{field}.divisor"), units, causes),
        }
    }),
];

/// A block device comes from a claim, and shares neither its volume nor its path with a mount.
fn validate_block_devices(spec: &Value, container: &Value, field: &str, causes: &mut StatusCauses) {
    for (i, device) in array_at(container, "/volumeDevices").iter().enumerate() {
        let (name, field) = (str_at(device, "/name"), format!("{field}.volumeDevices[{i}]"));
        let is_mounted = array_at(container, "/volumeMounts")
            .iter()
            .any(|mount| mount["name"] == name || mount["mountPath"] == device["devicePath"]);
        match array_at(spec, "/volumes").iter().find(|volume| volume["name"] == name) {
            None => causes.push(value_not_found(format!("{field}.name"), name)),
            Some(volume) if volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null() => {
                let message = "must name a volume of the type persistentVolumeClaim or ephemeral";
                causes.push(invalid_value(format!("{field}.name"), name, message));
            }
            Some(_) if is_mounted => {
                causes.push(invalid_value(
                    field,
                    name,
                    "must not have the name or path of one of the volumeMounts",
                ));
            }
            Some(_) if spec["hostUsers"] == false => {
                causes.push(forbidden_field(field, "when `hostUsers` is false"))
            }
            Some(_) => {}
        }
    }
}
