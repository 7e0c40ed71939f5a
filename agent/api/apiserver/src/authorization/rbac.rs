//! Evaluates RBAC roles and bindings, and prevents users from granting permissions that they do not have.

use serde_json::{Value, json};

use crate::authorization::{AuthorizationData, RequestAttributes, User};
use crate::object::{array_at, object_name, str_at};

pub(crate) const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Returns the rules that apply to a user in the whole cluster, and in `namespace` unless it is empty.
pub(crate) fn rules_for_user(user: &User, namespace: &str, facts: &dyn AuthorizationData) -> Vec<Value> {
    let bindings = bindings_for_user(user, namespace, facts);
    bindings
        .into_iter()
        .flat_map(|(namespace, binding, _)| binding_rules(&binding, namespace, facts))
        .collect()
}

/// Returns the reason if a binding allows the request, in upstream's words.
pub(crate) fn rbac_allow_reason(
    user: &User,
    attributes: &RequestAttributes<'_>,
    facts: &dyn AuthorizationData,
) -> Option<String> {
    let bindings = bindings_for_user(user, attributes.namespace, facts);
    let allows = |(namespace, binding, _): &&(&str, Value, usize)| {
        binding_rules(binding, namespace, facts).iter().any(|rule| rule_allows(rule, attributes))
    };
    let (namespace, binding, subject) = bindings.iter().find(allows)?;
    let subject = &array_at(binding, "/subjects")[*subject];
    let (kind, role) = (str_at(binding, "/roleRef/kind"), str_at(binding, "/roleRef/name"));
    let binding_kind = if namespace.is_empty() { "ClusterRoleBinding" } else { "RoleBinding" };
    let namespace_suffix = if namespace.is_empty() { String::new() } else { format!("/{namespace}") };
    let account_namespace = match (str_at(subject, "/kind"), str_at(subject, "/namespace")) {
        ("ServiceAccount", "") => format!("/{namespace}"),
        ("ServiceAccount", namespace) => format!("/{namespace}"),
        _ => String::new(),
    };
    let subject_description =
        format!("{} \"{}{account_namespace}\"", str_at(subject, "/kind"), str_at(subject, "/name"));
    Some(format!(
        "RBAC: allowed by {binding_kind} \"{}{namespace_suffix}\" of {kind} {role:?} to {subject_description}",
        object_name(binding)
    ))
}

/// Returns the bindings of a user, each with its namespace (empty: the whole cluster) and the index of the
/// matching subject.
fn bindings_for_user<'a>(
    user: &User,
    namespace: &'a str,
    facts: &dyn AuthorizationData,
) -> Vec<(&'a str, Value, usize)> {
    let cluster_bindings = facts.list_role_bindings(user, "").into_iter().map(|binding| ("", binding));
    let namespace_bindings =
        if namespace.is_empty() { Vec::new() } else { facts.list_role_bindings(user, namespace) };
    let bindings = cluster_bindings.chain(namespace_bindings.into_iter().map(|binding| (namespace, binding)));
    let user_bindings = bindings.filter_map(|(namespace, binding)| {
        let mut subjects = array_at(&binding, "/subjects").iter();
        let index = subjects.position(|subject| subject_matches_user(subject, namespace, user))?;
        Some((namespace, binding, index))
    });
    user_bindings.collect()
}

/// Whether a binding's subject is this user or one of the user's groups.
fn subject_matches_user(subject: &Value, namespace: &str, user: &User) -> bool {
    let name = str_at(subject, "/name");
    match str_at(subject, "/kind") {
        "User" => name == user.name,
        "Group" => user.groups.iter().any(|group| group == name),
        "ServiceAccount" => {
            let account_namespace = match str_at(subject, "/namespace") {
                "" => namespace,
                account_namespace => account_namespace,
            };
            user.name == format!("system:serviceaccount:{account_namespace}:{name}")
        }
        _ => false,
    }
}

