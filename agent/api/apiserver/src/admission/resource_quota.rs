//! The ResourceQuota admission plugin: rejects objects that exceed a quota of their namespace.
//!
//! Usage is counted from the stored objects on each write, so there is no counter that could be wrong. Every
//! write that increases usage also writes one key of its namespace. If two such writes run at the same time,
//! only one is committed, and the other is checked again.

use resources::KindDescriptor;
use resources::rules::quota::{self, ResourceList};
use resources::rules::quota::{EXCEEDED_QUOTA_PREFIX, FAILED_QUOTA_PREFIX};
use serde_json::Value;
use store::{KvWrite, Precondition};

use super::{AdmissionDenial, AdmissionOperation, AdmissionPlugin, ValidationRequest};
use crate::object::{object_name, str_at};
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;

const QUOTA_LOCK_PREFIX: &str = "/bramble/quota/";

pub(super) struct ResourceQuotaAdmission;

impl AdmissionPlugin for ResourceQuotaAdmission {
    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let is_counted = match (attributes.operation, attributes.subresource()) {
            (AdmissionOperation::Create, "") | (AdmissionOperation::Update, "" | "resize") => true,
            // The status of a claim can move it into the scope of a quota.
            (AdmissionOperation::Update, "status") => {
                attributes.kind.is_served_at("", "v1", "persistentvolumeclaims")
            }
            _ => false,
        };
        if let Some(object) = attributes.object.filter(|_| is_counted) {
            request.writes.extend(enforce_quotas(storage, attributes.kind, object, attributes.old_object)?);
        }
        Ok(())
    }
}

/// Rejects an object that exceeds a quota of its namespace. On an update, only the increase since `old`
/// counts, unless the object enters the scope of the quota. Returns the write that detects concurrent changes of the usage.
fn enforce_quotas(
    storage: &ObjectStorage,
    kind: &KindDescriptor,
    new: &Value,
    old: Option<&Value>,
) -> Result<Option<KvWrite>> {
    let namespace = str_at(new, "/metadata/namespace");
    // Volatile kinds are in another store, which cannot write the lock key in the same transaction.
    if !kind.namespaced || kind.memory_only || kind.group == "events.k8s.io" || kind.plural == "events" {
        return Ok(None);
    }
    // Read the lock key before counting, so that a concurrent write is noticed at commit.
    let key = format!("{QUOTA_LOCK_PREFIX}{namespace}");
    let lock_record = storage.durable().get(&key);
    let quotas = storage.list_objects("", "resourcequotas", namespace);
    if quotas.is_empty() {
        return Ok(None);
    }
    let usage = |object: &Value| quota::quota_usage(&kind.group, &kind.plural, object);
    let mut is_charged = false;
    for quota in &quotas {
        let is_covered = |object: &Value| quota::quota_covers(quota, &kind.group, &kind.plural, object);
        if !is_covered(new) {
            continue;
        }
        let hard = quota::hard_limits(quota);
        if old.is_none() {
            require_counted_resources(kind, quota, &hard, new)?;
        }
        let old_usage = old.filter(|old| is_covered(old)).map(usage).unwrap_or_default();
        let requested = quota::usage_increase(&usage(new), &old_usage);
        if hard.keys().any(|name| requested.contains_key(name)) {
            check_quota_limit(storage, kind, quota, &hard, &requested, new).map_err(|denial| {
                Status::forbidden(&kind.group, &kind.plural, object_name(new), &denial.0)
            })?;
            is_charged = true;
        }
    }
    if !is_charged {
        return Ok(None);
    }
    let precondition =
        lock_record.map_or(Precondition::Absent, |record| Precondition::ModRevision(record.mod_revision));
    let value = Some(object_name(new).to_owned().into_bytes().into());
    Ok(Some(KvWrite { key, precondition, value }))
}

/// Rejects a new pod that does not set a request or limit which the quota counts.
fn require_counted_resources(
    kind: &KindDescriptor,
    quota: &Value,
    hard: &ResourceList,
    new: &Value,
) -> Result<()> {
    let missing_resources = if (kind.group.as_ref(), kind.plural.as_ref()) == ("", "pods") {
        quota::missing_container_resources(hard, new)
    } else {
        Vec::new()
    };
    if missing_resources.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{FAILED_QUOTA_PREFIX}: {}: must specify {}",
        object_name(quota),
        missing_resources.join("; ")
    );
    Err(Status::forbidden(&kind.group, &kind.plural, object_name(new), &message))
}

fn check_quota_limit(
    storage: &ObjectStorage,
    kind: &KindDescriptor,
    quota: &Value,
    hard: &ResourceList,
    requested: &ResourceList,
    new: &Value,
) -> std::result::Result<(), AdmissionDenial> {
    let usage = count_quota_usage(storage, kind, quota, str_at(new, "/metadata/namespace"));
    match quota::exceeded_quota_message(hard, &usage, requested) {
        Some(message) => {
            Err(AdmissionDenial(format!("{EXCEEDED_QUOTA_PREFIX}: {}, {message}", object_name(quota))))
        }
        None => Ok(()),
    }
}

/// Returns the usage of a quota by all stored objects of a kind.
fn count_quota_usage(
    storage: &ObjectStorage,
    kind: &KindDescriptor,
    quota: &Value,
    namespace: &str,
) -> ResourceList {
    let (mut usage, now) = (ResourceList::new(), jiff::Timestamp::now());
    for object in storage.list_objects_of_kind(kind, namespace) {
        if quota::quota_covers(quota, &kind.group, &kind.plural, &object) {
            quota::add_resources(&mut usage, &quota::quota_usage_at(&kind.group, &kind.plural, &object, now));
        }
    }
    usage
}
