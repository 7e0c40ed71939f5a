//! Creates the default RBAC roles and bindings.

use serde_json::{Value, json};
use store::CommitError;

use super::stored_roles::{
    StoredRbacObjects, aggregate_stored_roles, load_rbac_objects, rbac_descriptor, write_rbac_objects,
};
use super::with_new_metadata;
use crate::authorization::{RBAC_GROUP, rbac};
use crate::object::{array_at, ensure_map, map_field_mut, metadata_mut, object_name};
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, storage_key};

/// How often an update of the roles is retried if they change in the meantime.
const MAX_UPDATE_ATTEMPTS: usize = 16;
const READ_VERBS: &str = "get,list,watch";
const WRITE_VERBS: &str = "create,update,patch,delete,deletecollection";
/// If this annotation is "false", the server does not update the role or binding when it starts.
const AUTO_UPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// The plural of a role or binding, and its content.
type DefaultRbacObject = (&'static str, Value);

/// Parses `default_roles.txt`, which describes its format.
fn default_rbac_objects() -> Vec<DefaultRbacObject> {
    let mut objects: Vec<DefaultRbacObject> = Vec::new();
    for line in
        include_str!("default_roles.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let Some(line) = line.strip_prefix("  ") else {
            objects.push(parse_role(line));
            continue;
        };
        // An indented line belongs to the last role. The bindings of a role come after its rules.
        let Some((_, role)) = objects.last_mut() else { continue };
        if let Some(subjects) = line.strip_prefix("bound") {
            let binding = parse_binding(role, subjects);
            objects.push(binding);
        } else {
            role["rules"] = array_at(role, "/rules").iter().cloned().chain(parse_rule(line)).collect();
        }
    }
    objects
}

