//! MutatingWebhookConfiguration and ValidatingWebhookConfiguration: defaults, validation and table columns.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::admission_policy::{REQUEST_MATCH_RULES, set_rule_scope_defaults, validate_match_conditions};
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column};
use crate::BuiltinKind;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    array_at, array_objects_mut, object_mut, set_default, set_default_if_absent, str_at,
};
use crate::rules::webhook_client_config::{
    REVIEW_VERSIONS, set_client_config_defaults, validate_client_config,
};
use crate::selectors::label_selector::Selector;
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, duplicate_value, invalid_value};

const ADMISSION_API_GROUP: &str = "admissionregistration.k8s.io";
/// The variables that CEL expressions in `matchConditions` can use.
const MATCH_CONDITION_VARIABLES: [&str; 4] = ["object", "oldObject", "request", "authorizer"];

pub const MUTATING_WEBHOOK_CONFIGURATION: BuiltinKind = BuiltinKind {
    group: ADMISSION_API_GROUP,
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    columns: WEBHOOK_COLUMNS,
    defaults: |object| set_webhook_defaults(object, true),
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("webhooks", |webhooks, field, causes| {
            const MUTATING_RULES: &[FieldRule] = &[
                FieldRule::fields("", WEBHOOK_RULES),
                FieldRule::supported("reinvocationPolicy", &["IfNeeded", "Never"]),
                FieldRule::fields("", WEBHOOK_TARGET_RULES),
            ];
            validate_webhooks(webhooks, MUTATING_RULES, field, causes);
        }),
    ],
    generation_field: "webhooks",
    requires_resource_version: true,
    ..BASE_KIND
};

pub const VALIDATING_WEBHOOK_CONFIGURATION: BuiltinKind = BuiltinKind {
    group: ADMISSION_API_GROUP,
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    columns: WEBHOOK_COLUMNS,
    defaults: |object| set_webhook_defaults(object, false),
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("webhooks", |webhooks, field, causes| {
            const VALIDATING_RULES: &[FieldRule] =
                &[FieldRule::fields("", WEBHOOK_RULES), FieldRule::fields("", WEBHOOK_TARGET_RULES)];
            validate_webhooks(webhooks, VALIDATING_RULES, field, causes);
        }),
    ],
    generation_field: "webhooks",
    requires_resource_version: true,
    ..BASE_KIND
};

const WEBHOOK_COLUMNS: &[crate::TableColumn] = &[
    NAME_COLUMN,
    integer_column("Webhooks", |object, _| array_at(object, "/webhooks").len().into()),
    AGE_COLUMN,
];

fn set_webhook_defaults(object: &mut Value, mutating: bool) {
    let Some(fields) = object.as_object_mut() else { return };
    for webhook in array_objects_mut(fields, "webhooks") {
        set_default_if_absent(webhook, "failurePolicy", "Fail");
        set_default_if_absent(webhook, "matchPolicy", "Equivalent");
        set_default(webhook, "timeoutSeconds", 10);
        for selector in ["namespaceSelector", "objectSelector"] {
            set_default(webhook, selector, json!({}));
        }
        if mutating {
            set_default_if_absent(webhook, "reinvocationPolicy", "Never");
        }
        set_rule_scope_defaults(webhook, "rules");
        if let Some(client) = object_mut(webhook, "clientConfig") {
            set_client_config_defaults(client);
        }
    }
}

fn validate_webhooks(webhooks: &Value, rules: &[FieldRule], field: &str, causes: &mut StatusCauses) {
    let mut names = BTreeSet::new();
    for (i, webhook) in array_at(webhooks, "").iter().enumerate() {
        let (name, field) = (str_at(webhook, "/name"), format!("{field}[{i}]"));
        if !names.insert(name) {
            causes.push(duplicate_value(format!("{field}.name"), name));
        }
        validate_fields(rules, webhook, &field, causes);
    }
}

const WEBHOOK_RULES: &[FieldRule] = &[
    FieldRule::required_text("name", validate_webhook_name),
    FieldRule::required_because("admissionReviewVersions", "must specify one of v1, v1beta1"),
    FieldRule::value("admissionReviewVersions", |versions, field, causes| {
        let is_supported =
            |version: &Value| REVIEW_VERSIONS.iter().any(|review_version| version == review_version);
        if !array_at(versions, "").iter().any(is_supported) {
            let message = "must include at least one of v1, v1beta1";
            causes.push(invalid_value(field, versions.clone(), message));
        }
    })
    .if_not_empty(),
    FieldRule::unique("admissionReviewVersions", ""),
    FieldRule::items("admissionReviewVersions", &[FieldRule::text("", names::validate_dns_1035_label)]),
    FieldRule::supported("failurePolicy", &["Fail", "Ignore"]),
    FieldRule::supported("matchPolicy", &["Equivalent", "Exact"]),
];

