//! The rules of a custom kind in one API version.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::OnceLock;

use bytes::Bytes;
use serde_json::Value;

use super::printer_columns::{PrinterColumn, read_printer_columns};
use super::validation_rules::ValidationRules;
use super::{prune, validate};
use crate::apply::MergeSchema;
use crate::describe::subresource::{CowStr, ScalePaths};
use crate::encoding::json::{JsonObject, array_at, bool_at, object_at, str_at};
use crate::schema::StructuralSchema;
use crate::validation::normalization::{SchemaViolations, normalize_metadata};
use crate::validation::status_causes::{StatusCauses, invalid_value, validate_with_ratcheting};
use crate::validation::{metadata, names};

/// A version of a custom kind, with its schema and its other settings in the CRD.
pub struct CustomResourceVersion {
    /// The `openAPIV3Schema` in the CRD as JSON.
    schema_json: Bytes,
    /// The schema in the form in which objects are checked. It is compiled on first use, because most kinds
    /// of a cluster are only listed, and a schema can need some megabytes.
    compiled_schema: OnceLock<CompiledSchema>,
    schema_hash: OnceLock<u64>,
    /// The version that objects are stored in.
    pub(crate) storage_version: String,
    /// `spec.conversion.webhook`, which converts objects between versions. Without it, only `apiVersion`
    /// differs.
    pub conversion_webhook: Option<Value>,
    pub(crate) columns: Vec<PrinterColumn>,
    pub(crate) scale_paths: Option<ScalePaths>,
    pub(super) has_status: bool,
    /// The CRD is being deleted, so no objects may be created.
    pub is_terminating: bool,
}

struct CompiledSchema {
    schema: StructuralSchema,
    validation_rules: Option<ValidationRules>,
}

impl CustomResourceVersion {
    /// Reads a version in the `spec.versions` of a CRD. `schema_json` is its `openAPIV3Schema`.
    pub(super) fn from_definition(definition: &Value, version: &Value, schema_json: Bytes) -> Self {
        let storage_version = array_at(definition, "/spec/versions").iter().find(|v| bool_at(v, "/storage"));
        Self {
            schema_json,
            compiled_schema: OnceLock::new(),
            schema_hash: OnceLock::new(),
            storage_version: storage_version.map_or("", |v| str_at(v, "/name")).to_owned(),
            conversion_webhook: (str_at(definition, "/spec/conversion/strategy") == "Webhook")
                .then(|| definition["spec"]["conversion"]["webhook"].clone()),
            columns: read_printer_columns(version),
            scale_paths: object_at(version, "/subresources/scale").map(read_scale_paths),
            has_status: object_at(version, "/subresources/status").is_some(),
            is_terminating: !str_at(definition, "/metadata/deletionTimestamp").is_empty(),
        }
    }

    fn compiled_schema(&self) -> &CompiledSchema {
        self.compiled_schema.get_or_init(|| {
            let openapi_schema = self.openapi_schema();
            let schema = StructuralSchema::from_json(&openapi_schema);
            CompiledSchema {
                validation_rules: ValidationRules::compile_root(&schema, &openapi_schema),
                schema,
            }
        })
    }

    fn schema(&self) -> &StructuralSchema {
        &self.compiled_schema().schema
    }

    /// Removes fields that the schema does not declare. Returns their paths, and the errors in the metadata.
    pub(crate) fn prune_unknown_fields(&self, object: &mut Value) -> SchemaViolations {
        let mut violations = normalize_metadata(object, &[]);
        prune::prune_object(self.schema(), object, &mut violations.unknown_fields);
        violations
    }

    pub(crate) fn apply_defaults(&self, object: &mut Value) {
        self.schema().apply_defaults(object);
    }

    /// Adapts a stored object to the current schema, which can have changed since the object was written.
    pub(crate) fn adapt_stored_object(&self, object: &mut Value) {
        prune::prune_stored(self.schema(), object);
        self.schema().apply_defaults(object);
    }

    /// Returns all validation errors of an object. Rules in CEL are only evaluated if there are no other
    /// errors.
    pub(crate) fn validate_object(&self, new: &Value, old: Option<&Value>) -> StatusCauses {
        let mut causes = validate_with_ratcheting(new, old, |new, old| {
            metadata::validate_metadata(new, old, names::validate_dns_subdomain)
        });
        causes.extend(validate::validate_object(self.schema(), new, old));
        if causes.is_empty() {
            causes = validate_with_ratcheting(new, old, |object, _| self.validate_replicas(object));
        }
        match &self.compiled_schema().validation_rules {
            Some(rules) if causes.is_empty() => rules.evaluate(self.schema(), new, old),
            _ => causes,
        }
    }

    /// Validates the fields that the subresource `scale` serves as 32-bit numbers.
    fn validate_replicas(&self, object: &Value) -> StatusCauses {
        let pointers =
            self.scale_paths.iter().flat_map(|paths| [&paths.spec_replicas, &paths.status_replicas]);
        let is_valid = |value: &Value| value.as_u64().is_some_and(|count| i32::try_from(count).is_ok());
        pointers
            .filter_map(|pointer| {
                let value = object.pointer(pointer).filter(|value| !value.is_null() && !is_valid(value))?;
                Some(invalid_value(
                    pointer.replace('/', "."),
                    value.clone(),
                    "should be a non-negative integer",
                ))
            })
            .collect()
    }

    /// Whether a change increments `metadata.generation`: anything except metadata and status differs.
    pub(crate) fn changes_generation(&self, old: &Value, new: &Value) -> bool {
        let spec_fields = |object: &Value| {
            let mut fields = object.as_object().cloned().unwrap_or_default();
            for name in ["metadata", "apiVersion", "kind"] {
                fields.remove(name);
            }
            if self.has_status {
                fields.remove("status");
            }
            fields
        };
        spec_fields(old) != spec_fields(new)
    }

    /// Returns the schema for server-side apply.
    pub(crate) fn merge_schema(&self) -> MergeSchema<'_> {
        MergeSchema::for_custom_resource(self.schema())
    }

    /// Parses the `openAPIV3Schema` in the CRD.
    pub fn openapi_schema(&self) -> Value {
        serde_json::from_slice(&self.schema_json).unwrap_or_default()
    }

    /// Returns a hash of the `openAPIV3Schema` in the CRD.
    pub fn openapi_schema_hash(&self) -> u64 {
        *self.schema_hash.get_or_init(|| {
            let mut hasher = DefaultHasher::new();
            self.schema_json.hash(&mut hasher);
            hasher.finish()
        })
    }
}

fn read_scale_paths(scale: &JsonObject) -> ScalePaths {
    let path = |name: &str| scale.get(name).and_then(Value::as_str).unwrap_or_default();
    ScalePaths {
        spec_replicas: to_json_pointer(path("specReplicasPath")),
        status_replicas: to_json_pointer(path("statusReplicasPath")),
        label_selector: Some(path("labelSelectorPath")).filter(|path| !path.is_empty()).map(to_json_pointer),
    }
}

/// Converts a simple path such as `.spec.replicas` to a JSON pointer.
pub(super) fn to_json_pointer(path: &str) -> CowStr {
    CowStr::Owned(path.replace('~', "~0").replace('/', "~1").replace('.', "/"))
}
