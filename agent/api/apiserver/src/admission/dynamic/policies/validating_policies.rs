//! Runs ValidatingAdmissionPolicies.

use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::BoxFuture;
use resources::cel::{CelValue, CostBudget};
use serde_json::{Value, json};

use super::{CompiledPolicy, PolicyInvocation, load_policies, match_constraints};
use crate::admission::AdmissionPlugin;
use crate::admission::attributes::{ADMISSION_GROUP, AdmissionAttributes, VersionedAttributes};
use crate::admission::dynamic::expressions::{PolicyError, run_expression};
use crate::admission::dynamic::request_authorizer::RequestAuthorizer;
use crate::object::{array_at, object_name, str_at};
use crate::request::RequestContext;
use crate::status::{Result, Status, describe_error};
use crate::storage::{ObjectStorage, RecordCache};

/// The ValidatingAdmissionPolicy admission plugin.
#[derive(Default)]
pub(in crate::admission) struct ValidatingPolicies {
    compiled: RecordCache<CompiledPolicy>,
}

impl AdmissionPlugin for ValidatingPolicies {
    fn validate_async<'r>(
        &'r self,
        storage: &'r ObjectStorage,
        request: &'r AdmissionAttributes<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        if request.is_exempt() {
            return None;
        }
        let bindings = storage.list_objects(ADMISSION_GROUP, "validatingadmissionpolicybindings", "");
        (!bindings.is_empty()).then(|| self.run_policies(storage, request, bindings).boxed())
    }
}

impl ValidatingPolicies {
    async fn run_policies(
        &self,
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
        bindings: Vec<Value>,
    ) -> Result<()> {
        let mut annotations = PolicyAuditAnnotations::default();
        let result = self.evaluate_bindings(storage, request, &bindings, &mut annotations).await;
        annotations.record_in(request.context);
        result
    }

    async fn evaluate_bindings(
        &self,
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
        bindings: &[Value],
        annotations: &mut PolicyAuditAnnotations,
    ) -> Result<()> {
        let namespace = request.namespace_object(storage);
        let namespace = namespace.as_ref();
        for compiled in load_policies(storage, "validatingadmissionpolicies", &self.compiled) {
            let CompiledPolicy { policy, programs } = &*compiled;
            let matcher = &policy["spec"]["matchConstraints"];
            let Some(kind) = match_constraints(storage, request, matcher, namespace) else { continue };
            let is_bound = |binding: &&Value| {
                let binding_matcher = &binding["spec"]["matchResources"];
                str_at(binding, "/spec/policyName") == object_name(policy)
                    && (!binding_matcher.is_object()
                        || match_constraints(storage, request, binding_matcher, namespace).is_some())
            };
            let bindings: Vec<&Value> = bindings.iter().filter(is_bound).collect();
            if bindings.is_empty() {
                continue;
            }
            let versioned_attributes = VersionedAttributes::convert(storage, request, kind).await?;
            let versioned_request = versioned_attributes.attributes(request);
            let admission_request = versioned_request.build_admission_request(request.kind);
            let authorizer = RequestAuthorizer::new(request, storage);
            for binding in bindings {
                let invocation = PolicyInvocation {
                    policy,
                    programs,
                    binding,
                    request: &versioned_request,
                    admission_request: &admission_request,
                    authorizer: &authorizer,
                    namespace_object: namespace,
                };
                invocation.validate_request(storage, annotations)?;
            }
        }
        Ok(())
    }
}

