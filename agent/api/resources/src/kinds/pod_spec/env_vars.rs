//! Validation of the environment variables of a container.

use serde_json::Value;

use super::defaults::CONTAINER_LISTS;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, object_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, invalid_value, required_value, unsupported_value, validate_required_text, validate_text,
    value_not_found,
};

/// The pod fields that an environment variable can refer to.
const ENV_POD_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const RESOURCE_FIELDS: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

/// Validates `env` and `envFrom` of the container at `field_path`.
pub fn validate_env(container: &Value, field_path: &str, causes: &mut StatusCauses) {
    for (i, variable) in array_at(container, "/env").iter().enumerate() {
        let field = format!("{field_path}.env[{i}]");
        let name = str_at(variable, "/name");
        let name_path = format!("{field}.name");
        validate_required_text(name, &name_path, names::validate_env_var_name, causes);
        if let Some(sources) = object_at(variable, "/valueFrom") {
            let has_value = !str_at(variable, "/value").is_empty();
            validate_env_value_from(sources, has_value, &format!("{field}.valueFrom"), causes);
        }
    }
    for (i, source) in array_at(container, "/envFrom").iter().enumerate() {
        validate_env_from(source, field_path, i, causes);
    }
}

fn validate_env_value_from(
    sources: &crate::encoding::json::JsonObject,
    has_value: bool,
    field_path: &str,
    causes: &mut StatusCauses,
) {
    let mut count = 0;
    for (kind, source) in sources.iter().filter(|(_, source)| !source.is_null()) {
        count += 1;
        let field = format!("{field_path}.{kind}");
        match kind.as_str() {
            "fieldRef" => validate_field_ref(source, &field, &ENV_POD_FIELDS, causes),
            "resourceFieldRef" => validate_resource_field_ref(source, &field, false, causes),
            "configMapKeyRef" | "secretKeyRef" => validate_fields(KEY_REF_RULES, source, &field, causes),
            "fileKeyRef" => validate_fields(FILE_KEY_REF_RULES, source, &field, causes),
            _ => {}
        }
    }
    let message = match count {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
        }
        _ if has_value => "may not be specified when `value` is not empty",
        1 => return,
        _ => "may not have more than one field specified at a time",
    };
    causes.push(invalid_value(field_path, "", message));
}

/// Validates a `fieldRef`. It must name one of the `supported_fields`, or a single label or annotation.
pub fn validate_field_ref(
    source: &Value,
    field_path: &str,
    supported_fields: &[&str],
    causes: &mut StatusCauses,
) {
    let path = str_at(source, "/fieldPath");
    let label_or_annotation =
        ["metadata.labels['", "metadata.annotations['"].iter().find_map(|s| path.strip_prefix(s));
    if path.is_empty() {
        causes.push(required_value(format!("{field_path}.fieldPath"), ""));
    } else if let Some(key) = label_or_annotation.and_then(|rest| rest.strip_suffix("']")) {
        let key = if path.starts_with("metadata.annotations") { key.to_lowercase() } else { key.to_owned() };
        validate_text(&key, field_path, names::validate_qualified_name, causes);
    } else if !supported_fields.contains(&path) {
        causes.push(unsupported_value(format!("{field_path}.fieldPath"), path, supported_fields));
    }
}

/// Validates a `resourceFieldRef`. In a volume it must also name the container.
pub fn validate_resource_field_ref(
    source: &Value,
    field_path: &str,
    in_volume: bool,
    causes: &mut StatusCauses,
) {
    let resource = str_at(source, "/resource");
    let is_huge_pages =
        resource.starts_with("requests.hugepages-") || resource.starts_with("limits.hugepages-");
    if in_volume && str_at(source, "/containerName").is_empty() {
        causes.push(required_value(format!("{field_path}.containerName"), ""));
    } else if resource.is_empty() {
        causes.push(required_value(format!("{field_path}.resource"), ""));
    } else if !is_huge_pages && !RESOURCE_FIELDS.contains(&resource) {
        causes.push(unsupported_value(format!("{field_path}.resource"), resource, &RESOURCE_FIELDS));
    }
}

