//! Describes the kinds that a stored CustomResourceDefinition serves.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use super::stored_definition::StoredDefinition;
use super::version::{CustomResourceVersion, to_json_pointer};
use crate::describe::descriptor::{KindDescriptor, KindRules};
use crate::describe::subresource::{CowStr, Subresource};
use crate::encoding::json::{array_at, bool_at, str_at};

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
