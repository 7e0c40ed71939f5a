//! Ingress and IngressClass: defaults, validation and table columns.

use std::net::IpAddr;

use serde_json::Value;

use super::BASE_KIND;
use super::status_rules::LOAD_BALANCER_ADDRESS_RULES;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, join_at_most, string_column, text_cell, text_or_none};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, ensure_object, int_at, set_default_if_absent, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value, validate_enum,
    validate_port, validate_required_text, validate_text, value_too_long,
};
use crate::{BuiltinKind, CellContext, Subresource};

/// The deprecated way to set the class of an Ingress; `spec.ingressClassName` replaces it.
const INGRESS_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

const INGRESS_PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];

pub const INGRESS: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "Ingress",
    plural: "ingresses",
    singular: "ingress",
    short_names: &["ing"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Class", |ingress, _| text_or_none(ingress_class_name(ingress))),
        string_column("Hosts", hosts_cell),
        string_column("Address", load_balancer_addresses_cell),
        string_column("Ports", |ingress, _| {
            if array_at(ingress, "/spec/tls").is_empty() { "80" } else { "80, 443" }.into()
        }),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(ingress) = object.as_object_mut() {
            ensure_object(ingress, "spec");
            if let Some(status) = ensure_object(ingress, "status") {
                ensure_object(status, "loadBalancer");
            }
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(|new, _, causes| {
            let spec = &new["spec"];
            if array_at(spec, "/rules").is_empty() && !spec["defaultBackend"].is_object() {
                let message = "either `defaultBackend` or `rules` must be specified";
                causes.push(invalid_value("spec", Value::Null, message));
            }
        }),
        FieldRule::value("spec.defaultBackend", validate_ingress_backend).if_present(),
        FieldRule::items("spec.rules", &[FieldRule::value("", validate_ingress_rule)]),
        FieldRule::items(
            "spec.tls",
            &[
                FieldRule::items("hosts", &[FieldRule::text("", names::validate_ingress_host)]),
                FieldRule::text("secretName", names::validate_dns_subdomain).if_not_empty(),
            ],
        ),
        FieldRule::text("spec.ingressClassName", names::validate_dns_subdomain).if_present(),
        FieldRule::object(validate_class_annotation).on_create(),
        FieldRule::items("status.loadBalancer.ingress", LOAD_BALANCER_ADDRESS_RULES),
    ],
    generation_field: "spec",
    ..BASE_KIND
};

pub const INGRESS_CLASS: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "IngressClass",
    plural: "ingressclasses",
    singular: "ingressclass",
    namespaced: false,
    columns: &[
        NAME_COLUMN,
        string_column("Controller", |class, _| text_cell(class, "/spec/controller")),
        string_column("Parameters", class_parameters_cell),
        AGE_COLUMN,
    ],
    defaults: |object| {
        let parameters = object.pointer_mut("/spec/parameters").and_then(Value::as_object_mut);
        if let Some(parameters) = parameters {
            set_default_if_absent(parameters, "scope", "Cluster");
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::immutable("spec.controller"),
        FieldRule::required("spec.controller"),
        FieldRule::value("spec.controller", validate_controller_name).if_not_empty(),
        FieldRule::fields("spec.parameters", OBJECT_REFERENCE_RULES),
        FieldRule::value("spec.parameters", validate_parameters_scope).if_present(),
    ],
    generation_field: "spec",
    ..BASE_KIND
};

fn ingress_class_name(ingress: &Value) -> &str {
    match str_at(ingress, "/spec/ingressClassName") {
        "" => ingress["metadata"]["annotations"][INGRESS_CLASS_ANNOTATION].as_str().unwrap_or_default(),
        class => class,
    }
}

fn hosts_cell(ingress: &Value, _: &CellContext) -> Value {
    let hosts = array_at(ingress, "/spec/rules").iter().map(|rule| str_at(rule, "/host"));
    let hosts: Vec<String> = hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect();
    if hosts.is_empty() { "*".into() } else { join_at_most(&hosts, 3).into() }
}

fn load_balancer_addresses_cell(ingress: &Value, _: &CellContext) -> Value {
    let ingress_points = array_at(ingress, "/status/loadBalancer/ingress").iter();
    let address_of = |point| match str_at(point, "/ip") {
        "" => str_at(point, "/hostname"),
        ip => ip,
    };
    ingress_points.map(address_of).collect::<Vec<_>>().join(",").into()
}

