//! ValidatingAdmissionPolicy, MutatingAdmissionPolicy and their bindings: defaults, validation and table
//! columns.

use serde_json::{Value, json};

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column, string_column, text_cell};
use crate::cel::CelProgram;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, array_objects_mut, ensure_object, ensure_spec, set_default, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, too_many_items, validate_enum,
    validate_required_text,
};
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
    rules: &[FieldRule::METADATA, FieldRule::object(validate_validating_admission_policy)],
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
    rules: POLICY_BINDING_RULES,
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
    set_default(spec, "failurePolicy", "Fail");
    if let Some(match_resources) = ensure_object(spec, "matchConstraints") {
        set_match_resources_defaults(match_resources);
    }
}

fn set_match_resources_defaults(match_resources: &mut crate::encoding::json::JsonObject) {
    set_default(match_resources, "matchPolicy", "Equivalent");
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
        set_default(rule, "scope", "*");
    }
}

/// The variables that CEL expressions of a policy can use.
const POLICY_VARIABLES: [&str; 7] =
    ["object", "oldObject", "request", "params", "namespaceObject", "variables", "authorizer"];

/// The rules that validating and mutating policies share.
const POLICY_RULES: &[FieldRule] = &[
    FieldRule::required("spec.matchConstraints.resourceRules"),
    FieldRule::one_of("spec.failurePolicy", &["Fail", "Ignore"]),
    FieldRule::items(
        "spec.variables",
        &[
            FieldRule::required_because("name", "name is not specified"),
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
    FieldRule::supported("reason", &["Unauthorized", "Forbidden", "Invalid", "RequestEntityTooLarge"])
        .if_not_empty(),
];

/// The rules that bindings of validating and mutating policies share.
const POLICY_BINDING_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::required_text("spec.policyName", names::validate_dns_subdomain),
    FieldRule::value("spec.paramRef", validate_param_ref).if_present(),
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
            &[FieldRule::value("valueExpression", validate_policy_expression)],
        ),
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
