//! ValidatingAdmissionPolicy, MutatingAdmissionPolicy and their bindings: defaults, validation and table
//! columns.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::status_rules::CONDITIONS_RULES;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column, string_column, text_cell};
use crate::cel::CelProgram;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    array_at, array_objects_mut, ensure_object, ensure_spec, set_default, set_default_if_absent, str_at,
};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, too_many_items, validate_enum,
    validate_required_text,
};
use crate::validation::{metadata, names};
use crate::{BuiltinKind, Subresource, TableColumn};

const ADMISSION_API_GROUP: &str = "admissionregistration.k8s.io";
const MAX_POLICY_EXPRESSIONS: usize = 128;
const MAX_MATCH_CONDITIONS: usize = 64;

pub const VALIDATING_ADMISSION_POLICY: BuiltinKind = BuiltinKind {
    group: ADMISSION_API_GROUP,
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[Subresource::Status],
    status_metadata: &[],
    columns: &[
        NAME_COLUMN,
        integer_column("Validations", |policy, _| array_at(policy, "/spec/validations").len().into()),
        PARAM_KIND_COLUMN,
        AGE_COLUMN,
    ],
    defaults: set_admission_policy_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_validating_admission_policy),
        FieldRule::fields("status", CONDITIONS_RULES),
    ],
    generation_field: "spec",
    requires_resource_version: true,
    ..BASE_KIND
};

pub const VALIDATING_ADMISSION_POLICY_BINDING: BuiltinKind = BuiltinKind {
    group: ADMISSION_API_GROUP,
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    columns: POLICY_BINDING_COLUMNS,
    defaults: set_policy_binding_defaults,
    rules: &[
        FieldRule::fields("", POLICY_BINDING_RULES),
        FieldRule::required_because("spec.validationActions", "at least one validation action is required"),
        FieldRule::items("spec.validationActions", &[FieldRule::supported("", &["Audit", "Deny", "Warn"])]),
        FieldRule::unique("spec.validationActions", ""),
        FieldRule::value("spec.validationActions", |actions, field, causes| {
            if ["Deny", "Warn"].iter().all(|action| array_at(actions, "").iter().any(|one| one == action)) {
                let message = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
                causes.push(invalid_value(field, actions.clone(), message));
            }
        }),
    ],
    generation_field: "spec",
    requires_resource_version: true,
    ..BASE_KIND
};

pub const MUTATING_ADMISSION_POLICY: BuiltinKind = BuiltinKind {
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    subresources: &[],
    columns: &[
        NAME_COLUMN,
        integer_column("Mutations", |policy, _| array_at(policy, "/spec/mutations").len().into()),
        PARAM_KIND_COLUMN,
        AGE_COLUMN,
    ],
    rules: &[
        FieldRule::METADATA,
        FieldRule::fields("", POLICY_RULES),
        FieldRule::items("spec.matchConstraints.resourceRules", MUTATING_MATCH_RULES),
        FieldRule::required_because("spec.mutations", "mutations must contain at least one item"),
        FieldRule::items("spec.mutations", &[FieldRule::value("", validate_mutation)]),
        FieldRule::one_of("spec.reinvocationPolicy", &["IfNeeded", "Never"]),
    ],
    ..VALIDATING_ADMISSION_POLICY
};

pub const MUTATING_ADMISSION_POLICY_BINDING: BuiltinKind = BuiltinKind {
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    rules: &[
        FieldRule::fields("", POLICY_BINDING_RULES),
        FieldRule::items("spec.matchResources.resourceRules", MUTATING_MATCH_RULES),
    ],
    ..VALIDATING_ADMISSION_POLICY_BINDING
};

const PARAM_KIND_COLUMN: TableColumn = string_column("ParamKind", |policy, _| {
    let (version, kind) =
        (str_at(policy, "/spec/paramKind/apiVersion"), str_at(policy, "/spec/paramKind/kind"));
    if kind.is_empty() { "<unset>".into() } else { format!("{version}/{kind}").into() }
});