const KEY_REF_RULES: &[FieldRule] = &[
    FieldRule::text("name", names::validate_dns_subdomain),
    FieldRule::required_text("key", names::validate_config_map_key),
];

const FILE_KEY_REF_RULES: &[FieldRule] = &[
    FieldRule::required_text("key", names::validate_env_var_name),
    FieldRule::required_text("volumeName", names::validate_dns_label),
    FieldRule::required("path"),
    FieldRule::text("path", names::validate_no_parent_directory),
];

/// Each `fileKeyRef` in the pod spec at `field` must name an `emptyDir` volume of the pod.
pub fn validate_file_key_ref_volumes(spec: &Value, field: &str, causes: &mut StatusCauses) {
    for list in CONTAINER_LISTS {
        for (i, container) in array_at(&spec[list], "").iter().enumerate() {
            for (j, variable) in array_at(container, "/env").iter().enumerate() {
                let Some(name) = variable["valueFrom"]["fileKeyRef"]["volumeName"].as_str() else { continue };
                let field = format!("{field}.{list}[{i}].env[{j}].valueFrom.fileKeyRef.volumeName");
                match array_at(spec, "/volumes").iter().find(|volume| volume["name"] == name) {
                    None => causes.push(value_not_found(field, name)),
                    Some(volume) if volume["emptyDir"].is_null() => {
                        causes.push(invalid_value(field, name, "referenced volume must be of type emptyDir"));
                    }
                    Some(_) => {}
                }
            }
        }
    }
}

/// Validates one entry of `envFrom`, which imports all keys of a Secret or ConfigMap.
fn validate_env_from(source: &Value, field_path: &str, i: usize, causes: &mut StatusCauses) {
    let (list_path, field) = (format!("{field_path}.envFrom"), format!("{field_path}.envFrom[{i}]"));
    const REF_RULES: &[FieldRule] = &[FieldRule::required_text("name", names::validate_dns_subdomain)];
    const SOURCE_RULES: &[FieldRule] = &[
        FieldRule::text("prefix", names::validate_env_var_name).if_not_empty(),
        FieldRule::fields("configMapRef", REF_RULES),
        FieldRule::fields("secretRef", REF_RULES),
    ];
    validate_fields(SOURCE_RULES, source, &field, causes);
    match ["configMapRef", "secretRef"].iter().filter(|kind| source[**kind].is_object()).count() {
        0 => causes.push(invalid_value(list_path, "", "must specify one of: `configMapRef` or `secretRef`")),
        1 => {}
        _ => {
            causes.push(invalid_value(list_path, "", "may not have more than one field specified at a time"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error_messages(container: Value) -> Vec<String> {
        let mut causes = StatusCauses::new();
        validate_env(&container, "c", &mut causes);
        causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn env_var_needs_exactly_one_known_source() {
        let container_with_source = |source: Value| json!({"env": [{"name": "A", "valueFrom": source}]});
        for good in [
            json!({"fieldRef": {"fieldPath": "status.podIP"}}),
            json!({"fieldRef": {"fieldPath": "metadata.labels['app.kubernetes.io/name']"}}),
            json!({"secretKeyRef": {"name": "s", "key": "k"}}),
            json!({"resourceFieldRef": {"resource": "limits.cpu"}}),
        ] {
            assert_eq!(error_messages(container_with_source(good)), [""; 0]);
        }
        assert_eq!(
            error_messages(container_with_source(json!({"secretKeyRef": {"name": "s"}}))),
            ["c.env[0].valueFrom.secretKeyRef.key: Required value"]
        );
        let errors =
            error_messages(container_with_source(json!({"fieldRef": {"fieldPath": "spec.hostname"}})));
        assert!(errors[0].starts_with(
            "c.env[0].valueFrom.fieldRef.fieldPath: Unsupported value: \"spec.hostname\": supported values: \"metadata.name\""
        ));
        assert_eq!(
            error_messages(json!({"envFrom": [{}, {"secretRef": {}}]})),
            [
                "c.envFrom: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`",
                "c.envFrom[1].secretRef.name: Required value",
            ]
        );
    }
}