fn class_parameters_cell(class: &Value, _: &CellContext) -> Value {
    let parameter = |name: &str| str_at(class, &format!("/spec/parameters/{name}"));
    match (parameter("apiGroup"), parameter("kind"), parameter("name")) {
        ("", "", "") => text_or_none(""),
        ("", kind, name) => format!("{kind}/{name}").into(),
        (group, kind, name) => format!("{kind}.{group}/{name}").into(),
    }
}

/// Warns if only the deprecated annotation sets the class of an Ingress.
pub fn ingress_warnings(ingress: &Value) -> Vec<String> {
    let uses_annotation = ingress["metadata"]["annotations"][INGRESS_CLASS_ANNOTATION].is_string()
        && ingress["spec"]["ingressClassName"].is_null();
    let warning = || {
        format!(
            "annotation {INGRESS_CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead"
        )
    };
    uses_annotation.then(warning).into_iter().collect()
}

/// On create, the deprecated annotation must not contradict `spec.ingressClassName`.
fn validate_class_annotation(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let annotation = new["metadata"]["annotations"][INGRESS_CLASS_ANNOTATION].as_str();
    if let (Some(class), Some(annotation_class)) = (new["spec"]["ingressClassName"].as_str(), annotation)
        && annotation_class != class
    {
        let message = "must match `ingressClassName` when both are specified";
        causes.push(invalid_value(
            format!("annotations.{INGRESS_CLASS_ANNOTATION}"),
            annotation_class,
            message,
        ));
    }
}

fn validate_ingress_rule(rule: &Value, field: &str, causes: &mut StatusCauses) {
    let (host, field_path) = (str_at(rule, "/host"), format!("{field}.host"));
    if host.parse::<IpAddr>().is_ok() {
        causes.push(invalid_value(field_path.as_str(), host, "must be a DNS name, not an IP address"));
    }
    if !host.is_empty() {
        validate_text(host, &field_path, names::validate_ingress_host, causes);
    }
    let http = &rule["http"];
    let paths = array_at(http, "/paths");
    if http.is_object() && paths.is_empty() {
        causes.push(required_value(format!("{field}.http.paths"), ""));
    }
    for (i, path) in paths.iter().enumerate() {
        validate_ingress_path(path, &format!("{field}.http.paths[{i}]"), causes);
    }
}

fn validate_ingress_path(path: &Value, field: &str, causes: &mut StatusCauses) {
    let (kind, value) = (str_at(path, "/pathType"), str_at(path, "/path"));
    if kind.is_empty() {
        causes.push(required_value(format!("{field}.pathType"), "pathType must be specified"));
        return;
    }
    let is_strict = ["Exact", "Prefix"].contains(&kind);
    let mut report_path_error =
        |message: &str| causes.push(invalid_value(format!("{field}.path"), value, message));
    if !value.starts_with('/') && (is_strict || !value.is_empty()) {
        report_path_error("must be an absolute path");
    }
    for bad in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|bad| is_strict && value.contains(**bad)) {
        report_path_error(&format!("must not contain '{bad}'"));
    }
    for bad in ["/..", "/."].iter().filter(|bad| is_strict && value.ends_with(**bad)) {
        report_path_error(&format!("cannot end with '{bad}'"));
    }
    if !INGRESS_PATH_TYPES.contains(&kind) {
        causes.push(unsupported_value(format!("{field}.pathType"), kind, &INGRESS_PATH_TYPES));
    }
    validate_ingress_backend(&path["backend"], &format!("{field}.backend"), causes);
}

fn validate_ingress_backend(backend: &Value, field: &str, causes: &mut StatusCauses) {
    let (service, resource) = (&backend["service"], &backend["resource"]);
    let message = match (service.is_object(), resource.is_object()) {
        (true, true) => "cannot set both resource and service backends",
        (false, false) => "resource or service backend is required",
        (false, true) => {
            return validate_fields(OBJECT_REFERENCE_RULES, resource, &format!("{field}.resource"), causes);
        }
        (true, false) => {
            validate_required_text(
                str_at(service, "/name"),
                &format!("{field}.service.name"),
                names::validate_dns_label,
                causes,
            );
            let (name, number) =
                (str_at(service, "/port/name"), int_at(service, "/port/number").unwrap_or(0));
            let field_path = format!("{field}.service.port");
            match (name, number) {
                ("", 0) => return causes.push(required_value(field, "port name or number is required")),
                ("", _) => return validate_port(number, &format!("{field_path}.number"), causes),
                (_, 0) => {
                    let field = format!("{field_path}.name");
                    return validate_text(name, &field, names::validate_port_name, causes);
                }
                _ => "cannot set both port name & port number",
            }
        }
    };
    causes.push(invalid_value(field, "", message));
}

