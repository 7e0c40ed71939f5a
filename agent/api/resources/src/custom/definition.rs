//! Defaults and validation of the kind CustomResourceDefinition.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::structural;
use super::validation_rules::is_excessive_cost;
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    array_at, array_objects_mut, bool_at, ensure_object, ensure_spec, object_mut, set_default, str_at,
};
use crate::rules::webhook_client_config;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, too_many_items,
    unsupported_value, validate_text,
};
use crate::validation::{metadata, names};

/// The finalizer that keeps a deleted CRD until all objects of its kind are deleted.
pub const CRD_CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The API group of the kind CustomResourceDefinition.
pub const CRD_GROUP: &str = "apiextensions.k8s.io";
pub const CRD_PLURAL: &str = "customresourcedefinitions";

const MAX_CRD_VERSIONS: usize = 32;
const MAX_PRINTER_COLUMNS: usize = 64;
const MAX_SELECTABLE_FIELDS: usize = 8;
const APPROVAL_ANNOTATION_POINTER: &str = "/metadata/annotations/api-approved.kubernetes.io";

/// Sets the defaults of names, versions and the conversion strategy.
pub fn set_crd_defaults(object: &mut Value) {
    let Some(spec) = ensure_spec(object) else { return };
    if spec.get("preserveUnknownFields") == Some(&Value::Bool(false)) {
        spec.remove("preserveUnknownFields");
    }
    set_default(spec, "conversion", json!({"strategy": "None"}));
    if let Some(conversion) = object_mut(spec, "conversion") {
        conversion.retain(|name, value| name != "webhook" || *value != json!({}));
        let webhook = object_mut(conversion, "webhook");
        if let Some(client) = webhook.and_then(|webhook| object_mut(webhook, "clientConfig")) {
            webhook_client_config::set_client_config_defaults(client);
        }
    }
    for version in array_objects_mut(spec, "versions") {
        for flag in ["served", "storage"] {
            version.entry(flag).or_insert(false.into());
        }
    }
    let Some(names) = ensure_object(spec, "names") else { return };
    let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
    if !kind.is_empty() {
        set_default(names, "singular", kind.to_lowercase());
        set_default(names, "listKind", format!("{kind}List"));
    }
}

pub const CRD_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::object(|new, _, causes| {
        let (group, plural) = (str_at(new, "/spec/group"), str_at(new, "/spec/names/plural"));
        let name = str_at(new, "/metadata/name");
        if name != format!("{plural}.{group}") {
            let message = "must be spec.names.plural+\".\"+spec.group";
            causes.push(invalid_value("metadata.name", name, message));
        }
    }),
    FieldRule::required("spec.group"),
    FieldRule::object(validate_group),
    FieldRule::one_of("spec.scope", &["Cluster", "Namespaced"]),
    FieldRule::object(validate_names),
    FieldRule::items("spec.names.shortNames", DNS_LABELS),
    FieldRule::items("spec.names.categories", DNS_LABELS),
    FieldRule::object(validate_versions),
    FieldRule::object(|new, _, causes| {
        if bool_at(new, "/spec/preserveUnknownFields") {
            let message = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
            causes.push(invalid_value("spec.preserveUnknownFields", true, message));
        }
    }),
    FieldRule::object(|new, _, causes| validate_conversion(&new["spec"]["conversion"], causes)),
    FieldRule::immutable("spec.group"),
    FieldRule::immutable("spec.names.plural"),
    FieldRule::object(validate_crd_update),
];

const DNS_LABELS: &[FieldRule] = &[FieldRule::text("", names::validate_dns_1035_label)];

fn validate_group(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let group = str_at(new, "/spec/group");
    if group.is_empty() {
        return;
    }
    validate_text(group, "spec.group", names::validate_dns_subdomain, causes);
    if !group.contains('.') {
        causes.push(invalid_value("spec.group", group, "should be a domain with at least one dot"));
    }
    let is_protected = ["k8s.io", "kubernetes.io"].iter().any(|protected_domain| {
        group == *protected_domain || group.ends_with(&format!(".{protected_domain}"))
    });
    let approval = str_at(new, APPROVAL_ANNOTATION_POINTER);
    let field = "metadata.annotations[api-approved.kubernetes.io]";
    if is_protected && approval.is_empty() {
        let message = "protected groups must have approval annotation \"api-approved.kubernetes.io\", see https://github.com/kubernetes/enhancements/pull/1111";
        causes.push(required_value(field, message));
    } else if is_protected && !approval.starts_with("unapproved") && !approval.contains("://") {
        let message = "protected groups must have approval annotation \"api-approved.kubernetes.io\" with either a URL or a reason starting with \"unapproved\", see https://github.com/kubernetes/enhancements/pull/1111";
        causes.push(invalid_value(field, approval, message));
    }
}