impl PolicyInvocation<'_> {
    /// Evaluates the policy with its binding.
    fn validate_request(
        &self,
        storage: &ObjectStorage,
        annotations: &mut PolicyAuditAnnotations,
    ) -> Result<()> {
        let params = match self.binding_params(storage) {
            Ok(params) => params,
            // The policy is not usable, but its `failurePolicy` is `Ignore`.
            Err(_) if self.ignores_failures() => return Ok(()),
            Err(error) => {
                let message = describe_error(&PolicyError::Binding(Box::new(error)));
                let violation = PolicyViolation { expression_index: 0, message, reason: "Invalid" };
                return self.apply_validation_actions(&violation, annotations);
            }
        };
        for params in params {
            for violation in self.find_violations(&params, annotations) {
                self.apply_validation_actions(&violation, annotations)?;
            }
        }
        Ok(())
    }

    /// Returns all violations. Adds the policy's audit annotations to `annotations`.
    fn find_violations(
        &self,
        params: &Value,
        annotations: &mut PolicyAuditAnnotations,
    ) -> Vec<PolicyViolation<'_>> {
        let (spec, programs) = (&self.policy["spec"], self.programs);
        let mut budget = CostBudget::default();
        let variables = match self.cel_variables(params, &mut budget) {
            Ok(Some(variables)) => variables,
            Ok(None) => return Vec::new(),
            Err(error) => {
                let message = describe_error(&error);
                return vec![PolicyViolation { expression_index: 0, message, reason: "Invalid" }];
            }
        };
        let mut violations = Vec::new();
        for (index, (validation, program)) in
            array_at(spec, "/validations").iter().zip(&programs.validations).enumerate()
        {
            let reason = str_at(validation, "/reason");
            match run_expression(&program.0, &variables, &mut budget) {
                Ok(CelValue::Bool(true)) => {}
                Ok(_) => {
                    let computed_message =
                        program.1.as_ref().map(|program| run_expression(program, &variables, &mut budget));
                    let message = match (computed_message, str_at(validation, "/message")) {
                        (Some(Ok(CelValue::String(text))), _) if !text.trim().is_empty() => {
                            text.trim().to_owned()
                        }
                        (_, "") => format!("failed expression: {}", str_at(validation, "/expression").trim()),
                        (_, message) => message.trim().to_owned(),
                    };
                    violations.push(PolicyViolation { expression_index: index, message, reason });
                }
                Err(_) if self.ignores_failures() => {}
                Err(error) => {
                    let message = describe_error(&error);
                    let expression = str_at(validation, "/expression").trim();
                    let message = format!("expression '{expression}' resulted in error: {message}");
                    violations.push(PolicyViolation { expression_index: index, message, reason: "Invalid" });
                }
            }
        }
        for (annotation, program) in array_at(spec, "/auditAnnotations").iter().zip(&programs.annotations) {
            match run_expression(program, &variables, &mut budget) {
                Ok(CelValue::String(value)) => {
                    annotations.add_annotation(object_name(self.policy), str_at(annotation, "/key"), &value)
                }
                Ok(_) => {}
                Err(_) if self.ignores_failures() => {}
                Err(error) => {
                    let message = describe_error(&error);
                    let expression = str_at(annotation, "/valueExpression").trim();
                    let message = format!("expression '{expression}' resulted in error: {message}");
                    violations.push(PolicyViolation { expression_index: 0, message, reason: "Invalid" });
                }
            }
        }
        violations
    }

    /// Warns, audits or denies the request, as the binding's `validationActions` demand.
    fn apply_validation_actions(
        &self,
        violation: &PolicyViolation<'_>,
        annotations: &mut PolicyAuditAnnotations,
    ) -> Result<()> {
        let (policy, binding, violation_message) =
            (object_name(self.policy), object_name(self.binding), &violation.message);
        let has_action = |action: &str| {
            array_at(self.binding, "/spec/validationActions").iter().any(|entry| entry == action)
        };
        if has_action("Warn") {
            self.request.context.add_warnings([format!(
                "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding}': {violation_message}"
            )]);
        }
        if has_action("Audit") {
            annotations.validation_failures.push(json!({"message": violation_message, "policy": policy, "binding": binding,
                "expressionIndex": violation.expression_index, "validationActions": self.binding["spec"]["validationActions"]}));
        }
        if !has_action("Deny") {
            return Ok(());
        }
        let message = format!(
            "ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {violation_message}"
        );
        let (kind, name) = (self.request.kind, self.request.name());
        Err(Status::denied_by_policy(&kind.group, &kind.plural, name, &message, violation.reason))
    }
}

/// A failed validation.
struct PolicyViolation<'a> {
    /// Index of the failed validation in the policy.
    expression_index: usize,
    message: String,
    /// The status reason that the validation configures.
    reason: &'a str,
}

/// What validating policies add to the audit event.
#[derive(Default)]
struct PolicyAuditAnnotations {
    validation_failures: Vec<Value>,
    /// Values by policy and annotation key. Bindings with different parameters can produce several values.
    annotations: BTreeMap<String, Vec<String>>,
}

impl PolicyAuditAnnotations {
    fn add_annotation(&mut self, policy: &str, key: &str, value: &str) {
        let values = self.annotations.entry(format!("{policy}/{key}")).or_default();
        if !values.iter().any(|item| item == value) {
            values.push(value.to_owned());
        }
    }

    fn record_in(self, context: &RequestContext) {
        for (key, values) in self.annotations {
            context.add_audit_annotation(&key, &values.join(", "));
        }
        if !self.validation_failures.is_empty() {
            let failures = Value::from(self.validation_failures).to_string();
            context.add_audit_annotation("validation.policy.admission.k8s.io/validation_failure", &failures);
        }
    }
}