const OBJECT_REFERENCE_RULES: &[FieldRule] = &[
    FieldRule::text("apiGroup", names::validate_dns_subdomain).if_present(),
    FieldRule::required_text("kind", names::validate_path_segment_name),
    FieldRule::required_text("name", names::validate_path_segment_name),
];

/// Validates the controller of an IngressClass, which must have the form `example.com/path`.
fn validate_controller_name(controller: &Value, field: &str, causes: &mut StatusCauses) {
    let controller = controller.as_str().unwrap_or_default();
    if controller.len() > 250 {
        causes.push(value_too_long(field, 250));
    }
    let Some((domain, path)) = controller.split_once('/').filter(|(a, b)| !a.is_empty() && !b.is_empty())
    else {
        let message = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        return causes.push(invalid_value(field, controller, message));
    };
    validate_text(domain, field, names::validate_dns_subdomain, causes);
    if !path.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b)) {
        let message = r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";
        causes.push(invalid_value(field, path, message));
    }
}

fn validate_parameters_scope(parameters: &Value, field: &str, causes: &mut StatusCauses) {
    let namespace_field = format!("{field}.namespace");
    match (str_at(parameters, "/scope"), parameters["namespace"].as_str()) {
        ("Namespace", None) => {
            causes.push(required_value(namespace_field, "`parameters.scope` is set to 'Namespace'"));
        }
        ("Namespace", Some(namespace)) => {
            validate_text(namespace, &namespace_field, names::validate_dns_label, causes);
        }
        ("Cluster", Some(_)) => {
            causes.push(forbidden_field(namespace_field, "`parameters.scope` is set to 'Cluster'"));
        }
        (scope, _) => validate_enum(scope, format!("{field}.scope"), &["Cluster", "Namespace"], causes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error_messages(causes: StatusCauses) -> Vec<String> {
        causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    fn ingress_with_spec(spec: Value) -> Value {
        json!({"metadata": {"name": "i"}, "spec": spec})
    }

    #[test]
    fn valid_ingress_is_accepted_and_shown() {
        let backend = json!({"service": {"name": "1web", "port": {"number": 80}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        let good = ingress_with_spec(json!({"ingressClassName": "nginx", "tls": [{"hosts": ["a.b"]}],
            "rules": [{"host": "*.a.b", "http": {"paths": [path]}}]}));
        assert_eq!(INGRESS.validate(&good, None), []);
        let context = CellContext { now: 0 };
        assert_eq!((hosts_cell(&good, &context), ingress_class_name(&good)), (json!("*.a.b"), "nginx"));
        assert_eq!((INGRESS.columns[4].cell)(&good, &context), "80, 443");
    }

    #[test]
    fn ingress_needs_a_valid_backend() {
        let backend_errors = |backend: Value| {
            error_messages(INGRESS.validate(&ingress_with_spec(json!({"defaultBackend": backend})), None))
        };
        let expected_error = |rest: &str| vec![format!("spec.defaultBackend{rest}")];
        let service = |port: Value| json!({"service": {"name": "web", "port": port}});
        assert_eq!(
            backend_errors(json!({})),
            expected_error(": Invalid value: \"\": resource or service backend is required")
        );
        assert_eq!(
            backend_errors(service(json!({}))),
            expected_error(": Required value: port name or number is required")
        );
        assert_eq!(
            backend_errors(service(json!({"name": "a", "number": 1}))),
            expected_error(": Invalid value: \"\": cannot set both port name & port number")
        );
        assert_eq!(
            backend_errors(service(json!({"number": 70000}))),
            expected_error(
                ".service.port.number: Invalid value: 70000: must be between 1 and 65535, inclusive"
            )
        );
        assert_eq!(
            backend_errors(json!({"resource": {"kind": "Bucket"}})),
            expected_error(".resource.name: Required value")
        );
        assert_eq!(
            error_messages(INGRESS.validate(&ingress_with_spec(json!({})), None)),
            ["spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"]
        );
    }

    #[test]
    fn ingress_rule_hosts_and_paths_are_validated() {
        let rule_errors = |rule: Value| {
            let causes = error_messages(INGRESS.validate(&ingress_with_spec(json!({"rules": [rule]})), None));
            causes.iter().map(|c| c.replace("spec.rules[0].", "")).collect::<Vec<_>>()
        };
        let path_errors = |kind: &str, path: &str| {
            let backend = json!({"resource": {"kind": "Bucket", "name": "a"}});
            rule_errors(json!({"http": {"paths": [{"pathType": kind, "path": path, "backend": backend}]}}))
        };
        let invalid_path = |message: &str| vec![format!("http.paths[0].path: Invalid value: {message}")];
        assert_eq!(
            rule_errors(json!({"host": "10.0.0.1", "http": {}})),
            [
                "host: Invalid value: \"10.0.0.1\": must be a DNS name, not an IP address",
                "http.paths: Required value",
            ]
        );
        assert_eq!(
            rule_errors(json!({"http": {"paths": [{"path": "/"}]}})),
            ["http.paths[0].pathType: Required value: pathType must be specified"]
        );
        assert_eq!(path_errors("Any", "/").len(), 1);
        assert_eq!(path_errors("Prefix", ""), invalid_path("\"\": must be an absolute path"));
        assert_eq!(path_errors("Exact", "/a//b"), invalid_path("\"/a//b\": must not contain '//'"));
        assert_eq!(path_errors("Exact", "/a/."), invalid_path("\"/a/.\": cannot end with '/.'"));
        assert_eq!(
            path_errors("ImplementationSpecific", "a"),
            invalid_path("\"a\": must be an absolute path")
        );
        assert_eq!(path_errors("ImplementationSpecific", ""), [""; 0]);
    }

    #[test]
    fn class_annotation_must_match_class_name() {
        let mut ingress = ingress_with_spec(
            json!({"ingressClassName": "a", "defaultBackend": {"resource": {"kind": "B", "name": "b"}}}),
        );
        ingress["metadata"]["annotations"] = json!({INGRESS_CLASS_ANNOTATION: "b"});
        assert_eq!(
            error_messages(INGRESS.validate(&ingress, None)),
            [
                "annotations.kubernetes.io/ingress.class: Invalid value: \"b\": must match `ingressClassName` when both are specified"
            ]
        );
        assert_eq!(INGRESS.validate(&ingress, Some(&ingress)), []);
    }

    #[test]
    fn ingress_class_is_validated_and_controller_is_immutable() {
        let class = |controller: &str, parameters: Value| {
            let mut class = json!({"metadata": {"name": "c"}, "spec": {"controller": controller, "parameters": parameters}});
            (INGRESS_CLASS.defaults)(&mut class);
            class
        };
        let check = |controller: &str, parameters: Value| {
            error_messages(INGRESS_CLASS.validate(&class(controller, parameters), None))
        };
        assert_eq!(check("example.com/ingress", Value::Null), [""; 0]);
        assert_eq!(check("", Value::Null), ["spec.controller: Required value"]);
        assert_eq!(
            check("ingress", Value::Null),
            [
                "spec.controller: Invalid value: \"ingress\": must be a domain-prefixed path (such as \"acme.io/foo\")"
            ]
        );
        assert_eq!(check("example.com/a b", Value::Null).len(), 1);
        assert_eq!(
            check("a.b/c", json!({"kind": "K", "scope": "Namespace"})),
            [
                "spec.parameters.name: Required value",
                "spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'",
            ]
        );
        assert_eq!(
            check("a.b/c", json!({"kind": "K", "name": "n", "namespace": "n"})),
            ["spec.parameters.namespace: Forbidden: `parameters.scope` is set to 'Cluster'"]
        );
        let old = class("example.com/a", Value::Null);
        assert_eq!(
            error_messages(INGRESS_CLASS.validate(&class("example.com/b", Value::Null), Some(&old))),
            ["spec.controller: Invalid value: \"example.com/b\": field is immutable"]
        );
    }
}