/// Validates `spec.conversion`. Messages contain the field names of upstream's internal type, such as
/// `webhookClientConfig`.
fn validate_conversion(conversion: &Value, causes: &mut StatusCauses) {
    const CLIENT_CONFIG_FIELD: &str = "spec.conversion.webhookClientConfig";
    const REVIEW_VERSIONS_FIELD: &str = "spec.conversion.conversionReviewVersions";
    let client = conversion.pointer("/webhook/clientConfig").filter(|client| client.is_object());
    let versions = array_at(conversion, "/webhook/conversionReviewVersions");
    match str_at(conversion, "/strategy") {
        "Webhook" => {}
        "" => return causes.push(required_value("spec.conversion.strategy", "")),
        strategy => {
            if strategy != "None" {
                causes.push(unsupported_value("spec.conversion.strategy", strategy, &["None", "Webhook"]));
            }
            let set_fields =
                [(CLIENT_CONFIG_FIELD, client.is_some()), (REVIEW_VERSIONS_FIELD, !versions.is_empty())];
            let message = "should not be set when strategy is not set to Webhook";
            causes.extend(
                set_fields
                    .iter()
                    .filter(|(_, is_set)| *is_set)
                    .map(|(field, _)| forbidden_field(*field, message)),
            );
            return;
        }
    }
    match client {
        Some(client) => webhook_client_config::validate_client_config(client, CLIENT_CONFIG_FIELD, causes),
        None => causes.push(required_value(CLIENT_CONFIG_FIELD, "required when strategy is set to Webhook")),
    }
    let mut seen_versions = BTreeSet::new();
    for (i, version) in versions.iter().filter_map(Value::as_str).enumerate() {
        let field_path = format!("{REVIEW_VERSIONS_FIELD}[{i}]");
        if !seen_versions.insert(version) {
            causes.push(invalid_value(field_path, version, "duplicate version"));
            continue;
        }
        validate_text(version, &field_path, names::validate_dns_1035_label, causes);
    }
    if versions.is_empty() {
        causes.push(required_value(REVIEW_VERSIONS_FIELD, ""));
    } else if !webhook_client_config::REVIEW_VERSIONS
        .iter()
        .any(|supported_version| seen_versions.contains(supported_version))
    {
        let message =
            format!("must include at least one of {}", webhook_client_config::REVIEW_VERSIONS.join(", "));
        causes.push(invalid_value(REVIEW_VERSIONS_FIELD, versions.to_vec(), &message));
    }
}

fn validate_names(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let (name, field_path) =
            (str_at(new, &format!("/spec/names/{field}")), format!("spec.names.{field}"));
        if name.is_empty() {
            causes.push(required_value(field_path, ""));
            continue;
        }
        let messages = names::validate_dns_1035_label(&name.to_lowercase());
        let is_mixed_case = field.ends_with("ind");
        causes.extend(messages.iter().map(|message| {
            let case = "may have mixed case, but should otherwise match: ";
            invalid_value(
                &field_path,
                name,
                &if is_mixed_case { format!("{case}{message}") } else { message.clone() },
            )
        }));
        if !is_mixed_case && field != "listKind" && name != name.to_lowercase() {
            validate_text(name, &field_path, names::validate_dns_1035_label, causes);
        }
    }
    let (kind, list_kind) = (str_at(new, "/spec/names/kind"), str_at(new, "/spec/names/listKind"));
    if !kind.is_empty() && kind == list_kind {
        causes.push(invalid_value("spec.names.listKind", list_kind, "kind and listKind may not be the same"));
    }
}

