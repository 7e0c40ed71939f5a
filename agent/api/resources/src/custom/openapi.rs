//! The OpenAPI schema of a custom resource: the schema from the CRD, with `apiVersion`, `kind` and
//! `metadata`.

use serde_json::{Value, json};

use crate::KindDescriptor;

const OBJECT_META_REF: &str = "#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Returns the name of a kind's schema in OpenAPI documents, such as `com.example.v1.Toy`.
pub(crate) fn openapi_schema_name(kind: &KindDescriptor) -> String {
    let mut parts: Vec<&str> = kind.group.split('.').rev().collect();
    parts.extend([kind.version.as_ref(), kind.kind.as_ref()]);
    parts.join(".")
}

/// Builds the OpenAPI schema of a custom kind from `crd_schema`, the schema in its CRD.
pub(crate) fn build_openapi_schema(kind: &KindDescriptor, crd_schema: Value) -> Value {
    let mut schema = if crd_schema.is_object() { crd_schema } else { json!({"type": "object"}) };
    if !schema["properties"].is_object() {
        schema["properties"] = json!({});
    }
    schema["properties"]["apiVersion"] = json!({"type": "string",
        "description": "The group and version that this object is written in."});
    schema["properties"]["kind"] = json!({"type": "string", "description": "What this object is."});
    schema["properties"]["metadata"] = json!({"allOf": [{"$ref": OBJECT_META_REF}], "default": {},
        "description": "Standard object's metadata."});
    schema["x-kubernetes-group-version-kind"] =
        json!([{"group": kind.group, "version": kind.version, "kind": kind.kind}]);
    schema
}
