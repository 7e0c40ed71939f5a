//! APIService, which says which server handles an API group version: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, bool_at, ensure_spec, object_mut, set_default, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value, required_value};
use crate::{BuiltinKind, Subresource};

pub const API_SERVICE: BuiltinKind = BuiltinKind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[Subresource::Status],
    status_metadata: &[],
    columns: &[
        NAME_COLUMN,
        string_column("Service", |api, _| match str_at(api, "/spec/service/name") {
            "" => "Local".into(),
            name => format!("{}/{name}", str_at(api, "/spec/service/namespace")).into(),
        }),
        string_column("Available", |api, _| availability(api).into()),
        AGE_COLUMN,
    ],
    defaults: |api| {
        if let Some(service) = ensure_spec(api).and_then(|spec| object_mut(spec, "service")) {
            set_default(service, "port", 443);
        }
    },
    rules: &[
        FieldRule::metadata(names::validate_path_segment_name),
        FieldRule::object(validate_api_service_name),
        FieldRule::object(|new, _, causes| {
            if str_at(new, "/spec/group").is_empty() && new["spec"]["version"] != "v1" {
                causes.push(required_value("spec.group", "only v1 may have an empty group"));
            }
        }),
        FieldRule::text("spec.group", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::required_text("spec.version", names::validate_dns_1035_label),
        FieldRule::in_range("spec.groupPriorityMinimum", 1, 20_000, "must be positive and less than 20001"),
        FieldRule::in_range("spec.versionPriority", 1, 1000, "must be positive and less than 1001"),
        FieldRule::fields(
            "spec.service",
            &[
                FieldRule::required("namespace"),
                FieldRule::required("name"),
                FieldRule::port("port").if_present(),
            ],
        ),
        FieldRule::object(validate_tls_options),
        FieldRule::items(
            "status.conditions",
            &[FieldRule::supported("status", &["True", "False", "Unknown"])],
        ),
    ],
    requires_resource_version: true,
    ..BASE_KIND
};

/// Whether the API service is available, for example `True` or `False (MissingEndpoints)`.
fn availability(api: &Value) -> String {
    let condition =
        array_at(api, "/status/conditions").iter().find(|one| str_at(one, "/type") == "Available");
    match condition.map(|one| (str_at(one, "/status"), str_at(one, "/reason"))) {
        None => "Unknown".to_owned(),
        Some(("True", _)) => "True".to_owned(),
        Some((status, reason)) => format!("{status} ({reason})"),
    }
}

fn validate_api_service_name(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let name = str_at(new, "/metadata/name");
    let expected = format!("{}.{}", str_at(new, "/spec/version"), str_at(new, "/spec/group"));
    if !name.is_empty() && name != expected {
        let message = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
        causes.push(invalid_value("metadata.name", name, &message));
    }
}

fn validate_tls_options(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let skips_tls_verification = bool_at(new, "/spec/insecureSkipTLSVerify");
    let has_ca_bundle = !str_at(new, "/spec/caBundle").is_empty();
    if new["spec"]["service"].is_object() {
        if skips_tls_verification && has_ca_bundle {
            let message = "may not be true if caBundle is present";
            causes.push(invalid_value("spec.insecureSkipTLSVerify", true, message));
        }
    } else if skips_tls_verification || has_ca_bundle {
        let field = if skips_tls_verification { "spec.insecureSkipTLSVerify" } else { "spec.caBundle" };
        causes.push(invalid_value(field, new["spec"].clone(), "local APIServices may not have it"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn api_service_name_must_match_version_and_group() {
        let mut api = json!({"metadata": {"name": "v1.example.com"}, "spec": {"group": "example.com", "version": "v1",
            "groupPriorityMinimum": 100, "versionPriority": 10, "service": {"namespace": "n", "name": "s"}}});
        assert_eq!(API_SERVICE.validate(&api, None), []);
        assert_eq!(availability(&api), "Unknown");
        api["status"]["conditions"] = json!([{"type": "Available", "status": "False", "reason": "Gone"}]);
        assert_eq!(availability(&api), "False (Gone)");
        api["spec"]["version"] = "v2".into();
        api["spec"]["versionPriority"] = 0.into();
        let fields: Vec<String> =
            API_SERVICE.validate(&api, None).into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, ["metadata.name", "spec.versionPriority"]);
    }
}
