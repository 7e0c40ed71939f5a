//! Kinds that a CustomResourceDefinition (CRD) defines: their descriptors, defaults, pruning and validation.

mod accepted_names;
pub mod conversion;
pub(crate) mod definition;
mod formats;
mod json_path;
pub(crate) mod openapi;
mod printer_columns;
mod prune;
mod stored_definition;
mod structural;
mod structural_completeness;
#[cfg(test)]
mod tests;
mod validate;
mod validation_rules;
mod version;

pub use accepted_names::update_crd_status;
pub(crate) use formats::{has_format, unrecognized_formats};
pub use version::CustomResourceVersion;

use crate::describe::descriptor::{KindDescriptor, KindRules};
use crate::describe::subresource::{CowStr, Subresource};
use crate::encoding::json::{array_at, bool_at, str_at};
use bytes::Bytes;
use serde_json::Value;
use std::sync::Arc;
use stored_definition::StoredDefinition;
use version::to_json_pointer;

/// The finalizer that keeps a deleted CRD until all objects of its kind are deleted.
pub const CRD_CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The API group of the kind CustomResourceDefinition.
pub const CRD_GROUP: &str = "apiextensions.k8s.io";
pub const CRD_PLURAL: &str = "customresourcedefinitions";

/// Returns a CRD with the finalizer that keeps it until all objects of its kind are deleted.
pub fn with_cleanup_finalizer(definition: &Value) -> Value {
    let mut updated_definition = definition.clone();
    definition::add_cleanup_finalizer(&mut updated_definition);
    updated_definition
}

/// Returns a descriptor for each served version of a stored CRD; none until the CRD is established. The
/// descriptors share the memory of `json`.
pub fn served_descriptors(json: &Bytes) -> Vec<KindDescriptor> {
    let Ok(StoredDefinition { definition, schemas }) = StoredDefinition::read(json) else {
        return Vec::new();
    };
    let is_established = array_at(&definition, "/status/conditions")
        .iter()
        .any(|c| c["type"] == "Established" && c["status"] == "True");
    if !is_established {
        return Vec::new();
    }
    let versions = array_at(&definition, "/spec/versions").iter().zip(schemas);
    let served_versions = versions.filter(|(version, _)| bool_at(version, "/served"));
    served_versions.map(|(version, schema)| version_descriptor(&definition, version, schema)).collect()
}

fn version_descriptor(definition: &Value, version: &Value, schema: Bytes) -> KindDescriptor {
    let owned_text = |pointer: &str| CowStr::Owned(str_at(definition, pointer).to_owned());
    let texts = |pointer: &str| {
        array_at(definition, pointer)
            .iter()
            .filter_map(Value::as_str)
            .map(|t| CowStr::Owned(t.to_owned()))
            .collect()
    };
    let rules = CustomResourceVersion::from_definition(definition, version, schema);
    let mut subresources = Vec::new();
    subresources.extend(rules.has_status.then_some(Subresource::Status));
    subresources.extend(rules.scale_paths.is_some().then_some(Subresource::Scale));
    let selectable_fields = array_at(version, "/selectableFields").iter().filter_map(|field| {
        let name = str_at(field, "/jsonPath").strip_prefix('.')?;
        Some((CowStr::Owned(name.to_owned()), to_json_pointer(str_at(field, "/jsonPath"))))
    });
    let deprecation_warning =
        bool_at(version, "/deprecated").then(|| match str_at(version, "/deprecationWarning") {
            "" => format!(
                "{}/{} {} is deprecated",
                str_at(definition, "/spec/group"),
                str_at(version, "/name"),
                str_at(definition, "/spec/names/kind")
            ),
            warning => warning.to_owned(),
        });
    KindDescriptor {
        group: owned_text("/spec/group"),
        version: CowStr::Owned(str_at(version, "/name").to_owned()),
        kind: owned_text("/status/acceptedNames/kind"),
        list_kind: owned_text("/status/acceptedNames/listKind"),
        plural: owned_text("/status/acceptedNames/plural"),
        singular: owned_text("/status/acceptedNames/singular"),
        short_names: texts("/status/acceptedNames/shortNames"),
        categories: texts("/status/acceptedNames/categories"),
        namespaced: str_at(definition, "/spec/scope") == "Namespaced",
        memory_only: false,
        computed: false,
        subresources,
        selectable_fields: selectable_fields.collect(),
        no_controller: false,
        deprecation_warning,
        aggregated: None,
        rules: KindRules::Custom(Arc::new(rules)),
    }
}
