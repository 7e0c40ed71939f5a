//! The verbs delete and deletecollection, with preconditions, grace periods and finalizers.

use futures::future::join_all;
use http::StatusCode;
use resources::validation::normalization::normalize_object;
use resources::{KindDescriptor, Subresource};
use serde_json::{Value, json};
use store::{CommitError, KvRecord, KvWrite, Precondition};

use super::ResourceVerbs;
use super::list::RecordList;
use super::selection::SelectionPredicate;
use super::server_fields::is_ready_to_remove;
use super::subresources::set_at_pointer;
use crate::admission::{AdmissionAttributes, AdmissionOperation, MutationRequest};
use crate::object::{self, is_deleting, metadata_mut, str_at};
use crate::processing_budget::MAX_BYTES_WITHOUT_YIELD;
use crate::request::{RequestContext, ResourceTarget};
use crate::status::{self, Result, Status};
use crate::storage::{WriteKind, decode_record, is_custom_resource_definition};

const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
const ORPHAN_FINALIZER: &str = "orphan";
/// How often a deletion is retried if other requests change the object.
const MAX_DELETE_ATTEMPTS: usize = 64;

/// Concurrent deletions share a synchronous write, of which an SD card manages about 100 in a second.
const MAX_CONCURRENT_DELETIONS: usize = 8;

/// What happens to the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionPropagation {
    Background,
    Foreground,
    Orphan,
}

/// The `DeleteOptions` of a request, from its body or its query.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    /// As upstream, a negative period counts as one second, so that it does not force the deletion.
    grace_period_seconds: Option<i64>,
    propagation: Option<DeletionPropagation>,
    /// The deprecated option `orphanDependents`, which `propagation` already includes.
    orphan_dependents: Option<bool>,
    expected_uid: Option<String>,
    expected_resource_version: Option<String>,
}

impl DeleteOptions {
    /// Reads the options, and sets `dry_run` of the request.
    pub fn read(body: &Value, context: &mut RequestContext) -> Result<Self> {
        let query = &context.query;
        let kind = str_at(body, "/kind");
        if !body.is_null() && !kind.is_empty() && kind != "DeleteOptions" {
            return Err(Status::bad_request(format!("{kind} cannot be handled as a DeleteOptions")));
        }
        let mut typed_body = json!({});
        if body.is_object() {
            typed_body.clone_from(body);
        }
        (typed_body["apiVersion"], typed_body["kind"]) = ("v1".into(), "DeleteOptions".into());
        // An option of the wrong type must not be ignored: it may be a precondition or `dryRun`.
        if let Some(message) = normalize_object(&mut typed_body).and_then(|mut found| found.type_errors.pop())
        {
            return Err(Status::bad_request(message));
        }
        let grace_seconds = match body["gracePeriodSeconds"].as_i64() {
            Some(seconds) => Some(seconds),
            None => query.get_integer("gracePeriodSeconds")?,
        };
        let body_policy = str_at(body, "/propagationPolicy");
        let policy = if body_policy.is_empty() {
            query.get("propagationPolicy").unwrap_or_default()
        } else {
            body_policy
        };
        let orphan_parameter = query.get("orphanDependents").map(|_| query.get_bool("orphanDependents"));
        let orphan_dependents = body["orphanDependents"].as_bool().or(orphan_parameter);
        let invalid = |message: String| {
            Err(Status::unprocessable(format!("DeleteOptions.meta.k8s.io \"\" is invalid: {message}")))
        };
        let propagation = match policy {
            "" => orphan_dependents.map(|orphan| {
                if orphan { DeletionPropagation::Orphan } else { DeletionPropagation::Background }
            }),
            _ if orphan_dependents.is_some() => {
                return invalid("orphanDependents and propagationPolicy cannot be both set".to_owned());
            }
            "Background" => Some(DeletionPropagation::Background),
            "Foreground" => Some(DeletionPropagation::Foreground),
            "Orphan" => Some(DeletionPropagation::Orphan),
            other => {
                return invalid(format!(
                    "propagationPolicy: Unsupported value: {other:?}: \
                     supported values: \"Background\", \"Foreground\", \"Orphan\""
                ));
            }
        };
        let precondition = |name: &str| body["preconditions"][name].as_str().map(str::to_owned);
        let dry_run_values = object::array_at(body, "/dryRun");
        if let Some(value) = dry_run_values.iter().find(|value| *value != "All") {
            return invalid(format!("dryRun: Unsupported value: {value}: supported values: \"All\""));
        }
        context.dry_run = query.is_dry_run()? || !dry_run_values.is_empty();
        Ok(Self {
            grace_period_seconds: grace_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds }),
            propagation,
            orphan_dependents,
            expected_uid: precondition("uid"),
            expected_resource_version: precondition("resourceVersion"),
        })
    }

    /// Returns the options for an object that was changed after the first check: an expected
    /// `resourceVersion` becomes the object's new one.
    pub fn after_change(&self, object: &Value) -> Self {
        let revision = self
            .expected_resource_version
            .as_ref()
            .map(|_| str_at(object, "/metadata/resourceVersion").to_owned());
        Self { expected_resource_version: revision, ..self.clone() }
    }

    /// As upstream, only clients that set `orphanDependents` to false learn from the code that the object still exists.
    pub fn response_code(&self, kind: &KindDescriptor, result: &Value) -> StatusCode {
        let remains = is_deleting(result) && !is_ready_to_remove(kind, result);
        if remains && self.orphan_dependents == Some(false) { StatusCode::ACCEPTED } else { StatusCode::OK }
    }

    pub fn check_preconditions(&self, kind: &KindDescriptor, object: &Value) -> Result<()> {
        let name = object::object_name(object);
        for (label, expected_value, pointer) in [
            ("UID", &self.expected_uid, "/metadata/uid"),
            ("ResourceVersion", &self.expected_resource_version, "/metadata/resourceVersion"),
        ] {
            let actual_value = str_at(object, pointer);
            if let Some(expected_value) = expected_value.as_deref().filter(|w| *w != actual_value) {
                let message = format!(
                    "Precondition failed: {label} in precondition: {expected_value}, {label} in object meta: {actual_value}"
                );
                return Err(Status::conflict(kind, name, &message));
            }
        }
        Ok(())
    }
}

