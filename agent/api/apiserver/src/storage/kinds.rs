//! Finds the kinds that this server serves: built-in, computed, aggregated and custom ones.
//!
//! CustomResourceDefinitions are read from the store for each request, so every leader serves a new kind
//! immediately. Parsed definitions are cached until they change.

use std::sync::Arc;

use resources::custom::{self, CRD_GROUP, CRD_PLURAL};
use resources::encoding::field_mask::FieldMask;
use resources::rules::policy_type_check::type_check_policy;
use resources::{KindDescriptor, find_builtin_by_resource};
use serde_json::Value;
use store::{KvRecord, KvWrite, Precondition};

use super::ObjectStorage;
use super::record::{storage_key, storage_prefix};
use super::record_cache::RecordCache;
use super::review_kinds::REVIEWS;
use crate::object::{ensure_map, map_field_mut, timestamp_after};
use crate::status::{Result, Status};

pub(crate) const APISERVICE_GROUP: &str = "apiregistration.k8s.io";
pub(crate) const APISERVICE_PLURAL: &str = "apiservices";

/// Parsed CustomResourceDefinitions.
#[derive(Default)]
pub(super) struct CustomKinds {
    parsed: RecordCache<[Arc<KindDescriptor>]>,
}

impl CustomKinds {
    /// Returns the kinds of a definition: one for each version that it serves.
    fn parse_definition(&self, record: &KvRecord) -> Arc<[Arc<KindDescriptor>]> {
        self.parsed.get_or_read(record, || {
            custom::served_descriptors(&record.value).into_iter().map(Arc::new).collect()
        })
    }
}

pub(crate) fn is_custom_resource_definition(kind: &KindDescriptor) -> bool {
    kind.group == CRD_GROUP && kind.plural == CRD_PLURAL
}

impl ObjectStorage {
    /// Returns the record of a kind's CustomResourceDefinition, if it has one.
    fn definition_record(&self, group: &str, plural: &str) -> Option<KvRecord> {
        let definitions = find_builtin_by_resource(CRD_GROUP, "v1", CRD_PLURAL)?;
        self.durable.get(&storage_key(definitions, None, &format!("{plural}.{group}")))
    }

    /// Finds a built-in, aggregated or custom kind.
    pub fn find_kind(&self, group: &str, version: &str, plural: &str) -> Option<Arc<KindDescriptor>> {
        if let Some(kind) = find_builtin_by_resource(group, version, plural) {
            return Some(Arc::clone(kind));
        }
        if self.remote_api_service(group, version).is_some() {
            return Some(Arc::new(KindDescriptor::aggregated(group, version, plural)));
        }
        if let Some(kind) =
            resources::computed_kinds().iter().find(|k| k.is_served_at(group, version, plural))
        {
            return Some(Arc::clone(kind));
        }
        // The group of a custom kind always contains a dot, so other groups need no lookup.
        let record = group.contains('.').then(|| self.definition_record(group, plural))??;
        self.custom_kinds.parse_definition(&record).iter().find(|kind| kind.version == version).cloned()
    }

    /// Returns the APIService if another server serves this group version. Group versions with stored built-in kinds or
    /// reviews are never forwarded. The computed metrics API is, so that users can install metrics-server.
    pub fn remote_api_service(&self, group: &str, version: &str) -> Option<Value> {
        let mut local_kinds = resources::builtin_kinds().iter();
        let is_served_locally = local_kinds.any(|kind| kind.group == group && kind.version == version)
            || REVIEWS.iter().any(|review| review.group == group && review.version == version);
        let api = (!is_served_locally).then(|| {
            self.get_object(APISERVICE_GROUP, APISERVICE_PLURAL, "", &format!("{version}.{group}"))
        })??;
        api["spec"]["service"].is_object().then_some(api)
    }

