//! Finds the API objects that a pod refers to.

use serde_json::Value;

/// Fields of pod specs that refer to API objects, with the plural of the object's kind.
const REFERENCE_FIELDS: [(&str, &str); 16] = [
    ("secret", "secrets"),
    ("secretRef", "secrets"),
    ("secretKeyRef", "secrets"),
    ("nodePublishSecretRef", "secrets"),
    ("imagePullSecrets", "secrets"),
    ("configMap", "configmaps"),
    ("configMapRef", "configmaps"),
    ("configMapKeyRef", "configmaps"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("ephemeral", "persistentvolumeclaims"),
    ("serviceAccountName", "serviceaccounts"),
    ("serviceAccount", "serviceaccounts"),
    ("serviceAccountToken", "serviceaccounts"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificaterequests"),
    ("resourceClaims", "resourceclaims"),
];

/// A field of a pod that refers to an API object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectReferenceField {
    /// For example `spec.volumes[0].secret`.
    pub path: String,
    /// The plural of the object's kind, for example `secrets`.
    pub plural: &'static str,
}

/// Returns the plural of the kind to which fields of this name refer: `secrets` for `secretKeyRef`.
fn referenced_plural(field: &str) -> Option<&'static str> {
    REFERENCE_FIELDS.iter().find(|(name, _)| *name == field).map(|(_, plural)| *plural)
}

/// Reports whether any field of a pod spec refers to this Secret, ConfigMap, claim or service account.
pub fn pod_references_object(spec: &Value, plural: &str, name: &str) -> bool {
    if plural == "serviceaccounts" {
        return crate::str_at(spec, "/serviceAccountName") == name;
    }
    let has_name = |v: &Value| ["name", "secretName", "claimName"].iter().any(|field| v[*field] == name);
    has_matching_field(spec, &|key, value| {
        referenced_plural(key) == Some(plural)
            && (has_name(value) || value.as_array().is_some_and(|all| all.iter().any(has_name)))
    })
}

/// Reports whether any field at any depth matches. The recursion ends, because the API limits the nesting of
/// objects.
fn has_matching_field(value: &Value, is_match: &dyn Fn(&str, &Value) -> bool) -> bool {
    match value {
        Value::Object(map) => {
            map.iter().any(|(key, value)| is_match(key, value) || has_matching_field(value, is_match))
        }
        Value::Array(items) => items.iter().any(|item| has_matching_field(item, is_match)),
        _ => false,
    }
}

/// Returns the first field of a pod spec that refers to an API object. The recursion ends, because the nesting of
/// objects is limited when they are decoded.
pub fn find_object_reference(spec: &Value) -> Option<ObjectReferenceField> {
    find_reference_below("spec", spec)
}

fn find_reference_below(parent: &str, value: &Value) -> Option<ObjectReferenceField> {
    match value {
        Value::Object(fields) => fields.iter().find_map(|(name, value)| {
            let path = format!("{parent}.{name}");
            let is_set = match value {
                Value::Object(_) => true,
                Value::Array(items) => !items.is_empty(),
                // Further below, texts with these names are values of labels.
                Value::String(text) => parent == "spec" && !text.is_empty(),
                _ => false,
            };
            match referenced_plural(name).filter(|_| is_set) {
                Some(plural) => Some(ObjectReferenceField { path, plural }),
                None => find_reference_below(&path, value),
            }
        }),
        Value::Array(items) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(index, item)| find_reference_below(&format!("{parent}[{index}]"), item))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn references_are_found_at_any_depth() {
        let find = |spec: Value| find_object_reference(&spec).map(|found| (found.path, found.plural));
        let found = |path: &str, plural| Some((path.to_owned(), plural));
        let sources = json!([{"downwardAPI": {}}, {"serviceAccountToken": {"path": "token"}}]);
        for (spec, expected) in [
            (json!({"serviceAccountName": "web"}), found("spec.serviceAccountName", "serviceaccounts")),
            (json!({"imagePullSecrets": [{"name": "s"}]}), found("spec.imagePullSecrets", "secrets")),
            (
                json!({"containers": [{"envFrom": [{"configMapRef": {"name": "c"}}]}]}),
                found("spec.containers[0].envFrom[0].configMapRef", "configmaps"),
            ),
            (
                json!({"volumes": [{"projected": {"sources": sources}}]}),
                found("spec.volumes[0].projected.sources[1].serviceAccountToken", "serviceaccounts"),
            ),
            (json!({"serviceAccountName": "", "imagePullSecrets": []}), None),
            (
                json!({"nodeSelector": {"secret": "yes"}, "volumes": [{"name": "configMap", "emptyDir": {}}]}),
                None,
            ),
        ] {
            assert_eq!(find(spec.clone()), expected, "{spec}");
        }
    }
}
