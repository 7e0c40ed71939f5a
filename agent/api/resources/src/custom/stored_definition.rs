//! Reads a stored CustomResourceDefinition, but leaves the schemas as text: they can have hundreds of
//! kilobytes, and most of them are never needed.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::encoding::json::JsonObject;

#[derive(Deserialize)]
struct DefinitionText<'d> {
    #[serde(default)]
    metadata: DefinitionMetadata,
    #[serde(borrow)]
    spec: SpecText<'d>,
    #[serde(default)]
    status: Value,
}

#[derive(Default, Deserialize)]
struct DefinitionMetadata {
    #[serde(default, rename = "deletionTimestamp")]
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
struct SpecText<'d> {
    #[serde(borrow)]
    versions: Vec<VersionText<'d>>,
    #[serde(flatten)]
    other_fields: JsonObject,
}

#[derive(Deserialize)]
struct VersionText<'d> {
    #[serde(borrow, default)]
    schema: Option<SchemaText<'d>>,
    #[serde(flatten)]
    other_fields: JsonObject,
}

#[derive(Deserialize)]
struct SchemaText<'d> {
    #[serde(borrow, default, rename = "openAPIV3Schema")]
    schema: Option<&'d RawValue>,
}

/// A CustomResourceDefinition without its schemas.
pub(super) struct StoredDefinition {
    /// The definition. Of its metadata, it has only the deletion time.
    pub definition: Value,
    /// The `openAPIV3Schema` of each version as JSON. It shares the memory of the stored definition.
    pub schemas: Vec<Bytes>,
}

impl StoredDefinition {
    pub fn read(json: &Bytes) -> serde_json::Result<Self> {
        let text: DefinitionText<'_> = serde_json::from_slice(json)?;
        let (mut versions, mut schemas) = (Vec::new(), Vec::new());
        for version in text.spec.versions {
            let schema = version.schema.and_then(|schema| schema.schema);
            schemas.push(schema.map_or_else(Bytes::new, |schema| json.slice_ref(schema.get().as_bytes())));
            versions.push(Value::Object(version.other_fields));
        }
        let mut spec = text.spec.other_fields;
        spec.insert("versions".to_owned(), versions.into());
        let metadata = json!({"deletionTimestamp": text.metadata.deletion_timestamp});
        let definition = json!({"metadata": metadata, "spec": spec, "status": text.status});
        Ok(Self { definition, schemas })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_share_the_memory_of_the_definition() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object"}}});
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "boats.example.com"},
            "spec": {"group": "example.com", "names": {"plural": "boats"}, "versions": [
                {"name": "v1", "served": true, "schema": {"openAPIV3Schema": schema}},
                {"name": "v2", "subresources": {"status": {}}},
            ]},
            "status": {"acceptedNames": {"plural": "boats"}},
        });
        let json = Bytes::from(definition.to_string());
        let stored = StoredDefinition::read(&json).expect("a definition");
        assert_eq!(stored.schemas, [Bytes::from(schema.to_string()), Bytes::new()]);
        assert!(json.as_ptr_range().contains(&stored.schemas[0].as_ptr()));
        let mut expected = definition;
        expected["spec"]["versions"][0].as_object_mut().expect("a version").remove("schema");
        assert_eq!(stored.definition["spec"], expected["spec"]);
        assert_eq!(stored.definition["status"], expected["status"]);
        assert!(StoredDefinition::read(&Bytes::from("{}")).is_err());
    }
}