const POLICY_BINDING_COLUMNS: &[TableColumn] = &[
    NAME_COLUMN,
    string_column("PolicyName", |binding, _| text_cell(binding, "/spec/policyName")),
    string_column("ParamRef", |binding, _| {
        let (namespace, name) =
            (str_at(binding, "/spec/paramRef/namespace"), str_at(binding, "/spec/paramRef/name"));
        match (namespace, name) {
            ("", "") => "<unset>".into(),
            ("", name) => name.into(),
            (namespace, name) => format!("{namespace}/{name}").into(),
        }
    }),
    AGE_COLUMN,
];

fn set_policy_binding_defaults(object: &mut Value) {
    if let Some(spec) = ensure_spec(object)
        && let Some(match_resources) = spec.get_mut("matchResources").and_then(Value::as_object_mut)
    {
        set_match_resources_defaults(match_resources);
    }
}

fn set_admission_policy_defaults(object: &mut Value) {
    let Some(spec) = ensure_spec(object) else { return };
    set_default_if_absent(spec, "failurePolicy", "Fail");
    if let Some(match_resources) = ensure_object(spec, "matchConstraints") {
        set_match_resources_defaults(match_resources);
    }
}

fn set_match_resources_defaults(match_resources: &mut crate::encoding::json::JsonObject) {
    set_default_if_absent(match_resources, "matchPolicy", "Equivalent");
    for selector in ["namespaceSelector", "objectSelector"] {
        set_default(match_resources, selector, json!({}));
    }
    for rules in ["resourceRules", "excludeResourceRules"] {
        set_rule_scope_defaults(match_resources, rules);
    }
}

/// Rules without a `scope` match both namespaced and cluster-scoped objects.
pub(super) fn set_rule_scope_defaults(fields: &mut crate::encoding::json::JsonObject, rules: &str) {
    for rule in array_objects_mut(fields, rules) {
        set_default_if_absent(rule, "scope", "*");
    }
}

/// The variables that CEL expressions of a policy can use.
const POLICY_VARIABLES: [&str; 7] =
    ["object", "oldObject", "request", "params", "namespaceObject", "variables", "authorizer"];

/// The rules that validating and mutating policies share.
const POLICY_RULES: &[FieldRule] = &[
    FieldRule::required("spec.matchConstraints.resourceRules"),
    FieldRule::fields("spec.matchConstraints", MATCH_RESOURCES_RULES),
    FieldRule::one_of("spec.failurePolicy", &["Fail", "Ignore"]),
    FieldRule::fields(
        "spec.paramKind",
        &[
            FieldRule::required_text("apiVersion", validate_api_version),
            FieldRule::required_text("kind", |kind| names::validate_dns_1035_label(&kind.to_lowercase())),
        ],
    ),
    FieldRule::items(
        "spec.variables",
        &[
            FieldRule::required_because("name", "name is not specified"),
            FieldRule::text("name", names::validate_identifier).if_not_empty(),
            FieldRule::value("expression", validate_policy_expression),
        ],
    ),
    FieldRule::value("spec.matchConditions", |conditions, field, causes| {
        validate_match_conditions(conditions, field, &POLICY_VARIABLES, causes);
    }),
];

const VALIDATION_RULES: &[FieldRule] = &[
    FieldRule::value("expression", |text, field, causes| {
        validate_bool_expression(text, field, &POLICY_VARIABLES, causes);
    }),
    FieldRule::value("messageExpression", validate_policy_expression).if_not_empty(),
    FieldRule::text("message", |message| match message.trim() {
        "" => vec!["message must be non-empty if specified".to_owned()],
        text if text.contains(['\n', '\r']) => vec!["message must not contain line breaks".to_owned()],
        _ => Vec::new(),
    })
    .if_not_empty(),
    FieldRule::supported("reason", &["Forbidden", "Invalid", "RequestEntityTooLarge"]).if_present(),
];

