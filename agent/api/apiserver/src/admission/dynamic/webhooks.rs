//! The admission plugins that call webhooks. Mutating webhooks are called one after another, validating ones
//! at the same time.

mod admission_review;

use super::expressions::{PolicyError, evaluate_match_condition};
use super::request_authorizer::RequestAuthorizer;
use crate::admission::attributes::{ADMISSION_GROUP, AdmissionAttributes, VersionedAttributes};
use crate::admission::{AdmissionPlugin, MutationRequest};
use crate::object::{array_at, new_uid, object_name, str_at};
use crate::status::{Result, Status, describe_error};
use crate::storage::ObjectStorage;
use crate::webhook_client::WebhookClient;
use admission_review::{WebhookError, WebhookResponse};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use resources::cel::{CelValue, CostBudget};
use resources::encoding::zero_fields::apply_json_patch_with_zero_fields;
use resources::rules::failure_texts::WEBHOOK_FAILED;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const MAX_CONCURRENT_WEBHOOKS: usize = 16;

/// The MutatingAdmissionWebhook admission plugin.
pub(in crate::admission) struct MutatingWebhooks(pub Arc<WebhookClient>);

impl AdmissionPlugin for MutatingWebhooks {
    fn mutate_async<'r>(
        &'r self,
        storage: &'r ObjectStorage,
        request: &'r mut MutationRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        if !request.may_call_others() {
            return None;
        }
        let configurations = storage.list_objects(ADMISSION_GROUP, "mutatingwebhookconfigurations", "");
        (!configurations.is_empty()).then(|| call_mutating(&self.0, storage, request, configurations).boxed())
    }
}

/// The ValidatingAdmissionWebhook admission plugin.
pub(in crate::admission) struct ValidatingWebhooks(pub Arc<WebhookClient>);

impl AdmissionPlugin for ValidatingWebhooks {
    fn validate_async<'r>(
        &'r self,
        storage: &'r ObjectStorage,
        request: &'r AdmissionAttributes<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        if request.is_exempt() {
            return None;
        }
        let configurations = storage.list_objects(ADMISSION_GROUP, "validatingwebhookconfigurations", "");
        (!configurations.is_empty())
            .then(|| call_validating(&self.0, storage, request, configurations).boxed())
    }
}

async fn call_mutating(
    client: &WebhookClient,
    storage: &ObjectStorage,
    request: &mut MutationRequest<'_>,
    configurations: Vec<Value>,
) -> Result<()> {
    request.begin_round();
    let namespace = request.attributes().namespace_object(storage);
    for (id, webhook) in webhooks_with_id(&configurations) {
        let attributes = request.attributes();
        let match_result =
            WebhookInvocation::match_request(storage, webhook, &attributes, namespace.as_ref()).await?;
        let Some(invocation) = match_result else { continue };
        if !request.rounds.should_invoke(&id) {
            continue;
        }
        let attributes = request.attributes();
        let response = invocation.call(client, storage, &attributes, true).await;
        let response = invocation.apply_failure_policy(&attributes, response)?.unwrap_or_default();
        attributes.context.add_warnings(response.warnings);
        let patched_object = match response.patch {
            Some(patch) => Some(invocation.apply_patch(storage, &attributes, &patch).await?),
            None => None,
        };
        let patched_object = patched_object.filter(|object| Some(object) != attributes.object);
        let is_reinvocable = str_at(webhook, "/reinvocationPolicy") == "IfNeeded";
        request.rounds.record_invocation(id, patched_object.is_some(), is_reinvocable);
        patched_object.into_iter().for_each(|object| request.replace_object(object));
    }
    Ok(())
}