fn validate_versions(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let versions = array_at(new, "/spec/versions");
    if versions.is_empty() {
        causes.push(required_value("spec.versions", "must specify at least one version"));
        return;
    }
    if versions.len() > MAX_CRD_VERSIONS {
        causes.push(forbidden_field(
            "spec.versions",
            &format!("there may be at most {MAX_CRD_VERSIONS} versions"),
        ));
        return;
    }
    let mut seen_names = BTreeSet::new();
    for (i, version) in versions.iter().enumerate() {
        let (name, field_path) = (str_at(version, "/name"), format!("spec.versions[{i}]"));
        validate_text(name, &format!("{field_path}.name"), names::validate_dns_1035_label, causes);
        if !seen_names.insert(name) {
            causes.push(invalid_value("spec.versions", name, "must contain unique version names"));
        }
        let warning = str_at(version, "/deprecationWarning");
        if version["deprecationWarning"].is_string() && !bool_at(version, "/deprecated") {
            let message = "can only be set for deprecated versions";
            causes.push(invalid_value(format!("{field_path}.deprecationWarning"), warning, message));
        }
    }
    if versions.iter().filter(|v| bool_at(v, "/storage")).count() != 1 {
        let message = "must have exactly one version marked as storage version";
        causes.push(invalid_value("spec.versions", version_names(versions), message));
    }
    // If a field is the same in all versions, upstream reports its errors as errors in the field of `spec`
    // itself.
    let is_same_in_all = |field: &str| versions.iter().all(|v| v.get(field) == versions[0].get(field));
    let has_status = |version: &Value| version.pointer("/subresources/status").is_some_and(|s| !s.is_null());
    for (i, version) in versions.iter().enumerate() {
        let version_path = format!("spec.versions[{i}]");
        let schema = &version["schema"]["openAPIV3Schema"];
        let validate_schema = |path: &str, has_status: bool| {
            let mut schema_causes = structural::validate_structural_schema(schema, path, has_status);
            // As upstream, a stored schema may exceed the cost limit. Ratcheting does not cover this, because the
            // path of its errors changes when a version is added.
            let old_versions = old.map(|old| array_at(old, "/spec/versions")).unwrap_or_default();
            if old_versions.iter().any(|old_version| old_version["schema"] == version["schema"]) {
                schema_causes.retain(|cause| !is_excessive_cost(cause));
            }
            schema_causes
        };
        if !schema.is_object() {
            causes.push(required_value(
                format!("{version_path}.schema.openAPIV3Schema"),
                "schemas are required",
            ));
        } else if is_same_in_all("schema") && i == 0 {
            causes
                .extend(validate_schema("spec.validation.openAPIV3Schema", versions.iter().all(has_status)));
        } else if !is_same_in_all("schema") {
            causes.extend(validate_schema(
                &format!("{version_path}.schema.openAPIV3Schema"),
                has_status(version),
            ));
        }
        let field_path = |field: &str| {
            if is_same_in_all(field) { format!("spec.{field}") } else { format!("{version_path}.{field}") }
        };
        if i == 0 || !is_same_in_all("subresources") {
            validate_scale_paths(version, &field_path("subresources"), causes);
        }
        if i == 0 || !is_same_in_all("additionalPrinterColumns") {
            validate_printer_columns(version, &field_path("additionalPrinterColumns"), causes);
        }
        if i == 0 || !is_same_in_all("selectableFields") {
            validate_selectable_fields(version, &field_path("selectableFields"), causes);
        }
    }
}

fn version_names(versions: &[Value]) -> Value {
    versions.iter().map(|v| v["name"].clone()).collect::<Vec<_>>().into()
}

fn validate_scale_paths(version: &Value, path: &str, causes: &mut StatusCauses) {
    let Some(scale) = version.pointer("/subresources/scale").filter(|s| !s.is_null()) else { return };
    let field_path = |field: &str| format!("{path}.scale.{field}");
    for (field, roots) in [
        ("specReplicasPath", &[".spec."][..]),
        ("statusReplicasPath", &[".status."]),
        ("labelSelectorPath", &[".spec.", ".status."]),
    ] {
        let json_path = str_at(scale, &format!("/{field}"));
        if json_path.is_empty() {
            if field != "labelSelectorPath" {
                causes.push(required_value(field_path(field), ""));
            }
            continue;
        }
        let is_simple_path = json_path.starts_with('.') && !json_path.contains(['[', ']', ' ']);
        if !is_simple_path || !roots.iter().any(|root| json_path.starts_with(root)) {
            let parents: Vec<&str> = roots.iter().map(|root| root.trim_end_matches('.')).collect();
            let message = format!("should be a json path under {}", parents.join(" or "));
            causes.push(invalid_value(field_path(field), json_path, &message));
        }
    }
}

