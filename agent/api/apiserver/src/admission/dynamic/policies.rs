//! Admission policies: CEL expressions that validate or change requests.

mod mutating_policies;
mod validating_policies;

pub(in crate::admission) use mutating_policies::MutatingPolicies;
pub(in crate::admission) use validating_policies::ValidatingPolicies;

use super::expressions::{CompiledExpression, ExpressionError, PolicyError, run_expression};
use super::request_authorizer::RequestAuthorizer;
use crate::admission::attributes::{ADMISSION_GROUP, AdmissionAttributes};
use crate::object::{array_at, object_name, str_at};
use crate::storage::{ObjectStorage, RecordCache, decode_record, storage_prefix};
use resources::KindDescriptor;
use resources::cel::{CelProgram, CelValue, CostBudget};
use resources::selectors::label_selector::Selector;
use serde_json::Value;
use std::sync::Arc;
use store::KvRecord;

const MAX_PARAMS_PER_BINDING: usize = 100;

struct CompiledPolicy {
    policy: Value,
    programs: PolicyPrograms,
}

impl CompiledPolicy {
    fn from_record(kind: &KindDescriptor, record: &KvRecord) -> Self {
        let policy = decode_record(kind, record).unwrap_or_default();
        let programs = PolicyPrograms::compile(&policy["spec"]);
        Self { policy, programs }
    }
}

/// The compiled expressions of a policy. Policies with invalid expressions are refused when they are written.
struct PolicyPrograms {
    conditions: Vec<CompiledExpression>,
    variables: Vec<CompiledExpression>,
    validations: Vec<(CompiledExpression, Option<CompiledExpression>)>,
    annotations: Vec<CompiledExpression>,
    mutations: Vec<CompiledExpression>,
}

impl PolicyPrograms {
    fn compile(spec: &Value) -> Self {
        let names: Vec<_> =
            ["object", "oldObject", "request", "params", "namespaceObject", "variables", "authorizer"]
                .map(|name| (name, None))
                .to_vec();
        let compile = |text: &str| {
            CelProgram::compile(text, &names).map_err(|error| ExpressionError(error.to_string()))
        };
        let compile_all = |pointer: &str| {
            array_at(spec, pointer).iter().map(|item| compile(str_at(item, "/expression"))).collect()
        };
        let validations = array_at(spec, "/validations").iter().map(|validation| {
            let message = Some(str_at(validation, "/messageExpression")).filter(|text| !text.is_empty());
            (compile(str_at(validation, "/expression")), message.map(compile))
        });
        Self {
            conditions: compile_all("/matchConditions"),
            variables: compile_all("/variables"),
            validations: validations.collect(),
            annotations: array_at(spec, "/auditAnnotations")
                .iter()
                .map(|annotation| compile(str_at(annotation, "/valueExpression")))
                .collect(),
            mutations: array_at(spec, "/mutations")
                .iter()
                .map(|mutation| compile(str_at(mutating_policies::mutation_source(mutation), "/expression")))
                .collect(),
        }
    }
}

/// Returns all policies of one kind. They are compiled again only after a change.
fn load_policies(
    storage: &ObjectStorage,
    plural: &str,
    cache: &RecordCache<CompiledPolicy>,
) -> Vec<Arc<CompiledPolicy>> {
    let Some(kind) = resources::find_builtin_by_resource(ADMISSION_GROUP, "v1", plural) else {
        return Vec::new();
    };
    let records = storage.store_for_kind(kind).list(&storage_prefix(kind, None), None, 0).records;
    cache.retain_existing(&records);
    let load_policy =
        |record: &KvRecord| cache.get_or_read(record, || Arc::new(CompiledPolicy::from_record(kind, record)));
    records.iter().map(load_policy).collect()
}

/// Matches a request with the constraints of a policy or binding. Returns `None` if they do not match,
/// `Some(None)` if they match the request's kind, and `Some(kind)` if they match only a different version of
/// it. If a binding has no resource rules, only the rules of its policy count.
fn match_constraints(
    storage: &ObjectStorage,
    request: &AdmissionAttributes<'_>,
    matcher: &Value,
    namespace: Option<&Value>,
) -> Option<Option<Arc<KindDescriptor>>> {
    let match_rules = |field: &str| {
        let rules = array_at(matcher, field);
        if request.matches_rules(rules) {
            return Some(None);
        }
        if rules.is_empty() || str_at(matcher, "/matchPolicy") == "Exact" {
            return None;
        }
        request.find_matching_version(storage, rules).map(Some)
    };
    if !request.matches_selectors(matcher, namespace) || match_rules("/excludeResourceRules").is_some() {
        return None;
    }
    if array_at(matcher, "/resourceRules").is_empty() { Some(None) } else { match_rules("/resourceRules") }
}

