//! Checks the expressions of a ValidatingAdmissionPolicy against the schemas of the kinds that it matches.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::cel::CelProgram;
use crate::encoding::json::{array_at, str_at};
use crate::schema::{StructuralSchema, builtin};
use crate::{KindDescriptor, truncate_str};

/// Upstream's limit for the kinds against which one policy is checked.
const MAX_CHECKED_KINDS: usize = 10;
/// A warning quotes its expression once for each kind, which could make the policy too large to store.
const MAX_WARNING_BYTES: usize = 2048;

/// Returns `status.typeChecking` of a policy. `served_kinds` are all kinds of the cluster.
pub fn type_check_policy(policy: &Value, served_kinds: &[Arc<KindDescriptor>]) -> Value {
    let param_kind = &policy["spec"]["paramKind"];
    let params = served_kinds
        .iter()
        .find(|kind| {
            kind.kind == str_at(param_kind, "/kind")
                && kind.api_version() == str_at(param_kind, "/apiVersion")
        })
        .and_then(|kind| object_schema(kind));
    let namespace = builtin_schema("v1", "Namespace");
    let mut checks = expression_checks(policy);
    for kind in matched_kinds(policy, served_kinds) {
        let Some(object) = object_schema(kind) else { continue };
        let variables = [
            ("object", Some(&object)),
            ("oldObject", Some(&object)),
            ("params", params.as_ref()),
            ("namespaceObject", namespace.as_ref()),
            ("request", None),
            ("variables", None),
            ("authorizer", None),
        ];
        for check in &mut checks {
            if let Err(error) = CelProgram::compile(check.source, &variables) {
                check.errors.push(format!("{}/{}, Kind={}: {error}\n", kind.group, kind.version, kind.kind));
            }
        }
    }
    let warnings = checks.iter().filter(|check| !check.errors.is_empty()).map(|check| {
        let text = check.errors.join("\n");
        json!({"fieldRef": check.field, "warning": truncate_str(&text, MAX_WARNING_BYTES)})
    });
    let warnings: Vec<Value> = warnings.collect();
    if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) }
}

/// An expression of a policy, with one error for each kind that it does not fit.
struct ExpressionCheck<'p> {
    field: String,
    source: &'p str,
    errors: Vec<String>,
}

fn expression_checks(policy: &Value) -> Vec<ExpressionCheck<'_>> {
    let mut checks = Vec::new();
    for (i, validation) in array_at(policy, "/spec/validations").iter().enumerate() {
        for name in ["expression", "messageExpression"] {
            if let Some(source) = validation[name].as_str().filter(|source| !source.is_empty()) {
                let field = format!("spec.validations[{i}].{name}");
                checks.push(ExpressionCheck { field, source, errors: Vec::new() });
            }
        }
    }
    checks
}

/// Returns the kinds that the rules of a policy name. As upstream, wildcards and subresources are not checked.
fn matched_kinds<'k>(policy: &Value, served_kinds: &'k [Arc<KindDescriptor>]) -> Vec<&'k KindDescriptor> {
    let rules = array_at(policy, "/spec/matchConstraints/resourceRules");
    let is_named = |kind: &&KindDescriptor| {
        let names =
            [("/apiGroups", &*kind.group), ("/apiVersions", &*kind.version), ("/resources", &*kind.plural)];
        rules.iter().any(|rule| {
            names.iter().all(|(list, name)| array_at(rule, list).iter().any(|item| item == *name))
        })
    };
    let mut kinds: Vec<&KindDescriptor> = served_kinds.iter().map(Arc::as_ref).filter(is_named).collect();
    kinds.sort_by(|a, b| (&a.group, &a.version, &a.kind).cmp(&(&b.group, &b.version, &b.kind)));
    kinds.truncate(MAX_CHECKED_KINDS);
    kinds
}

fn object_schema(kind: &KindDescriptor) -> Option<StructuralSchema> {
    let Some(version) = kind.custom_version() else { return builtin_schema(&kind.api_version(), &kind.kind) };
    Some(StructuralSchema::from_json(&version.openapi_schema()).with_object_meta())
}

fn builtin_schema(api_version: &str, kind: &str) -> Option<StructuralSchema> {
    builtin::find_kind(api_version, kind).map(StructuralSchema::of_message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning_for(resource: &str, expression: &str) -> String {
        let rule = json!({"apiGroups": ["", "apps"], "apiVersions": ["v1"], "resources": [resource]});
        let policy = json!({"spec": {"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]}});
        str_at(&type_check_policy(&policy, crate::builtin_kinds()), "/expressionWarnings/0/warning")
            .to_owned()
    }

    #[test]
    fn correct_expressions_get_no_warning() {
        for expression in [
            "object.kind == 'Pod' && object.apiVersion == 'v1' && object.metadata.__namespace__ != ''",
            "oldObject == null || object.metadata.generation > oldObject.metadata.generation",
            "object.metadata.labels.app == params.data.app && 'a' in namespaceObject.metadata.labels",
            "object.metadata.?annotations['a'].orValue('') != object.metadata.namespace",
            "object.metadata.labels.all(key, value, key != value)",
            "object.metadata.creationTimestamp < timestamp('2030-01-01T00:00:00Z')",
            "object.spec.containers.all(c, c.ports.all(i, p, p.containerPort + i > 1024))",
            "object.spec.containers.all(c, c.livenessProbe.httpGet.port == 80 || c.livenessProbe.httpGet.port == 'web')",
            "object.spec.containers.all(c, quantity(c.resources.limits.cpu).isLessThan(quantity('2')))",
            "object.spec.containers.map(c, c.securityContext).all(s, s.runAsUser > 0)",
            "object.spec.volumes.filter(v, has(v.hostPath)).all(v, v.hostPath.path.startsWith('/srv'))",
            "object.spec.?securityContext.optMap(s, s.fsGroup).orValue(0) < variables.limit",
            "dyn(object).spec.template != null || request.userInfo.username == 'a'",
        ] {
            assert_eq!(warning_for("pods", expression), "", "{expression}");
        }
        for resource in ["*", "deployments/scale", "unknown"] {
            assert_eq!(warning_for(resource, "object.spec.unknown"), "", "{resource}");
        }
    }

    #[test]
    fn wrong_types_and_unknown_fields_get_a_warning() {
        for (expression, error) in [
            ("object.spec.replicas > '1'", "found no matching overload for '_>_' applied to '(int, string)'"),
            ("oldObject.spec.template.spec.containers.all(c, c.imag != '')", "undefined field 'imag'"),
            ("params.spec.limit > 1", "undefined field 'spec'"),
            ("has(namespaceObject.labels)", "undefined field 'labels'"),
        ] {
            let warning = warning_for("deployments", expression);
            assert!(warning.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:"), "{warning}");
            assert!(warning.contains(error), "{warning}");
        }
        let long_expression = format!("object.unknown == '{}'", "a".repeat(10_000));
        assert_eq!(warning_for("pods", &long_expression).len(), MAX_WARNING_BYTES);
    }
}