/// The rules that bindings of validating and mutating policies share.
const POLICY_BINDING_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::required_text("spec.policyName", names::validate_dns_subdomain),
    FieldRule::value("spec.paramRef", validate_param_ref).if_present(),
    FieldRule::text("spec.paramRef.name", names::validate_path_segment_name),
    FieldRule::value("spec.paramRef.selector", metadata::validate_label_selector),
    FieldRule::fields("spec.matchResources", MATCH_RESOURCES_RULES),
];

fn validate_policy_expression(text: &Value, field: &str, causes: &mut StatusCauses) {
    let _ = compile_expression(text, field, &POLICY_VARIABLES, causes);
}

/// Validates a CEL expression that must return a bool.
fn validate_bool_expression(text: &Value, field: &str, variables: &[&str], causes: &mut StatusCauses) {
    let program = compile_expression(text, field, variables, causes);
    if program.is_some_and(|program| !program.can_return_bool()) {
        causes.push(invalid_value(field, text.clone(), "must evaluate to bool"));
    }
}

fn compile_expression(
    text: &Value,
    field: &str,
    variables: &[&str],
    causes: &mut StatusCauses,
) -> Option<CelProgram> {
    let text = text.as_str().unwrap_or_default();
    if text.trim().is_empty() {
        causes.push(required_value(field, "expression is not specified"));
        return None;
    }
    let untyped_variables: Vec<_> = variables.iter().map(|name| (*name, None)).collect();
    let program = CelProgram::compile(text, &untyped_variables);
    program
        .map_err(|message| causes.push(invalid_value(field, text, &format!("compilation failed: {message}"))))
        .ok()
}

fn validate_validating_admission_policy(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let counts = ["/spec/validations", "/spec/auditAnnotations", "/spec/variables"]
        .map(|list| array_at(new, list).len());
    if counts[..2] == [0, 0] {
        let message = "validations or auditAnnotations must contain at least one item";
        causes.push(required_value("spec.validations", message));
    }
    if counts.iter().sum::<usize>() > MAX_POLICY_EXPRESSIONS {
        let message = format!("there may be at most {MAX_POLICY_EXPRESSIONS} expressions");
        return causes.push(forbidden_field("spec", &message));
    }
    const EXPRESSION_RULES: &[FieldRule] = &[
        FieldRule::fields("", POLICY_RULES),
        FieldRule::items("spec.validations", VALIDATION_RULES),
        FieldRule::items(
            "spec.auditAnnotations",
            &[
                FieldRule::required_text("key", names::validate_label_value),
                FieldRule::value("valueExpression", validate_policy_expression),
            ],
        ),
        FieldRule::unique("spec.auditAnnotations", "key"),
        FieldRule::max_items("spec.auditAnnotations", 20),
    ];
    validate_fields(EXPRESSION_RULES, new, "", causes);
}

fn validate_mutation(mutation: &Value, field: &str, causes: &mut StatusCauses) {
    const PATCH_TYPES: [(&str, &str); 2] =
        [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];
    let kind = str_at(mutation, "/patchType");
    validate_enum(kind, format!("{field}.patchType"), &PATCH_TYPES.map(|(kind, _)| kind), causes);
    if !PATCH_TYPES.iter().any(|(name, _)| *name == kind) {
        return;
    }
    for (patch_type, patch_field) in PATCH_TYPES {
        let field_path = format!("{field}.{patch_field}");
        match mutation.get(patch_field).filter(|patch| patch.is_object()) {
            None if patch_type == kind => {
                causes
                    .push(required_value(field_path, &format!("must be specified when patchType is {kind}")));
            }
            Some(_) if patch_type != kind => {
                let message = format!("must not be specified when patchType is {kind}");
                causes.push(invalid_value(field_path, format!("{{{patch_field}}}"), &message));
            }
            Some(patch) => {
                validate_policy_expression(&patch["expression"], &format!("{field_path}.expression"), causes);
            }
            None => {}
        }
    }
}

