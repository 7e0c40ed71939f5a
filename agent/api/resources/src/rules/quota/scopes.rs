//! The scopes of a ResourceQuota, which select the pods or PersistentVolumeClaims that it counts.

use serde_json::Value;

use super::{has_compute_resources, pod_containers};
use crate::encoding::json::{array_at, str_at};

/// A claim refers to both classes until the change of its volume is complete.
const VOLUME_ATTRIBUTES_CLASS_POINTERS: [&str; 3] = [
    "/spec/volumeAttributesClassName",
    "/status/currentVolumeAttributesClassName",
    "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
];

/// An entry of `scopes`, or an expression of `scopeSelector`.
struct ScopeRequirement<'q> {
    scope: &'q str,
    operator: &'q str,
    values: &'q [Value],
}

/// Whether a quota counts this object. A quota with scopes counts only objects that are in all of them.
pub fn quota_covers(quota: &Value, group: &str, plural: &str, object: &Value) -> bool {
    let scopes = array_at(quota, "/spec/scopes").iter().filter_map(Value::as_str);
    let scopes = scopes.map(|scope| ScopeRequirement { scope, operator: "Exists", values: &[] });
    let expressions =
        array_at(quota, "/spec/scopeSelector/matchExpressions").iter().map(|expression| ScopeRequirement {
            scope: str_at(expression, "/scopeName"),
            operator: str_at(expression, "/operator"),
            values: array_at(expression, "/values"),
        });
    scopes.chain(expressions).all(|requirement| match (group, plural) {
        ("", "pods") => requirement.matches_pod(object),
        ("", "persistentvolumeclaims") => requirement.matches_claim(object),
        _ => false,
    })
}

impl ScopeRequirement<'_> {
    fn matches_pod(&self, pod: &Value) -> bool {
        let has_deadline = || pod["spec"]["activeDeadlineSeconds"].is_number();
        let is_best_effort = || !pod_containers(pod).chain([&pod["spec"]]).any(has_compute_resources);
        match self.scope {
            "Terminating" => has_deadline(),
            "NotTerminating" => !has_deadline(),
            "BestEffort" => is_best_effort(),
            "NotBestEffort" => !is_best_effort(),
            "PriorityClass" => self.matches_class(str_at(pod, "/spec/priorityClassName")),
            "CrossNamespacePodAffinity" => has_cross_namespace_affinity(pod),
            _ => false,
        }
    }

    fn matches_claim(&self, claim: &Value) -> bool {
        if self.scope != "VolumeAttributesClass" {
            return false;
        }
        let classes = VOLUME_ATTRIBUTES_CLASS_POINTERS.map(|pointer| str_at(claim, pointer));
        if classes.iter().all(|class| class.is_empty()) {
            return self.matches_class("");
        }
        classes.iter().any(|class| !class.is_empty() && self.matches_class(class))
    }

    /// `class` is empty if the object has none.
    fn matches_class(&self, class: &str) -> bool {
        let is_listed = !class.is_empty() && self.values.iter().any(|value| value == class);
        match self.operator {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "DoesNotExist" => class.is_empty(),
            _ => !class.is_empty(),
        }
    }
}

/// Whether an affinity or anti-affinity term of a pod names or selects namespaces.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].into_iter().any(|name| {
        let affinity = &pod["spec"]["affinity"][name];
        let required_terms = array_at(affinity, "/requiredDuringSchedulingIgnoredDuringExecution");
        let preferences = array_at(affinity, "/preferredDuringSchedulingIgnoredDuringExecution");
        let mut terms =
            required_terms.iter().chain(preferences.iter().map(|preference| &preference["podAffinityTerm"]));
        terms.any(|term| !array_at(term, "/namespaces").is_empty() || term["namespaceSelector"].is_object())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn quota_scopes_select_pods() {
        let pod = json!({"spec": {"containers": [{"name": "a"}], "priorityClassName": "high"}});
        let quota_with_scope = |scope: &str| json!({"spec": {"scopes": [scope]}});
        assert!(
            quota_covers(&quota_with_scope("BestEffort"), "", "pods", &pod)
                && !quota_covers(&quota_with_scope("NotBestEffort"), "", "pods", &pod)
        );
        assert!(
            quota_covers(&quota_with_scope("NotTerminating"), "", "pods", &pod)
                && !quota_covers(&quota_with_scope("Terminating"), "", "pods", &pod)
        );
        assert!(!quota_covers(&quota_with_scope("BestEffort"), "", "services", &json!({})));
        let quota_for_class = json!({"spec": {"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}]}}});
        assert!(
            quota_covers(&quota_for_class, "", "pods", &pod)
                && !quota_covers(&quota_for_class, "", "pods", &json!({}))
        );
        assert!(quota_covers(&json!({"spec": {}}), "apps", "deployments", &json!({})));
    }

    #[test]
    fn only_cpu_and_memory_decide_about_best_effort() {
        let is_best_effort = |spec: Value| {
            quota_covers(&json!({"spec": {"scopes": ["BestEffort"]}}), "", "pods", &json!({"spec": spec}))
        };
        assert!(is_best_effort(
            json!({"containers": [{"resources": {"limits": {"ephemeral-storage": "1Gi"}}}]})
        ));
        assert!(!is_best_effort(json!({"containers": [{}], "resources": {"limits": {"memory": "1Gi"}}})));
    }

    #[test]
    fn affinity_scope_selects_terms_with_namespaces() {
        let quota = json!({"spec": {"scopes": ["CrossNamespacePodAffinity"]}});
        for (term, is_covered) in [
            (json!({"topologyKey": "a"}), false),
            (json!({"namespaces": ["a"]}), true),
            (json!({"namespaceSelector": {}}), true),
        ] {
            for affinity in [
                json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}),
                json!({"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}),
            ] {
                let pod = json!({"spec": {"affinity": affinity}});
                assert_eq!(quota_covers(&quota, "", "pods", &pod), is_covered, "{pod}");
            }
        }
    }

    #[test]
    fn attributes_class_scope_selects_claims_by_all_their_classes() {
        let claims = [
            json!({}),
            json!({"spec": {"volumeAttributesClassName": "gold"}}),
            json!({"spec": {"volumeAttributesClassName": "tin"}, "status": {"currentVolumeAttributesClassName": "gold"}}),
        ];
        for (operator, expected) in [
            ("In", [false, true, true]),
            ("NotIn", [true, false, true]),
            ("Exists", [false, true, true]),
            ("DoesNotExist", [true, false, false]),
        ] {
            let quota = json!({"spec": {"scopeSelector": {"matchExpressions": [
                {"scopeName": "VolumeAttributesClass", "operator": operator, "values": ["gold"]}]}}});
            let covered =
                claims.each_ref().map(|claim| quota_covers(&quota, "", "persistentvolumeclaims", claim));
            assert_eq!(covered, expected, "{operator}");
            assert!(!quota_covers(&quota, "", "pods", &json!({})));
        }
    }
}
