//! Runs MutatingAdmissionPolicies, whose CEL expressions return a partial object or a JSON patch.

use futures::FutureExt;
use futures::future::BoxFuture;
use resources::apply::{MergeSchema, merge_apply_configuration};
use resources::cel::CostBudget;
use resources::encoding::zero_fields::apply_json_patch_with_zero_fields;
use serde_json::Value;

use super::{CompiledPolicy, PolicyInvocation, load_policies, match_constraints};
use crate::admission::attributes::{ADMISSION_GROUP, AdmissionAttributes, VersionedAttributes};
use crate::admission::dynamic::expressions::{PolicyError, run_expression};
use crate::admission::dynamic::request_authorizer::RequestAuthorizer;
use crate::admission::{AdmissionPlugin, MutationRequest};
use crate::object::{array_at, object_name, str_at};
use crate::status::{Result, Status, describe_error};
use crate::storage::{ObjectStorage, RecordCache};

/// Maximum number of values in an expression's result: as many as an object may have.
const MAX_RESULT_VALUES: u64 = 100_000;

/// Returns the field of a mutation that contains its expression.
pub(super) fn mutation_source(mutation: &Value) -> &Value {
    let field =
        if str_at(mutation, "/patchType") == "JSONPatch" { "jsonPatch" } else { "applyConfiguration" };
    &mutation[field]
}

/// The MutatingAdmissionPolicy admission plugin.
#[derive(Default)]
pub(in crate::admission) struct MutatingPolicies {
    compiled: RecordCache<CompiledPolicy>,
}

impl AdmissionPlugin for MutatingPolicies {
    fn mutate_async<'r>(
        &'r self,
        storage: &'r ObjectStorage,
        request: &'r mut MutationRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        if request.object.is_none() || !request.may_call_others() {
            return None;
        }
        let bindings = storage.list_objects(ADMISSION_GROUP, "mutatingadmissionpolicybindings", "");
        (!bindings.is_empty()).then(|| self.run_policies(storage, request, bindings).boxed())
    }
}

impl MutatingPolicies {
    /// Applies the policies one after another.
    async fn run_policies(
        &self,
        storage: &ObjectStorage,
        request: &mut MutationRequest<'_>,
        bindings: Vec<Value>,
    ) -> Result<()> {
        request.begin_round();
        let namespace = request.attributes().namespace_object(storage);
        for compiled in load_policies(storage, "mutatingadmissionpolicies", &self.compiled) {
            let policy = &compiled.policy;
            let is_reinvocable = str_at(policy, "/spec/reinvocationPolicy") == "IfNeeded";
            for binding in
                bindings.iter().filter(|binding| str_at(binding, "/spec/policyName") == object_name(policy))
            {
                let binding_matcher = &binding["spec"]["matchResources"];
                let matcher = &policy["spec"]["matchConstraints"];
                let matches =
                    |matcher| match_constraints(storage, &request.attributes(), matcher, namespace.as_ref());
                if binding_matcher.is_object() && matches(binding_matcher).is_none() {
                    continue;
                }
                let Some(kind) = matches(matcher) else { continue };
                let id = format!("policy {}/{}", object_name(policy), object_name(binding));
                if !request.rounds.should_invoke(&id) {
                    continue;
                }
                let attributes = request.attributes();
                let versioned_attributes = VersionedAttributes::convert(storage, &attributes, kind).await?;
                let new_object = {
                    let versioned_request = versioned_attributes.attributes(&attributes);
                    PolicyInvocation {
                        policy,
                        programs: &compiled.programs,
                        binding,
                        request: &versioned_request,
                        admission_request: &versioned_request.build_admission_request(attributes.kind),
                        authorizer: &RequestAuthorizer::new(&attributes, storage),
                        namespace_object: namespace.as_ref(),
                    }
                    .mutate_object(storage)?
                };
                let new_object = match (new_object, &versioned_attributes.kind) {
                    (Some(object), Some(kind)) if attributes.object_gvk.is_none() => {
                        Some(storage.convert(kind, attributes.kind, &object).await?)
                    }
                    (new_object, _) => new_object,
                };
                request.rounds.record_invocation(id, new_object.is_some(), is_reinvocable);
                new_object.into_iter().for_each(|object| request.replace_object(object));
            }
        }
        Ok(())
    }
}