async fn call_validating(
    client: &WebhookClient,
    storage: &ObjectStorage,
    request: &AdmissionAttributes<'_>,
    configurations: Vec<Value>,
) -> Result<()> {
    let namespace = request.namespace_object(storage);
    let mut calls = Vec::new();
    for (_, webhook) in webhooks_with_id(&configurations) {
        let match_result =
            WebhookInvocation::match_request(storage, webhook, request, namespace.as_ref()).await?;
        let Some(invocation) = match_result else { continue };
        calls.push(async move {
            let response = invocation.call(client, storage, request, false).await;
            invocation.apply_failure_policy(request, response)
        });
    }
    let responses: Vec<Result<Option<WebhookResponse>>> =
        futures::stream::iter(calls).buffered(MAX_CONCURRENT_WEBHOOKS).collect().await;
    for response in responses {
        request.context.add_warnings(response?.map(|response| response.warnings).unwrap_or_default());
    }
    Ok(())
}

/// A webhook that matches a request, with the request in the version that its rules match.
struct WebhookInvocation<'v> {
    webhook: &'v Value,
    versioned: VersionedAttributes,
}

impl<'v> WebhookInvocation<'v> {
    /// Matches a request with a webhook, and converts it to the version that the webhook accepts. Returns
    /// `None` if they do not match.
    async fn match_request(
        storage: &ObjectStorage,
        webhook: &'v Value,
        request: &AdmissionAttributes<'_>,
        namespace: Option<&Value>,
    ) -> Result<Option<Self>> {
        if !request.matches_selectors(webhook, namespace) {
            return Ok(None);
        }
        let rules = array_at(webhook, "/rules");
        let kind = if request.matches_rules(rules) {
            None
        } else if str_at(webhook, "/matchPolicy") == "Exact" {
            return Ok(None);
        } else {
            let Some(other_version) = request.find_matching_version(storage, rules) else { return Ok(None) };
            Some(other_version)
        };
        let versioned = VersionedAttributes::convert(storage, request, kind).await?;
        let invocation = Self { webhook, versioned };
        match invocation.match_conditions_hold(storage, request) {
            Ok(true) => Ok(Some(invocation)),
            Err(error) if !invocation.ignores_failures() => {
                let (kind, message) = (request.kind, describe_error(&error));
                Err(Status::forbidden(&kind.group, &kind.plural, request.name(), &message))
            }
            Ok(false) | Err(_) => Ok(None),
        }
    }

    fn ignores_failures(&self) -> bool {
        str_at(self.webhook, "/failurePolicy") == "Ignore"
    }

    fn match_conditions_hold(
        &self,
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
    ) -> std::result::Result<bool, PolicyError> {
        let conditions = array_at(self.webhook, "/matchConditions");
        if conditions.is_empty() {
            return Ok(true);
        }
        let (null, versioned) = (Value::Null, self.versioned.attributes(request));
        let admission_request = versioned.build_admission_request(request.kind);
        let authorizer = RequestAuthorizer::new(request, storage);
        let names = [
            ("object", CelValue::from_json(versioned.object.unwrap_or(&null), None)),
            ("oldObject", CelValue::from_json(versioned.old_object.unwrap_or(&null), None)),
            ("request", CelValue::from_json(&admission_request, None)),
            authorizer.cel_variable(),
        ];
        let (mut budget, mut first_error) = (CostBudget::default(), None);
        for condition in conditions {
            match evaluate_match_condition(str_at(condition, "/expression"), &names, &mut budget) {
                Ok(true) => {}
                // A condition that is false excludes the request, even if others cannot be evaluated.
                Ok(false) => return Ok(false),
                Err(error) => {
                    let name = str_at(condition, "/name").to_owned();
                    let error = PolicyError::MatchCondition { name, source: Box::new(error) };
                    first_error = first_error.or(Some(error));
                }
            }
        }
        first_error.map_or(Ok(true), Err)
    }