const WEBHOOK_TARGET_RULES: &[FieldRule] = &[
    FieldRule::required_because("sideEffects", "must specify one of None, NoneOnDryRun"),
    FieldRule::supported("sideEffects", &["None", "NoneOnDryRun"]).if_not_empty(),
    FieldRule::in_range("timeoutSeconds", 1, 30, "the timeout value must be between 1 and 30 seconds"),
    FieldRule::items("rules", REQUEST_MATCH_RULES),
    FieldRule::value("namespaceSelector", validate_selector),
    FieldRule::value("objectSelector", validate_selector),
    FieldRule::value("clientConfig", validate_client_config),
    FieldRule::value("matchConditions", |conditions, field, causes| {
        validate_match_conditions(conditions, field, &MATCH_CONDITION_VARIABLES, causes);
    }),
];

fn validate_selector(selector: &Value, field: &str, causes: &mut StatusCauses) {
    if let Err(error) = Selector::from_label_selector(selector) {
        causes.push(invalid_value(field, selector.clone(), &error.to_string()));
    }
}

fn validate_webhook_name(name: &str) -> Vec<String> {
    let mut messages = names::validate_dns_subdomain(name);
    if messages.is_empty() && name.split('.').count() < 3 {
        messages.push("should be a domain with at least three segments separated by dots".to_owned());
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_after_change(change: impl FnOnce(&mut Value)) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "w"}, "webhooks": [{"name": "a.example.com",
            "clientConfig": {"service": {"name": "s", "namespace": "n", "path": "/ask"}},
            "rules": [{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v1"], "resources": ["pods", "*/scale"]}],
            "sideEffects": "None", "admissionReviewVersions": ["v1"]}]});
        change(&mut object["webhooks"][0]);
        set_webhook_defaults(&mut object, true);
        MUTATING_WEBHOOK_CONFIGURATION
            .validate(&object, None)
            .iter()
            .map(|cause| format!("{}: {}", cause.field, cause.message))
            .collect()
    }

    #[test]
    fn invalid_webhooks_are_reported_as_upstream() {
        assert_eq!(errors_after_change(|_| ()), [""; 0]);
        type Change = fn(&mut Value);
        let cases: [(Change, &str); 9] = [
            (
                |w| w["name"] = "a.b".into(),
                "webhooks[0].name: Invalid value: \"a.b\": should be a domain with at least three segments separated by dots",
            ),
            (
                |w| w["sideEffects"] = "Some".into(),
                "webhooks[0].sideEffects: Unsupported value: \"Some\": supported values: \"None\", \"NoneOnDryRun\"",
            ),
            (
                |w| w["timeoutSeconds"] = 31.into(),
                "webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds",
            ),
            (
                |w| w["admissionReviewVersions"] = json!(["v2"]),
                "webhooks[0].admissionReviewVersions: Invalid value: [\"v2\"]: must include at least one of v1, v1beta1",
            ),
            (
                |w| w["clientConfig"]["url"] = "https://x".into(),
                "webhooks[0].clientConfig: Required value: exactly one of url or service is required",
            ),
            (
                |w| w["clientConfig"] = json!({"url": "http://x/"}),
                "webhooks[0].clientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: https://host[/path]",
            ),
            (
                |w| w["clientConfig"] = json!({"url": "https://x/?a=b"}),
                "webhooks[0].clientConfig.url: Invalid value: \"a=b\": query parameters are not permitted in the URL",
            ),
            (
                |w| w["rules"][0]["operations"] = json!(["READ"]),
                "webhooks[0].rules[0].operations[0]: Unsupported value: \"READ\": supported values: \"*\", \"CONNECT\", \"CREATE\", \"DELETE\", \"UPDATE\"",
            ),
            (
                |w| w["rules"][0]["apiVersions"] = json!(["*", "v1"]),
                "webhooks[0].rules[0].apiVersions: Invalid value: [\"*\",\"v1\"]: if '*' is present, must not specify other versions",
            ),
        ];
        for (change, expected) in cases {
            assert_eq!(errors_after_change(change), [expected]);
        }
        let errors =
            errors_after_change(|w| w["matchConditions"] = json!([{"name": "a", "expression": "params.x"}]));
        assert!(errors.len() == 1 && errors[0].contains("compilation failed"), "{errors:?}");
    }
}
