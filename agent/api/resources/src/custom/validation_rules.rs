//! Compiles and evaluates `x-kubernetes-validations`, the CEL rules in the schema of a custom resource.

use std::collections::BTreeMap;

use serde_json::Value;

use super::validate::{item_key, items_by_key};
use crate::StatusCause;
use crate::cel::{CelError, CelProgram, CelValue, CostBudget};
use crate::encoding::json::{array_at, bool_at, object_at, str_at};
use crate::schema::StructuralSchema;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value};

/// Maximum number of rules at one schema node.
const MAX_RULES: usize = 100;
/// Maximum length in bytes of a message from `messageExpression`.
const MAX_MESSAGE_LENGTH: usize = 5120;
/// Upstream's limit for the estimated cost of all evaluations of a rule for one object.
const MAX_ESTIMATED_COST: u64 = 10_000_000;
const EXCESSIVE_COST_ERROR: &str = "estimated rule cost exceeds budget";

/// A rule in `x-kubernetes-validations`.
#[derive(Clone, Debug)]
pub(crate) struct ValidationRule {
    program: CelProgram,
    message: String,
    /// The compiled `messageExpression`.
    message_program: Option<CelProgram>,
    reason: &'static str,
    /// `fieldPath`: the field that errors refer to, relative to the validated value.
    field_path: String,
    /// The rule uses `oldSelf`, so it validates a change.
    is_transition_rule: bool,
    /// `optionalOldSelf`: the rule is also evaluated without an old value; `oldSelf` is then an empty
    /// optional.
    has_optional_old_self: bool,
}

/// The rules of a schema node and of all nodes inside it. Nodes without rules are left out.
#[derive(Clone, Debug)]
pub(crate) struct ValidationRules {
    node_rules: Vec<ValidationRule>,
    properties: BTreeMap<String, Self>,
    additional_properties: Option<Box<Self>>,
    items: Option<Box<Self>>,
}

impl ValidationRules {
    /// Compiles the rules of a kind. Those at the root can also read `apiVersion`, `kind` and `metadata`.
    pub(crate) fn compile_root(schema: &StructuralSchema, source_schema: &Value) -> Option<Self> {
        if array_at(source_schema, "/x-kubernetes-validations").is_empty() {
            return Self::compile(schema, source_schema);
        }
        Self::compile(&schema.clone().with_object_meta(), source_schema)
    }

    /// Compiles the rules in a schema. `source_schema` is the JSON form of the schema. Returns `None` if it
    /// has no rules. Invalid rules are left out; they were refused when the CRD was written.
    pub(crate) fn compile(schema: &StructuralSchema, source_schema: &Value) -> Option<Self> {
        let rules = array_at(source_schema, "/x-kubernetes-validations").iter().take(MAX_RULES);
        let properties = object_at(source_schema, "/properties").into_iter().flatten();
        let compile_nested = |schema: Option<&StructuralSchema>, name: &str| {
            Self::compile(schema?, source_schema.get(name)?).map(Box::new)
        };
        let compiled_rules = Self {
            node_rules: rules.filter_map(|rule| ValidationRule::compile(schema, rule).ok()).collect(),
            properties: properties
                .filter_map(|(name, source)| {
                    Some((name.clone(), Self::compile(schema.property(name)?, source)?))
                })
                .collect(),
            additional_properties: compile_nested(schema.additional_schema(), "additionalProperties"),
            items: compile_nested(schema.items.as_deref(), "items"),
        };
        let is_empty = compiled_rules.node_rules.is_empty()
            && compiled_rules.properties.is_empty()
            && compiled_rules.additional_properties.is_none()
            && compiled_rules.items.is_none();
        (!is_empty).then_some(compiled_rules)
    }

    /// Evaluates all rules and returns the violations. For parts that are equal in `old`, only transition
    /// rules are evaluated.
    pub(crate) fn evaluate(
        &self,
        schema: &StructuralSchema,
        new: &Value,
        old: Option<&Value>,
    ) -> StatusCauses {
        let mut evaluator =
            RuleEvaluator { causes: StatusCauses::new(), budget: CostBudget::default(), is_exhausted: false };
        evaluator.evaluate_value(self, schema, new, old, false, "");
        evaluator.causes
    }
}