impl PolicyInvocation<'_> {
    /// Applies the policy with its binding. Returns the object if it changed.
    fn mutate_object(&self, storage: &ObjectStorage) -> Result<Option<Value>> {
        let result = self
            .binding_params(storage)
            .map_err(|error| PolicyError::Binding(Box::new(error)))
            .and_then(|param_objects| {
                let mut next = None;
                for params in param_objects {
                    next = self.apply_mutations(next.as_ref(), &params)?.or(next);
                }
                Ok(next)
            });
        match result {
            Ok(next) => Ok(next.filter(|next| Some(next) != self.request.object)),
            Err(_) if self.ignores_failures() => Ok(None),
            Err(error) => {
                let (policy, binding) = (object_name(self.policy), object_name(self.binding));
                let message = describe_error(&error);
                let message = format!("policy '{policy}' with binding '{binding}' denied request: {message}");
                let (kind, name) = (self.request.kind, self.request.name());
                Err(Status::denied_by_policy(&kind.group, &kind.plural, name, &message, "Invalid"))
            }
        }
    }

    /// Applies all mutations of the policy, each to the result of the one before. Returns `None` if a match
    /// condition excludes the request.
    fn apply_mutations(
        &self,
        object: Option<&Value>,
        params: &Value,
    ) -> std::result::Result<Option<Value>, PolicyError> {
        let mut next = object.cloned();
        let mut budget = CostBudget::default();
        let mutations = array_at(self.policy, "/spec/mutations");
        for (mutation, program) in mutations.iter().zip(&self.programs.mutations) {
            let object = next.as_ref().or(self.request.object);
            let invocation =
                PolicyInvocation { request: &AdmissionAttributes { object, ..*self.request }, ..*self };
            let Some(variables) = invocation.cel_variables(params, &mut budget)? else { return Ok(None) };
            let mut remaining_values = MAX_RESULT_VALUES;
            let result = run_expression(program, &variables, &mut budget)?.to_json(&mut remaining_values);
            let result = result.ok_or(PolicyError::UnusableResult)?;
            next = Some(invocation.apply_mutation(object.unwrap_or(&Value::Null), mutation, &result)?);
        }
        Ok(next)
    }

    /// Applies the result of one mutation's expression to an object.
    fn apply_mutation(
        &self,
        object: &Value,
        mutation: &Value,
        result: &Value,
    ) -> std::result::Result<Value, PolicyError> {
        let kind = self.request.kind;
        let mut next = if str_at(mutation, "/patchType") == "JSONPatch" {
            apply_json_patch_with_zero_fields(object, result)
                .map_err(|error| PolicyError::NotApplicable(error.to_string()))?
        } else {
            let schema = match self.request.object_gvk {
                Some([group, version, kind]) => {
                    MergeSchema::for_built_in_kind(&resources::api_version(group, version), kind)
                        .unwrap_or_else(MergeSchema::untyped)
                }
                None => kind.merge_schema(),
            };
            merge_apply_configuration(schema, object, result)
                .map_err(|error| PolicyError::NotApplicable(error.to_string()))?
        };
        if !next.is_object() {
            return Err(PolicyError::NotApplicable("the patched document is not an object".to_owned()));
        }
        if self.request.object_gvk.is_none() {
            if let Some(message) = kind.normalize(&mut next).type_errors.first() {
                return Err(PolicyError::NotApplicable(message.clone()));
            }
            kind.set_defaults(&mut next);
        }
        Ok(next)
    }
}
