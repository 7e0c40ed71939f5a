//! Warnings about fields of pods, Services and volumes that have no effect in Bramble.
//!
//! The warnings belong to types of the schema, so they also apply in the templates of pods and claims.
//! `ignored_fields/decisions.txt` names the code that acts on each of the other fields.

use std::fmt::Write;

use serde_json::Value;

use crate::KindDescriptor;
use crate::encoding::json::{object_at, str_at};
use crate::rules::storage::LOCAL_PATH_CLASS;
use crate::schema::{StructuralSchema, builtin};

struct IgnoredField {
    /// The names of the types in `core.v1` that have the field.
    types: &'static [&'static str],
    name: &'static str,
    /// Gets the object that has the field, and the field's value. It is false for values that make no difference.
    is_ignored: fn(&Value, &Value) -> bool,
    message: &'static str,
}

impl IgnoredField {
    const fn new(types: &'static [&'static str], name: &'static str, message: &'static str) -> Self {
        Self { types, name, is_ignored: |_, _| true, message }
    }

    const fn only_if(self, is_ignored: fn(&Value, &Value) -> bool) -> Self {
        Self { is_ignored, ..self }
    }
}

const SECURITY_CONTEXTS: &[&str] = &["PodSecurityContext", "SecurityContext"];
const CLAIM_SPEC: &[&str] = &["PersistentVolumeClaimSpec"];

const NO_SELINUX: &str = "has no effect; nodes do not use SELinux";
const NO_RESOURCE_CLAIMS: &str = "has no effect; containers start without these devices, use a device plugin";
const NO_PROJECTION: &str = "is not supported; pods that use it will not start";
const NO_SCTP: &str = "nodes do not forward SCTP, only TCP and UDP";
const NOT_LOCAL_PATH: &str = "is not supported by the class local-path; use a class of a CSI driver";

const IGNORED_FIELDS: &[IgnoredField] = &[
    IgnoredField::new(SECURITY_CONTEXTS, "seLinuxOptions", NO_SELINUX)
        // These types turn SELinux off for the container. CSI drivers commonly set them.
        .only_if(|_, options| !["spc_t", "unconfined_t"].contains(&str_at(options, "/type"))),
    IgnoredField::new(&["PodSecurityContext"], "seLinuxChangePolicy", NO_SELINUX),
    IgnoredField::new(SECURITY_CONTEXTS, "windowsOptions", "has no effect; nodes run Linux"),
    IgnoredField::new(&["PodSpec"], "resourceClaims", NO_RESOURCE_CLAIMS),
    IgnoredField::new(&["ResourceRequirements"], "claims", NO_RESOURCE_CLAIMS),
    IgnoredField::new(&["PodSpec"], "schedulingGroup", "has no effect; pods are scheduled one by one"),
    IgnoredField::new(
        &["PodSpec"],
        "resources",
        "huge pages are not limited for the pod; limit its containers",
    )
    .only_if(|_, resources| {
        object_at(resources, "/limits").into_iter().flatten().any(|(name, _)| name.starts_with("hugepages-"))
    }),
    IgnoredField::new(
        &["Lifecycle"],
        "stopSignal",
        "has no effect; containers get the STOPSIGNAL of their image",
    ),
    IgnoredField::new(&["ObjectFieldSelector"], "apiVersion", "has no effect; fieldPath is read as in v1")
        .only_if(|_, version| version != "v1"),
    IgnoredField::new(&["ContainerPort"], "hostPort", NO_SCTP).only_if(|port, _| port["protocol"] == "SCTP"),
    IgnoredField::new(&["ServicePort"], "protocol", NO_SCTP).only_if(|_, protocol| protocol == "SCTP"),
    IgnoredField::new(&["VolumeProjection"], "clusterTrustBundle", NO_PROJECTION),
    IgnoredField::new(&["VolumeProjection"], "podCertificate", NO_PROJECTION),
    IgnoredField::new(CLAIM_SPEC, "dataSource", NOT_LOCAL_PATH).only_if(is_local_path_claim),
    IgnoredField::new(CLAIM_SPEC, "dataSourceRef", NOT_LOCAL_PATH).only_if(is_local_path_claim),
    IgnoredField::new(CLAIM_SPEC, "volumeAttributesClassName", NOT_LOCAL_PATH).only_if(is_local_path_claim),
    IgnoredField::new(
        &["TypedObjectReference"],
        "namespace",
        "sources in other namespaces are not supported",
    ),
    IgnoredField::new(&["VolumeResourceRequirements"], "limits", "has no effect; the request sets the size"),
    IgnoredField::new(
        &["LocalVolumeSource"],
        "fsType",
        "has no effect; nodes do not format or mount devices",
    ),
];

fn is_local_path_claim(spec: &Value, _: &Value) -> bool {
    spec["storageClassName"] == LOCAL_PATH_CLASS
}

/// Warns about the ignored fields of a new object, or of an update of `old` that changes its specification.
pub fn warn_ignored_fields(
    kind: &KindDescriptor,
    new: &Value,
    old: Option<&Value>,
    warnings: &mut Vec<String>,
) {
    let (group, plural) = (&*kind.group, &*kind.plural);
    let is_covered = matches!(
        (group, plural),
        ("apps" | "batch", _)
            | (
                "",
                "pods"
                    | "podtemplates"
                    | "replicationcontrollers"
                    | "services"
                    | "persistentvolumes"
                    | "persistentvolumeclaims"
            )
    );
    // As upstream, updates of pods give no warnings, because controllers make many of them.
    if !is_covered || (old.is_some() && plural == "pods") {
        return;
    }
    let name = if plural == "podtemplates" { "template" } else { "spec" };
    let schema =
        builtin::find_kind(&kind.api_version(), &kind.kind).and_then(|kind| kind.schema.property(name));
    if let Some(schema) = schema.filter(|_| old.is_none_or(|old| old[name] != new[name])) {
        warn_nested_fields(schema, &new[name], &mut name.to_owned(), warnings);
    }
}

/// `path` is the path of `value`. It is one buffer for all fields, and unchanged when the function returns.
fn warn_nested_fields(
    schema: &StructuralSchema,
    value: &Value,
    path: &mut String,
    warnings: &mut Vec<String>,
) {
    let path_length = path.len();
    if let (Some(item_schema), Some(items)) = (&schema.items, value.as_array()) {
        for (i, item) in items.iter().enumerate() {
            let _ = write!(path, "[{i}]");
            warn_nested_fields(item_schema, item, path, warnings);
            path.truncate(path_length);
        }
    }
    let (Some(message), Some(fields)) = (schema.message(), value.as_object()) else { return };
    let type_name = message.name.strip_prefix("core.v1.").unwrap_or_default();
    for field in IGNORED_FIELDS.iter().filter(|field| field.types.contains(&type_name)) {
        if has_non_zero_value(&value[field.name]) && (field.is_ignored)(value, &value[field.name]) {
            warnings.push(format!("{path}.{}: {}", field.name, field.message));
        }
    }
    for (name, field_value) in fields.iter().filter(|(_, value)| value.is_object() || value.is_array()) {
        if let Some(field_schema) = schema.property(name) {
            path.extend([".", name.as_str()]);
            warn_nested_fields(field_schema, field_value, path, warnings);
            path.truncate(path_length);
        }
    }
}

/// False for values that request nothing, such as the `seLinuxOptions: {}` of many Helm charts.
fn has_non_zero_value(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_i64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(has_non_zero_value),
        Value::Object(fields) => fields.values().any(has_non_zero_value),
    }
}

#[cfg(test)]
mod tests;