impl ValidationRule {
    fn compile(schema: &StructuralSchema, rule: &Value) -> Result<Self, (&'static str, String)> {
        let has_optional_old_self = bool_at(rule, "/optionalOldSelf");
        let old_schema = (!has_optional_old_self).then_some(schema);
        let compile_field = |field: &'static str| {
            let variables = [("self", Some(schema)), ("oldSelf", old_schema)];
            CelProgram::compile(str_at(rule, &format!("/{field}")), &variables)
                .map_err(|message| (field, format!("compilation failed: {message}")))
        };
        let program = compile_field("rule")?;
        if !program.can_return_bool() {
            return Err(("rule", "cel expression must evaluate to a bool".to_owned()));
        }
        let expression = str_at(rule, "/messageExpression");
        let message_program =
            if expression.is_empty() { None } else { Some(compile_field("messageExpression")?) };
        Ok(Self {
            is_transition_rule: program.uses_variable("oldSelf"),
            program,
            message: str_at(rule, "/message").to_owned(),
            message_program,
            reason: match str_at(rule, "/reason") {
                "FieldValueForbidden" => "FieldValueForbidden",
                "FieldValueRequired" => "FieldValueRequired",
                "FieldValueDuplicate" => "FieldValueDuplicate",
                _ => "FieldValueInvalid",
            },
            field_path: str_at(rule, "/fieldPath").to_owned(),
            has_optional_old_self,
        })
    }

    /// Returns the message for a value that violates the rule.
    fn failure_message(&self) -> String {
        if self.message.is_empty() {
            format!("failed rule: {}", self.description())
        } else {
            self.description()
        }
    }

    /// Names the rule in errors: by its message, or else by its source.
    fn description(&self) -> String {
        let text = if self.message.is_empty() { self.program.source() } else { &self.message };
        text.trim().replace('\n', " ")
    }

    /// Creates the error for a value at `path`. `kind` is the type of the value.
    fn to_cause(&self, path: &str, kind: &str, message: &str) -> StatusCause {
        let field = format!("{path}{}", self.field_path);
        let field = field.trim_start_matches('.').to_owned();
        let message = match self.reason {
            "FieldValueForbidden" => format!("Forbidden: {message}"),
            "FieldValueRequired" => format!("Required value: {message}"),
            "FieldValueDuplicate" => format!("Duplicate value: {kind:?}"),
            _ => format!("Invalid value: {kind:?}: {message}"),
        };
        StatusCause { reason: self.reason, message, field }
    }
}

/// What the ancestors of a schema node mean for its rules.
pub(crate) struct RulePosition<'a> {
    pub is_root: bool,
    /// The enclosing list whose items cannot be matched between the old and the new object, if there is one.
    pub uncorrelatable_list: Option<&'a str>,
    /// How often an object can contain the value. `None` if an enclosing list or map has no limit.
    pub max_occurrences: Option<u64>,
}

/// Returns the errors in the rules of a schema node.
pub(crate) fn validate_rule_definitions(
    source_schema: &Value,
    path: &str,
    position: &RulePosition<'_>,
) -> StatusCauses {
    let rules = array_at(source_schema, "/x-kubernetes-validations");
    let mut causes = StatusCauses::new();
    if rules.is_empty() {
        return causes;
    }
    let rules_path = format!("{path}.x-kubernetes-validations");
    if rules.len() > MAX_RULES {
        return vec![forbidden_field(rules_path, &format!("there may be at most {MAX_RULES} rules"))];
    }
    let schema = StructuralSchema::from_json(source_schema);
    let schema = if position.is_root { schema.with_object_meta() } else { schema };
    for (i, rule) in rules.iter().enumerate() {
        let rule_field_path = |field: &str| format!("{rules_path}[{i}].{field}");
        if str_at(rule, "/rule").trim().is_empty() {
            causes.push(crate::validation::status_causes::required_value(
                rule_field_path("rule"),
                "rule is not specified",
            ));
            continue;
        }
        let compiled_rule = ValidationRule::compile(&schema, rule);
        if let Ok(compiled_rule) = &compiled_rule {
            let cost = compiled_rule.program.estimate_rule_cost(&schema, position.max_occurrences);
            if cost > MAX_ESTIMATED_COST {
                causes.push(forbidden_field(rule_field_path("rule"), &excessive_cost_message(cost)));
            }
        }
        let error = match (compiled_rule, position.uncorrelatable_list) {
            (Err(error), _) => Some(error),
            (Ok(compiled_rule), Some(list)) if compiled_rule.is_transition_rule => {
                let message = "oldSelf cannot be used on the uncorrelatable portion of the schema within";
                Some(("rule", format!("{message} {list}")))
            }
            _ => None,
        };
        if let Some((field, message)) = error {
            causes.push(invalid_value(rule_field_path(field), str_at(rule, &format!("/{field}")), &message));
        }
        let message = str_at(rule, "/message");
        if message.contains('\n') {
            causes.push(invalid_value(
                rule_field_path("message"),
                message,
                "message must not contain line breaks",
            ));
        }
        const REASONS: [&str; 4] =
            ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
        let reason = str_at(rule, "/reason");
        if !reason.is_empty() && !REASONS.contains(&reason) {
            causes.push(crate::validation::status_causes::unsupported_value(
                rule_field_path("reason"),
                reason,
                &REASONS,
            ));
        }
        let field_path = str_at(rule, "/fieldPath");
        if !field_path.is_empty() && !has_schema_path(source_schema, field_path) {
            causes.push(invalid_value(
                rule_field_path("fieldPath"),
                field_path,
                "fieldPath must be a valid path",
            ));
        }
    }
    causes
}

/// Whether an error in a schema is about the estimated cost of a rule.
pub(crate) fn is_excessive_cost(cause: &StatusCause) -> bool {
    cause.message.strip_prefix("Forbidden: ").is_some_and(|detail| detail.starts_with(EXCESSIVE_COST_ERROR))
}