fn validate_printer_columns(version: &Value, path: &str, causes: &mut StatusCauses) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 9] =
        ["byte", "date", "date-time", "double", "float", "int32", "int64", "name", "password"];
    let columns = array_at(version, "/additionalPrinterColumns");
    if columns.len() > MAX_PRINTER_COLUMNS {
        causes.push(forbidden_field(path, &format!("there may be at most {MAX_PRINTER_COLUMNS} columns")));
        return;
    }
    for (i, column) in columns.iter().enumerate() {
        let field_path = |field: &str| format!("{path}[{i}].{field}");
        if str_at(column, "/name").is_empty() {
            causes.push(required_value(field_path("name"), ""));
        }
        match str_at(column, "/type") {
            "" => {
                let types = TYPES.join(",");
                causes.push(required_value(field_path("type"), &format!("must be one of {types}")));
            }
            kind if !TYPES.contains(&kind) => {
                causes.push(invalid_value(
                    field_path("type"),
                    kind,
                    &format!("must be one of {}", TYPES.join(",")),
                ));
            }
            _ => {}
        }
        let format = str_at(column, "/format");
        if !format.is_empty() && !FORMATS.contains(&format) {
            let message = format!("must be one of {}", FORMATS.join(","));
            causes.push(invalid_value(field_path("format"), format, &message));
        }
        match str_at(column, "/jsonPath") {
            "" => causes.push(required_value(field_path("jsonPath"), "")),
            json_path if !json_path.starts_with('.') => {
                causes.push(invalid_value(
                    field_path("jsonPath"),
                    json_path,
                    "must be a simple json path starting with .",
                ));
            }
            // An invalid path is accepted; the kind then has the default columns.
            _ => {}
        }
    }
}

fn validate_selectable_fields(version: &Value, path: &str, causes: &mut StatusCauses) {
    let fields = array_at(version, "/selectableFields");
    if fields.len() > MAX_SELECTABLE_FIELDS {
        causes.push(too_many_items(path, fields.len(), MAX_SELECTABLE_FIELDS));
    }
    let mut seen_paths = BTreeSet::new();
    for (i, field) in fields.iter().enumerate() {
        let (json_path, field_path) = (str_at(field, "/jsonPath"), format!("{path}[{i}].jsonPath"));
        if json_path.is_empty() {
            causes.push(required_value(field_path, ""));
            continue;
        }
        if json_path.contains(['[', ']']) || !json_path.starts_with('.') || json_path.starts_with(".metadata")
        {
            causes.push(invalid_value(
                field_path,
                json_path,
                "must be a simple path to a field that is not in metadata",
            ));
            continue;
        }
        let schema =
            json_path.split('.').skip(1).try_fold(&version["schema"]["openAPIV3Schema"], |schema, name| {
                schema.get("properties")?.get(name)
            });
        match schema.map(|schema| str_at(schema, "/type")) {
            Some("string" | "boolean" | "integer") => {}
            Some(_) => {
                let message = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
                causes.push(invalid_value(&field_path, json_path, message));
            }
            None => {
                causes.push(invalid_value(&field_path, json_path, "the field does not exist in the schema"))
            }
        }
        if !seen_paths.insert(json_path) {
            causes.push(duplicate_value(field_path, json_path));
        }
    }
}

fn validate_crd_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let is_established = array_at(old, "/status/conditions")
        .iter()
        .any(|c| c["type"] == "Established" && c["status"] == "True");
    if is_established {
        metadata::validate_immutable_field(new, Some(old), "/spec/scope", "spec.scope", causes);
        metadata::validate_immutable_field(new, Some(old), "/spec/names/kind", "spec.names.kind", causes);
    }
    let version_names: Vec<&str> =
        array_at(new, "/spec/versions").iter().map(|v| str_at(v, "/name")).collect();
    for (i, version) in array_at(new, "/status/storedVersions").iter().filter_map(Value::as_str).enumerate() {
        if !version_names.contains(&version) {
            let message = format!(
                "missing from spec.versions; {version} was previously a storage version, and must remain in \
                 spec.versions until a storage migration ensures no data remains persisted in {version} and removes \
                 {version} from status.storedVersions"
            );
            causes.push(invalid_value(format!("status.storedVersions[{i}]"), version, &message));
        }
    }
}

/// Adds the finalizer that keeps a deleted CRD until all objects of its kind are deleted.
pub fn add_cleanup_finalizer(definition: &mut Value) {
    let Some(meta) = definition.as_object_mut().and_then(|fields| ensure_object(fields, "metadata")) else {
        return;
    };
    let finalizers = meta.entry("finalizers").or_insert_with(|| Value::Array(Vec::new()));
    if let Some(finalizer_list) = finalizers
        .as_array_mut()
        .filter(|finalizer_list| !finalizer_list.iter().any(|f| f == CRD_CLEANUP_FINALIZER))
    {
        finalizer_list.push(CRD_CLEANUP_FINALIZER.into());
    }
}

/// Returns a CRD with the finalizer that keeps it until all objects of its kind are deleted.
pub fn with_cleanup_finalizer(definition: &Value) -> Value {
    let mut updated_definition = definition.clone();
    add_cleanup_finalizer(&mut updated_definition);
    updated_definition
}