    async fn call(
        &self,
        client: &WebhookClient,
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
        mutating: bool,
    ) -> std::result::Result<WebhookResponse, WebhookError> {
        let (webhook, name) = (self.webhook, str_at(self.webhook, "/name"));
        if request.context.dry_run && !["None", "NoneOnDryRun"].contains(&str_at(webhook, "/sideEffects")) {
            let message = format!("admission webhook {name:?} does not support dry run");
            return Err(WebhookError::Denied(Status::bad_request(message)));
        }
        crate::request::RequestAccount::current().begin_external_call().map_err(WebhookError::Denied)?;
        let seconds = webhook["timeoutSeconds"].as_u64().unwrap_or(10);
        let remaining = request.context.admission_deadline.saturating_duration_since(Instant::now());
        let timeout = Duration::from_secs(seconds).min(remaining);
        let versioned = self.versioned.attributes(request);
        let review = admission_review::build_admission_review(webhook, &new_uid(), &versioned, request.kind);
        let query = format!("timeout={seconds}s");
        let _timer = crate::request::WebhookCallTimer::start();
        let response_review = client.post(storage, &webhook["clientConfig"], &query, &review, timeout).await;
        let response_review = response_review.map_err(WebhookError::CallFailed)?;
        for (key, value) in admission_review::audit_annotations(&response_review) {
            request.context.add_audit_annotation(&format!("{name}/{key}"), value);
        }
        admission_review::parse_webhook_response(name, &response_review, &review, mutating)
    }

    /// Applies the webhook's `failurePolicy`.
    fn apply_failure_policy(
        &self,
        request: &AdmissionAttributes<'_>,
        response: std::result::Result<WebhookResponse, WebhookError>,
    ) -> Result<Option<WebhookResponse>> {
        let name = str_at(self.webhook, "/name");
        match response {
            Ok(response) => Ok(Some(response)),
            Err(WebhookError::Denied(status)) => Err(status),
            Err(error) if self.ignores_failures() => {
                let error = describe_error(&error);
                tracing::warn!(webhook = name, error, "ignored failed admission webhook");
                if request.context.admission_deadline <= Instant::now() {
                    return Err(Status::timeout("request did not complete within requested timeout"));
                }
                Ok(None)
            }
            Err(error) => {
                let message = describe_error(&error);
                Err(Status::internal_error(format!("{WEBHOOK_FAILED} {name:?}: {message}")))
            }
        }
    }

    /// Applies the webhook's patch, and converts the result to the request's own version.
    async fn apply_patch(
        &self,
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
        patch: &Value,
    ) -> Result<Value> {
        let versioned = self.versioned.attributes(request);
        let Some(object) = versioned.object else {
            let message = format!(
                "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                str_at(self.webhook, "/name")
            );
            return Err(Status::internal_error(message));
        };
        let mut next = apply_json_patch_with_zero_fields(object, patch).map_err(Status::internal_error)?;
        if !next.is_object() || !next["metadata"].is_object() && request.object_gvk.is_none() {
            return Err(Status::internal_error("the patched document is not an object"));
        }
        if request.object_gvk.is_some() {
            return Ok(next);
        }
        let kind = versioned.kind;
        next["apiVersion"] = kind.api_version().into();
        next["kind"] = kind.kind.as_ref().into();
        if let Some(message) = kind.normalize(&mut next).type_errors.first() {
            let (kind, version) = (&kind.kind, &kind.version);
            return Err(Status::internal_error(format!(
                "{kind} in version {version:?} cannot be handled as a {kind}: {message}"
            )));
        }
        kind.set_defaults(&mut next);
        if self.versioned.kind.is_some() {
            storage.convert(kind, request.kind, &next).await
        } else {
            Ok(next)
        }
    }
}

/// Returns the webhooks of some configurations, each with a unique id.
fn webhooks_with_id(configurations: &[Value]) -> impl Iterator<Item = (String, &Value)> {
    configurations.iter().flat_map(|configuration| {
        let webhooks = array_at(configuration, "/webhooks").iter();
        webhooks.map(move |webhook| {
            (format!("{}/{}", object_name(configuration), str_at(webhook, "/name")), webhook)
        })
    })
}