/// Validates a list of `matchConditions`. Their CEL expressions can use `variables`.
pub(super) fn validate_match_conditions(
    conditions: &Value,
    field: &str,
    variables: &[&str],
    causes: &mut StatusCauses,
) {
    let all = array_at(conditions, "");
    if all.len() > MAX_MATCH_CONDITIONS {
        return causes.push(too_many_items(field, all.len(), MAX_MATCH_CONDITIONS));
    }
    validate_fields(&[FieldRule::unique("", "name")], conditions, field, causes);
    for (i, condition) in all.iter().enumerate() {
        let (name, field_path) = (str_at(condition, "/name"), format!("{field}[{i}].name"));
        validate_required_text(name, &field_path, names::validate_qualified_name, causes);
        let field_path = format!("{field}[{i}].expression");
        validate_bool_expression(&condition["expression"], &field_path, variables, causes);
    }
}

fn validate_param_ref(param_ref: &Value, field: &str, causes: &mut StatusCauses) {
    let (has_name, has_selector) =
        (!str_at(param_ref, "/name").is_empty(), param_ref["selector"].is_object());
    if has_name == has_selector {
        let message = "one of name or selector must be specified, and not both";
        causes.push(required_value(format!("{field}.name"), message));
    }
    if !["Allow", "Deny"].contains(&str_at(param_ref, "/parameterNotFoundAction")) {
        causes.push(required_value(format!("{field}.parameterNotFoundAction"), ""));
    }
}

/// The rules for an item that says which requests a webhook or a policy gets.
pub(super) const REQUEST_MATCH_RULES: &[FieldRule] = &[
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
    FieldRule::value("resources", validate_resource_wildcards),
    FieldRule::supported("scope", &["*", "Cluster", "Namespaced"]),
];

/// Refuses a resource that a wildcard in the list covers. As upstream, `pods/*` and `*/scale` count only for
/// later items, and `*` only if the last item without a subresource is another one.
fn validate_resource_wildcards(list: &Value, field: &str, causes: &mut StatusCauses) {
    let resources: Vec<&str> = array_at(list, "").iter().filter_map(Value::as_str).collect();
    let mut earlier = HashSet::new();
    let has_covered_subresource =
        resources.iter().filter_map(|name| name.split_once('/')).any(|(resource, subresource)| {
            let is_covered = earlier.contains(&(resource, "*")) || earlier.contains(&("*", subresource));
            earlier.insert((resource, subresource));
            is_covered
        });
    let has_covered_resource =
        resources.contains(&"*") && resources.iter().rfind(|name| !name.contains('/')) != Some(&"*");
    if has_covered_subresource || has_covered_resource || (resources.len() > 1 && resources.contains(&"*/*"))
    {
        causes.push(invalid_value(
            field,
            list.clone(),
            "must not specify resources that a wildcard in the list includes",
        ));
    }
}

/// The rules for `matchConstraints` of a policy and `matchResources` of a binding.
const MATCH_RESOURCES_RULES: &[FieldRule] = &[
    FieldRule::supported("matchPolicy", &["Equivalent", "Exact"]),
    FieldRule::value("namespaceSelector", metadata::validate_label_selector),
    FieldRule::value("objectSelector", metadata::validate_label_selector),
    FieldRule::items("resourceRules", NAMED_MATCH_RULES),
    FieldRule::items("excludeResourceRules", NAMED_MATCH_RULES),
];

const NAMED_MATCH_RULES: &[FieldRule] = &[
    FieldRule::items("resourceNames", &[FieldRule::text("", names::validate_path_segment_name)]),
    FieldRule::unique("resourceNames", ""),
    FieldRule::fields("", REQUEST_MATCH_RULES),
];

/// A deletion has no object that a policy could change.
const MUTATING_MATCH_RULES: &[FieldRule] =
    &[FieldRule::items("operations", &[FieldRule::supported("", &["*", "CONNECT", "CREATE", "UPDATE"])])];

fn validate_api_version(api_version: &str) -> Vec<String> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let mut messages = names::validate_dns_1035_label(version);
    if !group.is_empty() {
        messages.extend(names::validate_dns_subdomain(group));
    }
    messages
}
