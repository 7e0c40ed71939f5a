use super::*;
use crate::authorization::AUTHENTICATED_GROUP;

/// Roles and bindings by namespace; those without a namespace belong to the whole cluster.
#[derive(Default)]
struct FakeRbacObjects {
    bindings: Vec<(&'static str, Value)>,
    roles: Vec<(&'static str, Value)>,
}

impl AuthorizationData for FakeRbacObjects {
    fn get_pod(&self, _: &str, _: &str) -> Option<Value> {
        None
    }

    fn ingress_references_secret(&self, _: &str, _: &str) -> bool {
        false
    }

    fn node_references_object(&self, _: &str, _: &str, _: &str, _: &str) -> bool {
        false
    }

    fn list_role_bindings(&self, _: &User, namespace: &str) -> Vec<Value> {
        self.bindings
            .iter()
            .filter(|(binding_namespace, _)| *binding_namespace == namespace)
            .map(|(_, binding)| binding.clone())
            .collect()
    }

    fn get_role(&self, namespace: &str, name: &str) -> Option<Value> {
        let entry = self
            .roles
            .iter()
            .find(|(role_namespace, role)| *role_namespace == namespace && object_name(role) == name);
        entry.map(|(_, role)| role.clone())
    }
}

fn user_eve() -> User {
    User { name: "eve".into(), groups: vec!["people".into()], ..User::default() }
}

fn resource_rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Value {
    json!({"apiGroups": groups, "resources": resources, "verbs": verbs})
}

fn role_object(name: &str, rules: Value) -> Value {
    json!({"metadata": {"name": name}, "rules": rules})
}

fn binding_object(kind: &str, role: &str, subject: Value) -> Value {
    json!({"roleRef": {"kind": kind, "name": role}, "subjects": [subject]})
}

fn group_subject(name: &str) -> Value {
    json!({"kind": "Group", "name": name})
}

fn is_allowed(facts: &FakeRbacObjects, user: &User, namespace: &str, verb: &str, plural: &str) -> bool {
    let attributes = RequestAttributes { verb, plural, namespace, ..RequestAttributes::default() };
    rules_for_user(user, namespace, facts).iter().any(|rule| rule_allows(rule, &attributes))
}

#[test]
fn bindings_apply_only_in_their_namespace() {
    let facts = FakeRbacObjects {
        bindings: vec![
            ("home", binding_object("ClusterRole", "view", json!({"kind": "User", "name": "eve"}))),
            ("work", binding_object("Role", "edit", json!({"kind": "ServiceAccount", "name": "robot"}))),
            ("", binding_object("ClusterRole", "nodes", group_subject(AUTHENTICATED_GROUP))),
        ],
        roles: vec![
            ("", role_object("view", json!([resource_rule(&[""], &["pods"], &["get", "list"])]))),
            ("work", role_object("edit", json!([resource_rule(&["*"], &["*"], &["*"])]))),
            ("", role_object("nodes", json!([resource_rule(&[""], &["nodes"], &["get"])]))),
        ],
    };
    let robot = User { name: "system:serviceaccount:work:robot".into(), ..User::default() };
    assert!(
        is_allowed(&facts, &user_eve(), "home", "get", "pods")
            && !is_allowed(&facts, &user_eve(), "home", "delete", "pods")
    );
    assert!(
        !is_allowed(&facts, &user_eve(), "work", "get", "pods")
            && !is_allowed(&facts, &user_eve(), "", "list", "pods")
    );
    assert!(
        is_allowed(&facts, &robot, "work", "delete", "pods")
            && !is_allowed(&facts, &robot, "home", "get", "pods")
    );
    assert!(!is_allowed(&facts, &user_eve(), "", "get", "nodes"));
    assert!(is_allowed(&facts, &user_eve().with_authenticated_group(), "", "get", "nodes"));
}

#[test]
fn rule_allows_only_named_verbs_resources_and_paths() {
    let allows = |rule: &Value, verb: &str, plural: &str, subresource: &str, name: &str| {
        rule_allows(
            rule,
            &RequestAttributes { verb, plural, subresource, name, ..RequestAttributes::default() },
        )
    };
    let log_rule = resource_rule(&[""], &["pods/log", "*/scale"], &["get"]);
    assert!(allows(&log_rule, "get", "pods", "log", "a") && allows(&log_rule, "get", "things", "scale", "a"));
    assert!(!allows(&log_rule, "get", "pods", "", "a") && !allows(&log_rule, "get", "pods", "exec", "a"));
    let mut secret_rule = resource_rule(&[""], &["secrets"], &["get"]);
    secret_rule["resourceNames"] = json!(["mine"]);
    assert!(allows(&secret_rule, "get", "secrets", "", "mine"));
    assert!(
        !allows(&secret_rule, "get", "secrets", "", "other")
            && !allows(&secret_rule, "get", "secrets", "", "")
    );
    let path_rule = json!({"nonResourceURLs": ["/metrics", "/debug/*"], "verbs": ["get"]});
    let allows_path = |path: &str| {
        rule_allows(&path_rule, &RequestAttributes { verb: "get", path, ..RequestAttributes::default() })
    };
    assert!(
        allows_path("/metrics") && allows_path("/debug/x") && !allows_path("/metrics/x") && !allows_path("/")
    );
    assert!(!allows(&path_rule, "get", "pods", "", "a"));
}

fn escalation_message(facts: &FakeRbacObjects, plural: &str, object: &Value, exempt: bool) -> Option<String> {
    check_escalation(&user_eve(), plural, object, facts, &|_| exempt).map(|error| match error {
        EscalationError::MissingPermissions(message) => message,
        EscalationError::RoleNotFound { plural, name } => format!("no {plural} {name}"),
    })
}

#[test]
fn users_cannot_grant_permissions_they_do_not_have() {
    let facts = FakeRbacObjects {
        bindings: vec![("", binding_object("ClusterRole", "some", group_subject("people")))],
        roles: vec![
            (
                "",
                role_object(
                    "some",
                    json!([resource_rule(&[""], &["pods"], &["get", "list"]), {"nonResourceURLs": ["/a/*"], "verbs": ["get"]}]),
                ),
            ),
            ("", role_object("everything", json!([resource_rule(&["*"], &["*"], &["*"])]))),
        ],
    };
    let smaller_role = role_object(
        "less",
        json!([resource_rule(&[""], &["pods"], &["get"]), {"nonResourceURLs": ["/a/b"], "verbs": ["get"]}]),
    );
    assert_eq!(escalation_message(&facts, "clusterroles", &smaller_role, false), None);
    let larger_role = role_object("more", json!([resource_rule(&["", "apps"], &["pods"], &["get"])]));
    let message = escalation_message(&facts, "clusterroles", &larger_role, false).expect("a refusal");
    assert_eq!(
        message,
        "user \"eve\" (groups=[\"people\"]) is attempting to grant RBAC permissions not currently held:\n\
         {APIGroups:[\"apps\"], Resources:[\"pods\"], Verbs:[\"get\"]}"
    );
    assert_eq!(escalation_message(&facts, "clusterroles", &larger_role, true), None);
    let new_binding = |role: &str| binding_object("ClusterRole", role, group_subject("others"));
    assert_eq!(escalation_message(&facts, "clusterrolebindings", &new_binding("some"), false), None);
    assert!(escalation_message(&facts, "clusterrolebindings", &new_binding("everything"), false).is_some());
    let mut aggregating_role = role_object("gathers", json!([]));
    aggregating_role["aggregationRule"] = json!({"clusterRoleSelectors": [{}]});
    assert!(escalation_message(&facts, "clusterroles", &aggregating_role, false).is_some());
}
