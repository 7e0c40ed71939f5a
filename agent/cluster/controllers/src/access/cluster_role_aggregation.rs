//! The ClusterRole aggregation controller: gives each role with an `aggregationRule` the rules of the roles
//! that it selects.

use api_client::selector::label_selector_matches;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use serde_json::json;

use crate::cache::cluster_state::Cache;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};

pub(crate) static CLUSTER_ROLE_AGGREGATION_CONTROLLER: Controller = Controller {
    name: "clusterrole-aggregation-controller",
    reconcile: |_, name, cx| aggregate_cluster_role(name, cx),
    kind: None,
    owns: &[],
    watches: &[&Watch(all_aggregated_roles)],
};

/// Returns all aggregated roles, as each of them may select the changed role. They have separate keys, so
/// that a webhook that refuses the update of one role does not prevent the updates of the others.
fn all_aggregated_roles(change: &ObjectChange<'_, ClusterRole>) -> Vec<ObjectName> {
    names_of(change.cluster.cluster_roles.all().filter(|role| role.aggregation_rule.is_some()))
}

fn aggregate_cluster_role(name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let roles = &cx.cluster.cluster_roles;
    let Some(role) = roles.get("", name).filter(|role| role.aggregation_rule.is_some()) else {
        return ReconcileOutcome::default();
    };
    let mut rules = Vec::new();
    collect_selected_rules(role, roles, &mut vec![role], &mut rules);
    if rules.iter().copied().eq(role.rules.iter().flatten()) {
        return ReconcileOutcome::default();
    }
    // A patch, because an update would create the role again if it was deleted.
    let metadata = json!({"uid": role.metadata.uid, "resourceVersion": role.metadata.resource_version});
    let message = "Another client keeps changing the rules of this role, so they are written less and less often. \
        Remove either the rules or the aggregationRule from its manifest.";
    ReconcileOutcome::new(vec![ApiWrite::Patch {
        target: TargetObject::from_object(role),
        patch: json!({"metadata": metadata, "rules": rules}),
        success_event: None,
    }])
    .with_rewrite_backoff(CLUSTER_ROLE_AGGREGATION_CONTROLLER.name, role, message)
}

/// Adds the rules of all roles that a role selects, directly or through other aggregated roles.
///
/// Ignores the current rules of aggregated roles. Otherwise, roles that select each other could exchange
/// their rules forever.
fn collect_selected_rules<'a>(
    role: &'a ClusterRole,
    roles: &'a Cache<ClusterRole>,
    visited: &mut Vec<&'a ClusterRole>,
    rules: &mut Vec<&'a PolicyRule>,
) {
    let selectors =
        role.aggregation_rule.iter().flat_map(|rule| rule.cluster_role_selectors.iter().flatten());
    let selectors: Vec<_> = selectors.collect();
    for selected_role in roles.all().filter(|candidate| {
        selectors
            .iter()
            .any(|selector| label_selector_matches(Some(selector), candidate.metadata.labels.as_ref()))
    }) {
        if visited.iter().any(|role| std::ptr::eq(*role, selected_role)) {
            continue;
        }
        visited.push(selected_role);
        if selected_role.aggregation_rule.is_some() {
            collect_selected_rules(selected_role, roles, visited, rules);
            continue;
        }
        for rule in selected_role.rules.iter().flatten() {
            if !rules.contains(&rule) {
                rules.push(rule);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::ControllerFixture;

    fn add_role(
        fixture: &mut ControllerFixture,
        name: &str,
        label: &str,
        selected_label: Option<&str>,
        verb: &str,
    ) {
        let rules = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": [verb]}]);
        let mut role = json!({"metadata": {"name": name, "labels": {label: "true"}}, "rules": rules});
        if let Some(selected_label) = selected_label {
            role["aggregationRule"] =
                json!({"clusterRoleSelectors": [{"matchLabels": {selected_label: "true"}}]});
        }
        fixture.sim.add::<ClusterRole>(role);
    }

    fn verbs(fixture: &ControllerFixture, role: &str) -> Vec<String> {
        let rules = fixture.sim.get::<ClusterRole>("", role).unwrap().rules.unwrap_or_default();
        rules.into_iter().flat_map(|rule| rule.verbs).collect()
    }

    #[test]
    fn aggregated_role_follows_the_roles_that_it_selects() {
        let mut fixture = ControllerFixture::new(&[&CLUSTER_ROLE_AGGREGATION_CONTROLLER]);
        add_role(&mut fixture, "admin", "x", Some("to-admin"), "old");
        add_role(&mut fixture, "edit", "to-admin", Some("to-edit"), "old");
        add_role(&mut fixture, "part", "to-edit", None, "get");
        fixture.reconcile_until_idle();
        assert_eq!(
            (verbs(&fixture, "admin"), verbs(&fixture, "edit")),
            (vec!["get".into()], vec!["get".into()])
        );
        fixture.sim.edit::<ClusterRole>("", "part", |role| role["rules"][0]["verbs"] = json!(["list"]));
        fixture.reconcile_until_idle();
        assert_eq!(verbs(&fixture, "admin"), ["list"]);
        fixture.sim.edit::<ClusterRole>("", "part", |role| role["metadata"]["labels"] = Value::Null);
        fixture.reconcile_until_idle();
        assert!(verbs(&fixture, "admin").is_empty() && verbs(&fixture, "edit").is_empty());
    }

    #[test]
    fn roles_that_select_each_other_get_the_same_rules() {
        let mut fixture = ControllerFixture::new(&[&CLUSTER_ROLE_AGGREGATION_CONTROLLER]);
        add_role(&mut fixture, "a", "x", Some("y"), "old");
        add_role(&mut fixture, "b", "y", Some("x"), "older");
        add_role(&mut fixture, "part", "x", None, "get");
        fixture.reconcile_until_idle();
        assert_eq!((verbs(&fixture, "a"), verbs(&fixture, "b")), (vec!["get".into()], vec!["get".into()]));
    }
}