/// Returns the rules of the role that a binding references, or `None` if the role does not exist.
fn role_ref_rules(binding: &Value, namespace: &str, facts: &dyn AuthorizationData) -> Option<Vec<Value>> {
    let role_namespace = if str_at(binding, "/roleRef/kind") == "Role" { namespace } else { "" };
    let mut role = facts.get_role(role_namespace, str_at(binding, "/roleRef/name"))?;
    Some(role.get_mut("rules").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default())
}

/// Same as `role_ref_rules`, but a missing role has no rules.
pub(crate) fn binding_rules(binding: &Value, namespace: &str, facts: &dyn AuthorizationData) -> Vec<Value> {
    role_ref_rules(binding, namespace, facts).unwrap_or_default()
}

pub(crate) fn rule_allows(rule: &Value, attributes: &RequestAttributes<'_>) -> bool {
    if !list_allows(rule, "/verbs", attributes.verb) {
        return false;
    }
    if attributes.plural.is_empty() {
        return array_at(rule, "/nonResourceURLs")
            .iter()
            .filter_map(Value::as_str)
            .any(|url| non_resource_url_matches(url, attributes.path));
    }
    let names = array_at(rule, "/resourceNames");
    list_allows(rule, "/apiGroups", attributes.group)
        && array_at(rule, "/resources")
            .iter()
            .filter_map(Value::as_str)
            .any(|r| resource_matches(r, &attributes.resource_with_subresource()))
        && (names.is_empty() || names.iter().any(|name| name == attributes.name))
}

/// Whether a list in a rule contains this word or `*`.
fn list_allows(rule: &Value, pointer: &str, word: &str) -> bool {
    array_at(rule, pointer).iter().any(|item| item == "*" || item == word)
}

/// Whether an entry in a rule's `nonResourceURLs` matches a path.
fn non_resource_url_matches(url: &str, path: &str) -> bool {
    url == path || url.strip_suffix('*').is_some_and(|start| path.starts_with(start))
}

/// Whether an entry in a rule's `resources` matches this resource: `*`, `pods`, `pods/log`, `*/scale`.
fn resource_matches(entry: &str, resource: &str) -> bool {
    let matches_subresource = |entry: &str| Some(resource.split_once('/')?.1 == entry.strip_prefix("*/")?);
    entry == "*" || entry == resource || matches_subresource(entry) == Some(true)
}

/// Returns the permissions in `requested_rules` that `held_rules` do not cover, as rules with one permission
/// each.
pub(crate) fn uncovered_rules(held_rules: &[Value], requested_rules: &[Value]) -> Vec<Value> {
    requested_rules
        .iter()
        .flat_map(break_down_rule)
        .filter(|permission| !held_rules.iter().any(|rule| rule_covers(rule, permission)))
        .collect()
}

/// Splits a rule into rules with a single verb, resource and name.
fn break_down_rule(rule: &Value) -> Vec<Value> {
    let words = |pointer: &str| array_at(rule, pointer).iter().filter_map(Value::as_str).collect::<Vec<_>>();
    let mut rules = Vec::new();
    for verb in words("/verbs") {
        for url in words("/nonResourceURLs") {
            rules.push(json!({"nonResourceURLs": [url], "verbs": [verb]}));
        }
        for group in words("/apiGroups") {
            for resource in words("/resources") {
                let permission = json!({"apiGroups": [group], "resources": [resource], "verbs": [verb]});
                let names = words("/resourceNames");
                if names.is_empty() {
                    rules.push(permission);
                    continue;
                }
                rules.extend(names.into_iter().map(|name| {
                    let mut named_permission = permission.clone();
                    named_permission["resourceNames"] = json!([name]);
                    named_permission
                }));
            }
        }
    }
    rules
}

