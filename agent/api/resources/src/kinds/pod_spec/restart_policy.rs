//! Validation of container restart policies and their rules for exit codes.

use serde_json::Value;

use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::array_at;
use crate::validation::status_causes::{StatusCauses, required_value, unsupported_value};

const CONTAINER_RESTART_POLICIES: [&str; 3] = ["Always", "Never", "OnFailure"];

/// Validates `restartPolicy` and `restartPolicyRules` of a container.
pub fn validate_container_restart_policy(container: &Value, field_path: &str, causes: &mut StatusCauses) {
    let (policy, rules) = (container.get("restartPolicy"), array_at(container, "/restartPolicyRules"));
    let field = format!("{field_path}.restartPolicy");
    match policy.filter(|policy| !policy.is_null()) {
        None if rules.is_empty() => return,
        None => causes.push(required_value(field, "must specify restartPolicy when restart rules are used")),
        Some(policy) if !CONTAINER_RESTART_POLICIES.iter().any(|name| policy == name) => {
            causes.push(unsupported_value(field, policy.clone(), &CONTAINER_RESTART_POLICIES));
        }
        Some(_) => {}
    }
    validate_fields(RESTART_POLICY_RULES, container, field_path, causes);
}

const RESTART_POLICY_RULES: &[FieldRule] = &[
    FieldRule::max_items("restartPolicyRules", 20),
    FieldRule::items(
        "restartPolicyRules",
        &[
            FieldRule::supported("action", &["Restart", "RestartAllContainers"]),
            FieldRule::present("exitCodes", "must be specified"),
            FieldRule::fields(
                "exitCodes",
                &[FieldRule::supported("operator", &["In", "NotIn"]), FieldRule::max_items("values", 255)],
            ),
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_restart_rules_are_validated() {
        let error_messages = |container: Value| {
            let mut causes = StatusCauses::new();
            validate_container_restart_policy(&container, "c", &mut causes);
            causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>()
        };
        let rule = |action: &str, operator: &str| json!([{"action": action, "exitCodes": {"operator": operator, "values": [42]}}]);
        for policy in CONTAINER_RESTART_POLICIES {
            let good = json!({"restartPolicy": policy, "restartPolicyRules": rule("Restart", "In")});
            assert_eq!(error_messages(good), [""; 0]);
        }
        assert_eq!(error_messages(json!({})), [""; 0]);
        assert_eq!(
            error_messages(json!({"restartPolicyRules": rule("Stop", "Equals")})),
            [
                "c.restartPolicy: Required value: must specify restartPolicy when restart rules are used",
                r#"c.restartPolicyRules[0].action: Unsupported value: "Stop": supported values: "Restart", "RestartAllContainers""#,
                r#"c.restartPolicyRules[0].exitCodes.operator: Unsupported value: "Equals": supported values: "In", "NotIn""#,
            ]
        );
        assert_eq!(
            error_messages(
                json!({"restartPolicy": "Sometimes", "restartPolicyRules": [{"action": "Restart"}]})
            ),
            [
                r#"c.restartPolicy: Unsupported value: "Sometimes": supported values: "Always", "Never", "OnFailure""#,
                "c.restartPolicyRules[0].exitCodes: Required value: must be specified",
            ]
        );
    }
}