fn excessive_cost_message(cost: u64) -> String {
    let factor = (cost / MAX_ESTIMATED_COST).min(100);
    format!(
        "{EXCESSIVE_COST_ERROR} by factor of more than {factor}x: set maxItems and maxProperties on \
         the lists and maps that contain the value or that the rule iterates over"
    )
}

/// Whether a path such as `.a.b` exists in a schema.
fn has_schema_path(schema: &Value, path: &str) -> bool {
    let field_names = path.strip_prefix('.').map(|path| path.split('.'));
    let follow_field = |schema: &'_ Value, name: &str| {
        let name = name.split('[').next().unwrap_or_default();
        schema
            .get("properties")
            .and_then(|p| p.get(name))
            .or_else(|| schema.get("additionalProperties"))
            .cloned()
    };
    field_names.is_some_and(|mut field_names| {
        field_names.try_fold(schema.clone(), |schema, name| follow_field(&schema, name)).is_some()
    })
}

struct RuleEvaluator {
    causes: StatusCauses,
    budget: CostBudget,
    /// The cost budget is exhausted, so no more rules are evaluated.
    is_exhausted: bool,
}

impl RuleEvaluator {
    /// Evaluates the rules for a value and everything inside it. `is_unchanged`: an enclosing value is equal
    /// in the old object.
    fn evaluate_value(
        &mut self,
        rules: &ValidationRules,
        schema: &StructuralSchema,
        new: &Value,
        old: Option<&Value>,
        is_unchanged: bool,
        path: &str,
    ) {
        if self.is_exhausted || self.causes.len() > MAX_RULES {
            return;
        }
        let is_unchanged = is_unchanged || old == Some(new);
        if !(new.is_null() && schema.nullable) {
            let applicable_rules =
                rules.node_rules.iter().filter(|rule| rule.is_transition_rule || !is_unchanged);
            applicable_rules.for_each(|rule| self.evaluate_rule(rule, schema, new, old, path));
        }
        match new {
            Value::Object(fields) => {
                for (name, value) in fields {
                    let (property, additional) = (schema.property(name), schema.additional_schema());
                    let rules = match property {
                        Some(_) => rules.properties.get(name),
                        None => rules.additional_properties.as_deref(),
                    };
                    let (Some(rules), Some(inner)) = (rules, property.or(additional)) else { continue };
                    let path = if path.is_empty() {
                        name.clone()
                    } else if property.is_some() {
                        format!("{path}.{name}")
                    } else {
                        format!("{path}[{name}]")
                    };
                    let old = old.and_then(|old| old.get(name));
                    self.evaluate_value(rules, inner, value, old, is_unchanged, &path);
                }
            }
            Value::Array(values) => {
                let (Some(rules), Some(inner)) = (&rules.items, &schema.items) else { return };
                let old_items = items_by_key(schema, old);
                for (i, value) in values.iter().enumerate() {
                    let old = item_key(schema, value).and_then(|key| old_items.get(&key).copied());
                    self.evaluate_value(rules, inner, value, old, is_unchanged, &format!("{path}[{i}]"));
                }
            }
            _ => {}
        }
    }

    fn evaluate_rule(
        &mut self,
        rule: &ValidationRule,
        schema: &StructuralSchema,
        new: &Value,
        old: Option<&Value>,
        path: &str,
    ) {
        if self.is_exhausted || (rule.is_transition_rule && old.is_none() && !rule.has_optional_old_self) {
            return;
        }
        let kind = schema.value_type.json_type();
        let mut variables = vec![("self", CelValue::from_json(new, Some(schema)))];
        let old = old.map(|old| CelValue::from_json(old, Some(schema)));
        if rule.has_optional_old_self {
            variables.push(("oldSelf", CelValue::new_optional(old)));
        } else {
            variables.extend(old.map(|old| ("oldSelf", old)));
        }
        let message = match rule.program.evaluate(&variables, &mut self.budget) {
            Ok(CelValue::Bool(true)) => return,
            Ok(CelValue::Bool(false)) => self.violation_message(rule, &variables),
            Ok(_) => format!("{}: the rule did not return a bool", rule.failure_message()),
            Err(error @ CelError::CostLimitExceeded) if !self.budget.is_exhausted() => {
                self.is_exhausted = true;
                format!(
                    "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {}",
                    rule.description()
                )
            }
            Err(CelError::CostLimitExceeded) => {
                self.is_exhausted = true;
                "validation failed due to running out of cost budget, no further validation rules will be run"
                    .to_owned()
            }
            Err(CelError::EvaluationFailed(message)) => {
                format!("{message} evaluating rule: {}", rule.description())
            }
        };
        self.causes.push(rule.to_cause(path, kind, &message));
    }

    fn violation_message(&mut self, rule: &ValidationRule, variables: &[(&str, CelValue<'_>)]) -> String {
        let custom_message =
            rule.message_program.as_ref().map(|program| program.evaluate(variables, &mut self.budget));
        match custom_message {
            Some(Ok(CelValue::String(text)))
                if !text.trim().is_empty() && !text.contains('\n') && text.len() <= MAX_MESSAGE_LENGTH =>
            {
                text.trim().to_owned()
            }
            _ => rule.failure_message(),
        }
    }
}