/// Whether a deletion without a policy keeps the dependents. Upstream does that for the kinds whose API versions are
/// older than its garbage collector.
fn orphans_by_default(kind: &KindDescriptor) -> bool {
    matches!((&*kind.group, &*kind.plural), ("", "replicationcontrollers") | ("batch", "jobs"))
}

/// Returns the grace period of a deletion. The request's period replaces the pod's period, even if the pod's is 0.
fn grace_period_seconds(kind: &KindDescriptor, object: &Value, options: &DeleteOptions) -> i64 {
    const POD_GRACE_PERIOD: &str = "/spec/terminationGracePeriodSeconds";
    match options.grace_period_seconds {
        Some(seconds) if object.pointer(POD_GRACE_PERIOD).is_some() => {
            let mut pod = object.clone();
            set_at_pointer(&mut pod, POD_GRACE_PERIOD, seconds.into());
            kind.default_grace_seconds(&pod).unwrap_or(0)
        }
        requested => kind.default_grace_seconds(object).map_or(0, |seconds| requested.unwrap_or(seconds)),
    }
}

/// Returns the object with its deletion timestamp and finalizers.
fn mark_deleting(kind: &KindDescriptor, object: &Value, options: &DeleteOptions) -> Value {
    let mut next = object.clone();
    let grace = grace_period_seconds(kind, object, options);
    let old_grace = is_deleting(object)
        .then(|| object.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0));
    let is_namespace = kind.has_subresource(Subresource::Finalize);
    // As upstream, another delete changes nothing while a pod stops or a namespace is emptied, unless it shortens the wait.
    let has_content = is_namespace && !object::array_at(object, "/spec/finalizers").is_empty();
    if old_grace.is_some_and(|seconds| has_content || seconds > 0 && grace >= seconds) {
        return next;
    }
    let mut finalizers: Vec<&str> = object::finalizers(object);
    // A finalizer of the garbage collector and an earlier deletion both take precedence over the kind's default.
    let has_policy = is_deleting(object)
        || finalizers.iter().any(|f| [FOREGROUND_FINALIZER, ORPHAN_FINALIZER].contains(f));
    let default_propagation =
        (orphans_by_default(kind) && !has_policy).then_some(DeletionPropagation::Orphan);
    // Upstream's events and definitions never wait for the garbage collector.
    let ignores_policy =
        kind.storage_group().is_empty() && kind.plural == "events" || is_custom_resource_definition(kind);
    if let Some(propagation) = options.propagation.or(default_propagation).filter(|_| !ignores_policy) {
        finalizers.retain(|f| *f != FOREGROUND_FINALIZER && *f != ORPHAN_FINALIZER);
        match propagation {
            DeletionPropagation::Background => {}
            DeletionPropagation::Foreground => finalizers.push(FOREGROUND_FINALIZER),
            DeletionPropagation::Orphan => finalizers.push(ORPHAN_FINALIZER),
        }
    }
    let meta = metadata_mut(&mut next);
    if finalizers.is_empty() {
        meta.remove("finalizers");
    } else {
        meta.insert("finalizers".into(), json!(finalizers));
    }
    // Upstream deletes these two kinds with code of their own, which sets only the timestamp.
    let sets_only_timestamp = is_namespace || is_custom_resource_definition(kind);
    // Another delete may shorten the grace period, but not extend it.
    if old_grace.is_none_or(|seconds| grace < seconds) {
        meta.insert("deletionTimestamp".into(), object::timestamp_after(grace).into());
        if !sets_only_timestamp {
            meta.insert("deletionGracePeriodSeconds".into(), grace.into());
        }
    }
    if old_grace.is_none()
        && !sets_only_timestamp
        && let Some(generation) = meta.get("generation").and_then(Value::as_i64)
    {
        meta.insert("generation".into(), generation.saturating_add(1).into());
    }
    if is_namespace {
        object::map_field_mut(object::ensure_map(&mut next), "status")
            .insert("phase".into(), "Terminating".into());
    }
    next
}