    /// Returns all kinds that this server serves itself.
    pub fn served_kinds(&self) -> Vec<Arc<KindDescriptor>> {
        let mut kinds = resources::builtin_kinds().to_vec();
        let computed_kinds = resources::computed_kinds().iter();
        kinds.extend(
            computed_kinds
                .filter(|kind| self.remote_api_service(&kind.group, &kind.version).is_none())
                .cloned(),
        );
        if let Some(definitions) = find_builtin_by_resource(CRD_GROUP, "v1", CRD_PLURAL) {
            let records = self.durable.list(&storage_prefix(definitions, None), None, 0).records;
            self.custom_kinds.parsed.retain_existing(&records);
            kinds.extend(
                records.iter().flat_map(|record| self.custom_kinds.parse_definition(record).to_vec()),
            );
        }
        kinds
    }

    /// Returns the other versions and groups under which the objects of a kind are served.
    pub fn equivalent_kinds(&self, kind: &KindDescriptor) -> Vec<Arc<KindDescriptor>> {
        let mut kinds = match kind.custom_version() {
            Some(_) => self
                .definition_record(&kind.group, &kind.plural)
                .map(|record| self.custom_kinds.parse_definition(&record).to_vec())
                .unwrap_or_default(),
            None => {
                let candidates =
                    resources::builtin_kinds().iter().filter(|candidate| candidate.plural == kind.plural);
                candidates
                    .filter(|candidate| candidate.storage_group() == kind.storage_group())
                    .cloned()
                    .collect()
            }
        };
        kinds.retain(|candidate| candidate.group != kind.group || candidate.version != kind.version);
        kinds
    }

    /// Rejects new objects of a custom kind whose definition is being deleted. Returns a condition for the
    /// transaction: it fails if the definition changes before the object is written.
    pub fn ensure_kind_accepts_objects(&self, kind: &KindDescriptor) -> Result<Option<KvWrite>> {
        let Some(version) = kind.custom_version() else { return Ok(None) };
        if version.is_terminating {
            let message = "create not allowed while custom resource definition is terminating";
            return Err(Status::method_not_allowed_because(message));
        }
        let record =
            self.definition_record(&kind.group, &kind.plural).ok_or_else(Status::unknown_resource)?;
        let is_current = self
            .custom_kinds
            .parse_definition(&record)
            .iter()
            .any(|descriptor| std::ptr::eq(descriptor.as_ref(), kind));
        if !is_current {
            return Err(Status::service_unavailable(
                "the CustomResourceDefinition was changed during the request: try again",
            ));
        }
        Ok(Some(KvWrite {
            key: record.key.to_string(),
            precondition: Precondition::CheckOnly(record.mod_revision),
            value: None,
        }))
    }

    /// Sets the status of a CustomResourceDefinition, such as its conditions and accepted names.
    pub fn update_definition_status(&self, kind: &KindDescriptor, new: &mut Value) {
        if is_custom_resource_definition(kind) {
            // Their schemas would need many times the memory of all stored definitions.
            let needed_fields =
                FieldMask::from_pointers(["/metadata/name", "/spec/group", "/status/acceptedNames"]);
            let records = self.durable.list(&storage_prefix(kind, None), None, 0).records;
            let definitions: Vec<Value> =
                records.iter().filter_map(|record| needed_fields.as_ref()?.parse(&record.value)).collect();
            custom::update_crd_status(new, &definitions, &timestamp_after(0));
        }
    }

    /// Checks the types in a ValidatingAdmissionPolicy, unless its status is that of its current generation.
    pub fn update_policy_status(&self, kind: &KindDescriptor, new: &mut Value) {
        if !kind.is_served_at("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies") {
            return;
        }
        let generation = new["metadata"]["generation"].clone();
        if new["status"]["observedGeneration"] != generation {
            let type_checking = type_check_policy(new, &self.served_kinds());
            let status = map_field_mut(ensure_map(new), "status");
            status.insert("observedGeneration".into(), generation);
            status.insert("typeChecking".into(), type_checking);
        }
    }
}
