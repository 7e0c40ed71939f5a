//! MutatingWebhookConfiguration and ValidatingWebhookConfiguration: defaults, validation and table columns.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::admission_policy::{set_rule_scope_defaults, validate_match_conditions};
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column};
use crate::BuiltinKind;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{JsonObject, array_at, array_objects_mut, object_mut, set_default, str_at};
use crate::selectors::label_selector::Selector;
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, duplicate_value, invalid_value, required_value};

const ADMISSION_API_GROUP: &str = "admissionregistration.k8s.io";
/// The supported versions of AdmissionReview and ConversionReview.
pub(crate) const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// The variables that CEL expressions in `matchConditions` can use.
const MATCH_CONDITION_VARIABLES: [&str; 4] = ["object", "oldObject", "request", "authorizer"];
const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";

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
        set_default(webhook, "failurePolicy", "Fail");
        set_default(webhook, "matchPolicy", "Equivalent");
        set_default(webhook, "timeoutSeconds", 10);
        for selector in ["namespaceSelector", "objectSelector"] {
            set_default(webhook, selector, json!({}));
        }
        if mutating {
            set_default(webhook, "reinvocationPolicy", "Never");
        }
        set_rule_scope_defaults(webhook, "rules");
        if let Some(client) = object_mut(webhook, "clientConfig") {
            set_client_config_defaults(client);
        }
    }
}

/// Sets the default port of the service in a `clientConfig`.
pub(crate) fn set_client_config_defaults(client: &mut JsonObject) {
    if let Some(service) = object_mut(client, "service") {
        set_default(service, "port", 443);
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

/// The rules for an item of `rules`, which says what requests a webhook gets.
const REQUEST_MATCH_RULES: &[FieldRule] = &[
    FieldRule::required("operations"),
    FieldRule::lone_wildcard("operations", "if '*' is present, must not specify other operations"),
    FieldRule::items(
        "operations",
        &[FieldRule::supported("", &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"])],
    ),
    FieldRule::required("apiGroups"),
    FieldRule::lone_wildcard("apiGroups", "if '*' is present, must not specify other API groups"),
    FieldRule::required("apiVersions"),
    FieldRule::lone_wildcard("apiVersions", "if '*' is present, must not specify other versions"),
    FieldRule::items("apiVersions", &[FieldRule::required("")]),
    FieldRule::required("resources"),
    FieldRule::items("resources", &[FieldRule::required("")]),
    FieldRule::supported("scope", &["*", "Cluster", "Namespaced"]),
];

/// Validates a `clientConfig`: the URL or the service of a webhook.
pub(crate) fn validate_client_config(client: &Value, field: &str, causes: &mut StatusCauses) {
    let (url, service) = (&client["url"], &client["service"]);
    match (url.as_str(), service.is_object()) {
        (Some(url), false) => validate_webhook_url(url, &format!("{field}.url"), causes),
        (None, true) => {
            validate_fields(WEBHOOK_SERVICE_RULES, service, &format!("{field}.service"), causes);
        }
        _ => causes.push(required_value(field, "exactly one of url or service is required")),
    }
}

fn validate_webhook_url(url: &str, field: &str, causes: &mut StatusCauses) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        let message = format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}");
        causes.push(invalid_value(field, scheme, &message));
    }
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.is_empty() {
        causes.push(invalid_value(field, host, &format!("host must be specified{URL_FORMAT_HINT}")));
    }
    if !user.is_empty() {
        causes.push(invalid_value(field, user, "user information is not permitted in the URL"));
    }
    let (path, fragment) = path.split_once('#').unwrap_or((path, ""));
    if !fragment.is_empty() {
        causes.push(invalid_value(field, fragment, "fragments are not permitted in the URL"));
    }
    if let Some((_, query)) = path.split_once('?') {
        causes.push(invalid_value(field, query, "query parameters are not permitted in the URL"));
    }
}

const WEBHOOK_SERVICE_RULES: &[FieldRule] = &[
    FieldRule::required_because("name", "service name is required"),
    FieldRule::required_because("namespace", "service namespace is required"),
    FieldRule::value("port", |port, field, causes| {
        let port = port.as_i64().unwrap_or(0);
        for message in names::validate_port_number(port) {
            causes.push(invalid_value(field, port, &format!("port is not valid: {message}")));
        }
    }),
    FieldRule::text("path", validate_service_path),
];

fn validate_service_path(path: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if !path.is_empty() && !path.starts_with('/') {
        messages.push("must start with a '/'".to_owned());
    }
    let is_forbidden = |c: &char| c.is_control() || c.is_whitespace() || "?#".contains(*c);
    if let Some(forbidden) = path.chars().find(is_forbidden) {
        messages.push(format!("must be a path of segments, without {forbidden:?}"));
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