impl ResourceVerbs {
    /// Removes an object, or marks it as being deleted if it has finalizers or a grace period.
    pub async fn delete(&self, context: &RequestContext, options: &DeleteOptions) -> Result<Value> {
        let (target, kind, name) = (&context.target, &context.target.kind, context.target.name());
        for _ in 0..MAX_DELETE_ATTEMPTS {
            let record = self.storage.to_request_version(kind, target.namespace.as_deref(), name).await?;
            let object = decode_record(kind, &record)?;
            options.check_preconditions(kind, &object)?;
            let request = MutationRequest::new(context, AdmissionOperation::Delete, None, Some(&object));
            self.admission.mutate(request, |_, new_object| Ok(new_object)).await?;
            let attributes = AdmissionAttributes {
                context,
                operation: AdmissionOperation::Delete,
                kind,
                object: None,
                old_object: Some(&object),
                object_gvk: None,
            };
            let validation_writes = self.admission.validate(attributes).await?;
            if let Some(message) = undeletable_reason(kind, name) {
                return Err(Status::forbidden(&kind.group, &kind.plural, name, message));
            }
            let mut next = if is_custom_resource_definition(kind) && !is_deleting(&object) {
                mark_deleting(kind, &resources::custom::with_cleanup_finalizer(&object), options)
            } else {
                mark_deleting(kind, &object, options)
            };
            self.storage.update_definition_status(kind, &mut next);
            let is_removed = is_ready_to_remove(kind, &next);
            // Upstream marks a pod as deleted even if it removes the pod at once.
            let is_marked = !is_removed || kind.is_served_at("", "v1", "pods");
            let response = |next: Value, object: Value| if is_marked { next } else { object };
            if context.dry_run || !is_removed && next == object {
                return Ok(deletion_response(kind, response(next, object), is_removed));
            }
            let value =
                if is_removed { None } else { Some(self.storage.to_storage_version(kind, &mut next).await?) };
            let precondition = Precondition::ModRevision(record.mod_revision);
            let mut writes = vec![KvWrite { key: record.key.to_string(), precondition, value }];
            writes.extend(validation_writes);
            if is_removed {
                writes.extend(self.service_allocator.release(kind, &object));
            }
            match self.storage.commit(context, WriteKind::Deletion, writes).await {
                Ok(revision) => {
                    let mut last_state = response(next, object);
                    object::set_resource_version(&mut last_state, revision);
                    return Ok(deletion_response(kind, last_state, is_removed));
                }
                Err(CommitError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Status::object_modified(kind, name))
    }

    /// Deletes all objects that a list request with the same query returns, and returns them.
    pub async fn delete_collection(
        &self,
        context: &RequestContext,
        options: &DeleteOptions,
    ) -> Result<(RecordList, Value)> {
        let kind = &context.target.kind;
        let selection = SelectionPredicate::from_query(kind, &context.query)?;
        let list = self.select_records(&context.target, &context.query, &selection).await?;
        let largest_size = list.records.iter().map(|record| record.value.len()).fold(1, usize::max);
        let concurrency = (MAX_BYTES_WITHOUT_YIELD / largest_size).clamp(1, MAX_CONCURRENT_DELETIONS);
        for records in list.records.chunks(concurrency) {
            let deletions: Vec<_> =
                records.iter().map(|record| self.delete_if_exists(context, options, record)).collect();
            join_all(deletions).await.into_iter().collect::<Result<()>>()?;
            tokio::task::yield_now().await;
        }
        let revision = self.storage.store_for_kind(kind).revision();
        Ok((list, json!({"resourceVersion": revision.to_string()})))
    }

    async fn delete_if_exists(
        &self,
        context: &RequestContext,
        options: &DeleteOptions,
        record: &KvRecord,
    ) -> Result<()> {
        let kind = &context.target.kind;
        let object = decode_record(kind, record)?;
        let namespace = object.pointer("/metadata/namespace").and_then(Value::as_str);
        let target = ResourceTarget::collection(kind, namespace).with_name(object::object_name(&object));
        match self.delete(&context.for_target(target), options).await {
            Err(status) if status.reason != "NotFound" => Err(status),
            _ => Ok(()),
        }
    }
}

/// Returns why the API server refuses to delete an object that every cluster needs.
fn undeletable_reason(kind: &KindDescriptor, name: &str) -> Option<&'static str> {
    match (&*kind.plural, name) {
        ("namespaces", "default" | "kube-system" | "kube-public") => {
            Some("this namespace may not be deleted")
        }
        ("priorityclasses", "system-cluster-critical" | "system-node-critical") => {
            Some("this is a system priority class and cannot be deleted")
        }
        _ => None,
    }
}

/// Returns the object if it still exists or if its kind always returns it, otherwise a Status.
fn deletion_response(kind: &KindDescriptor, object: Value, is_removed: bool) -> Value {
    if !is_removed || kind.returns_deleted_object() {
        return object;
    }
    status::success_status(kind, object::object_name(&object), str_at(&object, "/metadata/uid"))
}