/// Whether a rule covers `permission`, which is a rule with a single verb, resource and name.
fn rule_covers(rule: &Value, permission: &Value) -> bool {
    let first = |pointer: &str| array_at(permission, pointer).first().and_then(Value::as_str);
    if !list_allows(rule, "/verbs", first("/verbs").unwrap_or_default()) {
        return false;
    }
    if let Some(url) = first("/nonResourceURLs") {
        return array_at(rule, "/nonResourceURLs")
            .iter()
            .filter_map(Value::as_str)
            .any(|pattern| non_resource_url_matches(pattern, url));
    }
    let names = array_at(rule, "/resourceNames");
    list_allows(rule, "/apiGroups", first("/apiGroups").unwrap_or_default())
        && array_at(rule, "/resources")
            .iter()
            .filter_map(Value::as_str)
            .any(|entry| resource_matches(entry, first("/resources").unwrap_or_default()))
        && (names.is_empty()
            || first("/resourceNames")
                .is_some_and(|name| names.iter().any(|allowed_name| allowed_name == name)))
}

/// Why a user may not write a role or binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EscalationError {
    /// The referenced role does not exist. Its future rules are unknown.
    RoleNotFound { plural: &'static str, name: String },
    /// The user would grant permissions that the user does not have.
    MissingPermissions(String),
}

/// Returns an error if a role or binding would grant permissions that the user does not have. `is_allowed`
/// checks for the verbs `escalate` and `bind`, which permit this.
pub(crate) fn check_escalation(
    user: &User,
    plural: &str,
    object: &Value,
    facts: &dyn AuthorizationData,
    is_allowed: &dyn Fn(&RequestAttributes<'_>) -> bool,
) -> Option<EscalationError> {
    let namespace = str_at(object, "/metadata/namespace");
    let (verb, role_plural, role_name) = if plural.ends_with("bindings") {
        let is_cluster_role = str_at(object, "/roleRef/kind") == "ClusterRole";
        ("bind", if is_cluster_role { "clusterroles" } else { "roles" }, str_at(object, "/roleRef/name"))
    } else {
        ("escalate", if plural == "roles" { "roles" } else { "clusterroles" }, object_name(object))
    };
    let exemption = RequestAttributes {
        verb,
        group: RBAC_GROUP,
        plural: role_plural,
        namespace,
        name: role_name,
        ..RequestAttributes::default()
    };
    if is_allowed(&exemption) {
        return None;
    }
    let granted_rules = if verb == "bind" {
        role_ref_rules(object, namespace, facts)
    } else {
        Some(array_at(object, "/rules").to_vec())
    };
    let Some(mut granted_rules) = granted_rules else {
        return Some(EscalationError::RoleNotFound { plural: role_plural, name: role_name.to_owned() });
    };
    if object.get("aggregationRule").is_some_and(Value::is_object) {
        // Anyone who can label a ClusterRole could add any rule to this role.
        granted_rules.push(json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}));
        granted_rules.push(json!({"nonResourceURLs": ["*"], "verbs": ["*"]}));
    }
    let missing_rules = uncovered_rules(&rules_for_user(user, namespace, facts), &granted_rules);
    if missing_rules.is_empty() {
        return None;
    }
    let rule_texts: Vec<String> = missing_rules.iter().take(20).map(format_rule).collect();
    Some(EscalationError::MissingPermissions(format!(
        "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        user.groups,
        rule_texts.join("\n")
    )))
}

/// Formats a rule as upstream: `{APIGroups:[""], Resources:["pods"], Verbs:["get"]}`.
fn format_rule(rule: &Value) -> String {
    let parts = [
        ("APIGroups", "apiGroups"),
        ("Resources", "resources"),
        ("ResourceNames", "resourceNames"),
        ("NonResourceURLs", "nonResourceURLs"),
        ("Verbs", "verbs"),
    ];
    let parts = parts.iter().filter_map(|(label, field)| Some(format!("{label}:{}", rule.get(*field)?)));
    format!("{{{}}}", parts.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests;