/// CEL variables by name.
type CelVariables<'v> = Vec<(&'v str, CelValue<'v>)>;

/// A policy with one of its bindings, and the request that it evaluates.
struct PolicyInvocation<'a> {
    policy: &'a Value,
    programs: &'a PolicyPrograms,
    binding: &'a Value,
    request: &'a AdmissionAttributes<'a>,
    admission_request: &'a Value,
    authorizer: &'a RequestAuthorizer<'a>,
    namespace_object: Option<&'a Value>,
}

impl PolicyInvocation<'_> {
    /// Returns the parameter objects of a binding, or `null` if the policy takes none.
    fn binding_params(&self, storage: &ObjectStorage) -> std::result::Result<Vec<Value>, PolicyError> {
        let (param_kind, param_ref) = (&self.policy["spec"]["paramKind"], &self.binding["spec"]["paramRef"]);
        if !param_kind.is_object() || !param_ref.is_object() {
            return Ok(vec![Value::Null]);
        }
        let (version, kind) = (str_at(param_kind, "/apiVersion"), str_at(param_kind, "/kind"));
        let catalog = storage.served_kinds();
        let descriptor =
            catalog.iter().find(|candidate| candidate.kind == kind && candidate.api_version() == version);
        let descriptor = descriptor.ok_or_else(|| PolicyError::ParamKindNotFound {
            api_version: version.to_owned(),
            kind: kind.to_owned(),
        })?;
        let param_namespace = str_at(param_ref, "/namespace");
        let namespace = match (descriptor.namespaced, param_namespace.is_empty()) {
            (false, _) => None,
            (true, false) => Some(param_namespace),
            (true, true) => self.request.namespace(),
        };
        let prefix = storage_prefix(descriptor, namespace);
        let selector = Selector::from_label_selector(&param_ref["selector"])
            .map_err(|e| PolicyError::InvalidParamSelector(e.to_string()))?;
        let records = storage.store_for_kind(descriptor).list(&prefix, None, 0).records;
        let objects = records.iter().filter_map(|record| decode_record(descriptor, record).ok());
        let params: Vec<Value> = match str_at(param_ref, "/name") {
            "" => objects
                .filter(|o| selector.matches(o.pointer("/metadata/labels")))
                .take(MAX_PARAMS_PER_BINDING)
                .collect(),
            name => objects.filter(|o| object_name(o) == name).collect(),
        };
        if params.is_empty() && str_at(param_ref, "/parameterNotFoundAction") == "Deny" {
            return Err(PolicyError::ParamsNotFound);
        }
        Ok(params)
    }

    /// Returns the variables of the policy's expressions. Returns `None` if a match condition excludes the
    /// request.
    fn cel_variables<'v>(
        &'v self,
        params: &'v Value,
        budget: &mut CostBudget,
    ) -> std::result::Result<Option<CelVariables<'v>>, PolicyError> {
        let (spec, programs) = (&self.policy["spec"], self.programs);
        let or_null = |value: Option<&'v Value>| CelValue::from_json(value.unwrap_or(&Value::Null), None);
        let mut variables = vec![
            ("object", or_null(self.request.object)),
            ("oldObject", or_null(self.request.old_object)),
            ("request", CelValue::from_json(self.admission_request, None)),
            ("params", CelValue::from_json(params, None)),
            ("namespaceObject", or_null(self.namespace_object)),
            self.authorizer.cel_variable(),
        ];
        for (condition, program) in array_at(spec, "/matchConditions").iter().zip(&programs.conditions) {
            match run_expression(program, &variables, budget) {
                Ok(CelValue::Bool(true)) => {}
                Ok(_) => return Ok(None),
                Err(_) if self.ignores_failures() => return Ok(None),
                Err(error) => {
                    let name = str_at(condition, "/name").to_owned();
                    return Err(PolicyError::MatchCondition { name, source: Box::new(error) });
                }
            }
        }
        let mut policy_variables = Vec::new();
        variables.push(("variables", CelValue::new_map(Vec::new())));
        for (variable, program) in array_at(spec, "/variables").iter().zip(&programs.variables) {
            if let Ok(value) = run_expression(program, &variables, budget) {
                policy_variables.push((str_at(variable, "/name"), value));
                variables.pop();
                variables.push(("variables", CelValue::new_map(policy_variables.clone())));
            }
        }
        Ok(Some(variables))
    }

    fn ignores_failures(&self) -> bool {
        str_at(self.policy, "/spec/failurePolicy") == "Ignore"
    }
}