fn parse_role(line: &'static str) -> DefaultRbacObject {
    let mut words = line.split(' ');
    let mut role = json!({
        "metadata": {"name": words.next(), "annotations": {AUTO_UPDATE_ANNOTATION: "true"},
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"}},
        "rules": null,
    });
    let label = |target_role: &str| format!("{RBAC_GROUP}/aggregate-to-{target_role}");
    while let (Some(word), Some(value)) = (words.next(), words.next()) {
        match word {
            "in" => role["metadata"]["namespace"] = value.into(),
            "joins" => role["metadata"]["labels"][label(value)] = "true".into(),
            _ => {
                let selector = json!({"matchLabels": {label(value): "true"}});
                role["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
            }
        }
    }
    (if role["metadata"]["namespace"].is_null() { "clusterroles" } else { "roles" }, role)
}

fn parse_rule(line: &str) -> Option<Value> {
    let (head, targets) = line.split_once(": ")?;
    let (targets, names) = targets.split_once(" = ").unwrap_or((targets, ""));
    let (verbs, groups) = head.split_once(' ').unwrap_or((head, ""));
    let verbs = match verbs {
        "read" => READ_VERBS.to_owned(),
        "write" => WRITE_VERBS.to_owned(),
        "all" => format!("{READ_VERBS},{WRITE_VERBS}"),
        others => others.to_owned(),
    };
    let verbs: Vec<&str> = verbs.split(',').collect();
    let targets: Vec<&str> = targets.split(' ').collect();
    if groups.is_empty() {
        return Some(json!({"nonResourceURLs": targets, "verbs": verbs}));
    }
    let groups: Vec<&str> = groups.split(',').map(|group| if group == "core" { "" } else { group }).collect();
    let mut rule = json!({"apiGroups": groups, "resources": targets, "verbs": verbs});
    if !names.is_empty() {
        rule["resourceNames"] = json!(names.split(' ').collect::<Vec<_>>());
    }
    Some(rule)
}

fn parse_binding(role: &Value, subjects: &str) -> DefaultRbacObject {
    let subject = |word: &str| {
        let (kind, name) = word.split_once('=')?;
        Some(match name.split_once('/').filter(|_| kind == "ServiceAccount") {
            Some((namespace, name)) => json!({"kind": kind, "name": name, "namespace": namespace}),
            None => json!({"apiGroup": RBAC_GROUP, "kind": kind, "name": name}),
        })
    };
    let subjects: Vec<Value> = subjects.split(' ').filter_map(subject).collect();
    let mut metadata = role["metadata"].clone();
    let namespaced = metadata.get("namespace").is_some();
    if namespaced && !object_name(role).starts_with("system:") {
        metadata["name"] = format!("system::{}", object_name(role)).into();
    }
    let (plural, kind) =
        if namespaced { ("rolebindings", "Role") } else { ("clusterrolebindings", "ClusterRole") };
    let mut binding = json!({"metadata": metadata, "roleRef": {"apiGroup": RBAC_GROUP, "kind": kind, "name": object_name(role)}});
    if !subjects.is_empty() {
        binding["subjects"] = subjects.into();
    }
    (plural, binding)
}

/// Adds missing defaults to an existing role or binding. What users added stays.
fn add_missing_defaults(object: &mut Value, default_object: &Value) {
    if object
        .pointer("/metadata/annotations")
        .and_then(|annotations| annotations.get(AUTO_UPDATE_ANNOTATION))
        .is_some_and(|v| v == "false")
    {
        return;
    }
    for part in ["labels", "annotations"] {
        let entries = map_field_mut(metadata_mut(object), part);
        for (key, value) in default_object["metadata"][part].as_object().into_iter().flatten() {
            entries.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    if let Some(reference) = default_object.get("roleRef") {
        object["roleRef"] = reference.clone();
        append_missing_items(
            ensure_map(object),
            "subjects",
            array_at(default_object, "/subjects"),
            |subjects, subject| subjects.contains(subject),
        );
    } else if default_object.get("aggregationRule").is_some() {
        let selectors = array_at(default_object, "/aggregationRule/clusterRoleSelectors");
        let rule = map_field_mut(ensure_map(object), "aggregationRule");
        append_missing_items(rule, "clusterRoleSelectors", selectors, |items, selector| {
            items.contains(selector)
        });
    } else {
        let is_covered = |rules: &[Value], rule: &Value| {
            rbac::uncovered_rules(rules, std::slice::from_ref(rule)).is_empty()
        };
        append_missing_items(ensure_map(object), "rules", array_at(default_object, "/rules"), is_covered);
    }
}

/// Appends items to the list in a field, except those for which `is_present` returns true.
fn append_missing_items(
    fields: &mut serde_json::Map<String, Value>,
    name: &str,
    items: &[Value],
    is_present: impl Fn(&[Value], &Value) -> bool,
) {
    let mut list = fields.get(name).and_then(Value::as_array).cloned().unwrap_or_default();
    let old_len = list.len();
    for item in items {
        if !is_present(&list, item) {
            list.push(item.clone());
        }
    }
    if list.len() > old_len {
        fields.insert(name.to_owned(), list.into());
    }
}

/// Creates missing default roles and bindings, and completes existing ones, in one transaction.
pub(super) async fn ensure_default_roles(storage: &ObjectStorage) -> Result<()> {
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        let mut objects = StoredRbacObjects::new();
        for plural in ["clusterroles", "clusterrolebindings", "roles", "rolebindings"] {
            objects.append(&mut load_rbac_objects(storage, plural)?);
        }
        let old_objects = objects.clone();
        for (plural, default_object) in default_rbac_objects() {
            let kind = rbac_descriptor(plural)?;
            let key = storage_key(
                kind,
                default_object["metadata"]["namespace"].as_str(),
                object_name(&default_object),
            );
            match objects.get_mut(&key) {
                Some((_, object)) => add_missing_defaults(object, &default_object),
                None => drop(objects.insert(key, (None, with_new_metadata(kind, default_object)))),
            }
        }
        aggregate_stored_roles(&mut objects)?;
        match write_rbac_objects(storage, &old_objects, &objects).await {
            Err(CommitError::Conflict { .. }) => {}
            result => return result.map_err(Status::from),
        }
    }
    Err(Status::internal_error("the default roles changed too often during the update"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authorization::RequestAttributes;
    use crate::authorization::rbac::rule_allows;
    use crate::bootstrap::stored_roles::aggregate_rules;

    fn role_allows(role: &str, verb: &str, group: &str, plural: &str, subresource: &str) -> bool {
        let mut roles: Vec<Value> = default_rbac_objects()
            .into_iter()
            .filter(|(plural, _)| *plural == "clusterroles")
            .map(|(_, r)| r)
            .collect();
        aggregate_rules(&mut roles);
        let role = roles.iter().find(|object| object_name(object) == role).expect("the role");
        let attributes = RequestAttributes {
            verb,
            group,
            plural,
            subresource,
            namespace: "home",
            ..RequestAttributes::default()
        };
        array_at(role, "/rules").iter().any(|rule| rule_allows(rule, &attributes))
    }

    #[test]
    fn view_edit_and_admin_have_increasing_permissions() {
        assert!(
            role_allows("view", "list", "apps", "deployments", "")
                && role_allows("view", "get", "", "pods", "log")
        );
        assert!(
            !role_allows("view", "get", "", "secrets", "") && !role_allows("view", "create", "", "pods", "")
        );
        assert!(
            !role_allows("view", "create", "", "pods", "exec")
                && !role_allows("view", "list", "", "nodes", "")
        );
        assert!(
            role_allows("edit", "create", "", "pods", "exec")
                && role_allows("edit", "patch", "apps", "deployments", "scale")
        );
        assert!(
            role_allows("edit", "update", "", "services", "proxy")
                && !role_allows("view", "get", "", "pods", "proxy")
        );
        assert!(
            role_allows("edit", "get", "", "secrets", "")
                && !role_allows("edit", "update", "", "pods", "status")
        );
        assert!(
            !role_allows("edit", "create", RBAC_GROUP, "roles", "")
                && !role_allows("edit", "delete", "", "resourcequotas", "")
        );
        assert!(
            role_allows("admin", "create", RBAC_GROUP, "rolebindings", "")
                && !role_allows("admin", "delete", "", "namespaces", "")
        );
        assert!(
            role_allows("admin", "get", "apps", "deployments", "")
                && role_allows("cluster-admin", "delete", "", "nodes", "")
        );
        assert!(role_allows("view", "list", "metrics.k8s.io", "pods", ""));
    }

    #[test]
    fn default_objects_are_valid_and_have_unique_names() {
        let objects = default_rbac_objects();
        for (plural, object) in &objects {
            let kind = rbac_descriptor(plural).expect("a kind");
            let mut object_with_defaults = object.clone();
            kind.set_defaults(&mut object_with_defaults);
            assert_eq!(&object_with_defaults, object, "nothing is left to fill in");
            assert_eq!(kind.validate(object, None), [], "{object}");
            let rules = array_at(object, "/rules");
            assert!(
                !plural.ends_with("roles") || object.get("aggregationRule").is_some() == rules.is_empty()
            );
        }
        let names: std::collections::BTreeSet<_> =
            objects.iter().map(|(plural, o)| (plural, object_name(o))).collect();
        assert_eq!(names.len(), objects.len());
    }

    #[test]
    fn missing_defaults_are_restored_and_additions_stay() {
        let objects = default_rbac_objects();
        let default_object = |plural: &str, role: &str| {
            objects
                .iter()
                .find(|(p, object)| *p == plural && object_name(object) == role)
                .expect("it")
                .1
                .clone()
        };
        let role = default_object("clusterroles", "system:basic-user");
        let mut object = role.clone();
        let added_rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
        object["rules"] = json!([added_rule, role["rules"][1]]);
        object["metadata"]["labels"] = json!({"a": "b"});
        add_missing_defaults(&mut object, &role);
        assert_eq!(object["rules"], json!([added_rule, role["rules"][1], role["rules"][0]]));
        assert_eq!(object["metadata"]["labels"].as_object().map(|labels| labels.len()), Some(2));
        let object_before = object.clone();
        add_missing_defaults(&mut object, &role);
        assert_eq!(object, object_before);
        let binding = default_object("clusterrolebindings", "system:basic-user");
        let mut without_subjects = binding.clone();
        without_subjects["subjects"] = json!([]);
        let mut not_updated = without_subjects.clone();
        not_updated["metadata"]["annotations"][AUTO_UPDATE_ANNOTATION] = "false".into();
        add_missing_defaults(&mut without_subjects, &binding);
        assert_eq!(without_subjects, binding);
        add_missing_defaults(&mut not_updated, &binding);
        assert_eq!(not_updated["subjects"], json!([]));
    }
}
