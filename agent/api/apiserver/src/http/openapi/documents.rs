//! Writes the OpenAPI documents, v2 and v3. Their parts are built one by one, because a whole document as
//! `serde_json::Value` would need a hundred megabytes in a cluster with many custom kinds.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

use resources::KindDescriptor;
use resources::schema::openapi::{
    convert_schema_to_v2, custom_schema, gnostic, openapi_schemas, schema_name,
};
use serde_json::{Value, json};

use super::descriptions::{DescriptionsText, TypeDescriptions};
use super::lists::{list_meta_schema, list_schema};
use super::operations::{describe_v2_operation, describe_v3_operation, path_item, resource_paths};
use crate::http::discovery::{ServedKinds, kinds_of_version};
use crate::storage::review_descriptors;

/// Returns the kinds of a group version, including reviews.
pub fn kinds_with_reviews<'a>(
    kinds: ServedKinds<'a>,
    group: &str,
    version: &str,
) -> impl Iterator<Item = &'a KindDescriptor> {
    kinds_of_version(kinds, group, version).chain(kinds_of_version(review_descriptors(), group, version))
}

/// Writes the v3 document of a group version.
pub fn write_v3_document(
    group: &str,
    version: &str,
    kinds: ServedKinds<'_>,
    out: &mut impl Write,
) -> io::Result<()> {
    let kinds: Vec<&KindDescriptor> = kinds_with_reviews(kinds, group, version).collect();
    let mut entries = JsonEntries::default();
    out.write_all(b"{\"components\":{\"schemas\":{")?;
    visit_schemas(&kinds, |name, schema| entries.write(name, &schema, out))?;
    let info = json!({"title": "Kubernetes", "version": "v1.36"});
    write!(out, "}}}},\"info\":{info},\"openapi\":\"3.0.0\",\"paths\":{{")?;
    let mut entries = JsonEntries::default();
    for (path, (kind, scope)) in resource_paths(&kinds) {
        let item = path_item(kind, scope, |action| describe_v3_operation(kind, action));
        entries.write(&path, &item, out)?;
    }
    out.write_all(b"}}")
}

/// The encodings of the v2 document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum V2Encoding {
    Json,
    /// The only encoding that kubectl before 1.27 accepts.
    Protobuf,
}

/// Writes the first part of the v2 document, with all kinds that need no CustomResourceDefinition. Custom
/// kinds follow it.
pub fn write_v2_builtin_kinds(encoding: V2Encoding, version: &str, out: &mut impl Write) -> io::Result<()> {
    let kinds = [resources::builtin_kinds(), resources::computed_kinds(), review_descriptors()].concat();
    let kinds: Vec<&KindDescriptor> = kinds.iter().map(Arc::as_ref).collect();
    let info = json!({"title": "Kubernetes", "version": version});
    match encoding {
        V2Encoding::Json => write!(out, "{{\"swagger\":\"2.0\",\"info\":{info},\"paths\":{{")?,
        V2Encoding::Protobuf => out.write_all(&gnostic::encode_header(&info))?,
    }
    write_v2_paths(encoding, &kinds, out)?;
    if encoding == V2Encoding::Json {
        out.write_all(b"},\"definitions\":{")?;
    }
    let mut entries = JsonEntries::default();
    visit_schemas(&kinds, |name, schema| {
        write_v2_definition(encoding, name, &convert_schema_to_v2(&schema), &mut entries, out)
    })
}

/// Writes the last part of the v2 document.
pub fn write_v2_custom_kinds(
    encoding: V2Encoding,
    kinds: &[Arc<KindDescriptor>],
    out: &mut impl Write,
) -> io::Result<()> {
    let kinds: Vec<&KindDescriptor> = kinds.iter().map(Arc::as_ref).collect();
    if encoding == V2Encoding::Protobuf {
        write_v2_paths(encoding, &kinds, out)?;
    }
    let mut entries = JsonEntries { has_entries: true };
    let text = DescriptionsText::unpack();
    let descriptions = text.types();
    for (name, kind) in custom_kinds_by_schema(&kinds) {
        let schema = convert_custom_schema_to_v2(&described_custom_schema(kind, &descriptions));
        write_v2_definition(encoding, &name, &schema, &mut entries, out)?;
        if let Some((name, schema)) = list_schema(kind) {
            write_v2_definition(encoding, &name, &convert_schema_to_v2(&schema), &mut entries, out)?;
        }
    }
    if encoding == V2Encoding::Json { out.write_all(b"}}") } else { Ok(()) }
}

fn described_custom_schema(kind: &KindDescriptor, descriptions: &TypeDescriptions<'_>) -> Value {
    let mut schema = custom_schema(kind).unwrap_or_default();
    descriptions.add_to_custom_schema(&mut schema);
    schema
}

/// As upstream, a kind that allows any field is only described as an object, so that no client rejects a field.
fn convert_custom_schema_to_v2(schema: &Value) -> Value {
    const KINDS_EXTENSION: &str = "x-kubernetes-group-version-kind";
    if schema["x-kubernetes-preserve-unknown-fields"] == true {
        return json!({"type": "object", KINDS_EXTENSION: schema[KINDS_EXTENSION]});
    }
    convert_schema_to_v2(schema)
}

fn write_v2_paths(encoding: V2Encoding, kinds: &[&KindDescriptor], out: &mut impl Write) -> io::Result<()> {
    let mut entries = JsonEntries::default();
    for (path, (kind, scope)) in resource_paths(kinds) {
        let item = path_item(kind, scope, |action| describe_v2_operation(kind, action));
        match encoding {
            V2Encoding::Json => entries.write(&path, &item, out)?,
            V2Encoding::Protobuf => out.write_all(&gnostic::encode_path(&path, &item))?,
        }
    }
    Ok(())
}

fn write_v2_definition(
    encoding: V2Encoding,
    name: &str,
    schema: &Value,
    entries: &mut JsonEntries,
    out: &mut impl Write,
) -> io::Result<()> {
    match encoding {
        V2Encoding::Json => entries.write(name, schema, out),
        V2Encoding::Protobuf => out.write_all(&gnostic::encode_definition(name, schema)),
    }
}

/// Writes the fields of a JSON object one by one.
#[derive(Default)]
struct JsonEntries {
    has_entries: bool,
}

impl JsonEntries {
    fn write(&mut self, name: &str, value: &Value, out: &mut impl Write) -> io::Result<()> {
        if std::mem::replace(&mut self.has_entries, true) {
            out.write_all(b",")?;
        }
        serde_json::to_writer(&mut *out, name)?;
        out.write_all(b":")?;
        Ok(serde_json::to_writer(out, value)?)
    }
}

/// Calls `visit` with the schemas of these kinds, of their lists, and of all types that they refer to.
fn visit_schemas(
    kinds: &[&KindDescriptor],
    mut visit: impl FnMut(&str, Value) -> io::Result<()>,
) -> io::Result<()> {
    let custom_kinds = custom_kinds_by_schema(kinds);
    let mut schemas = openapi_schemas(kinds.iter().copied());
    schemas.extend(custom_kinds.keys().map(|name| (name.clone(), Value::Null)));
    let text = DescriptionsText::unpack();
    let descriptions = text.types();
    for (name, mut schema) in schemas {
        match custom_kinds.get(&name) {
            Some(kind) => schema = described_custom_schema(kind, &descriptions),
            None => descriptions.add_to_schema(&name, &mut schema),
        }
        if let Some(fields) = schema.as_object_mut() {
            fields.retain(|name, value| name != "properties" || *value != json!({}));
        }
        visit(&name, schema)?;
    }
    for (name, schema) in kinds.iter().filter_map(|kind| list_schema(kind)).chain([list_meta_schema()]) {
        visit(&name, schema)?;
    }
    Ok(())
}

/// Returns the custom kinds by the name of their schema.
fn custom_kinds_by_schema<'k>(kinds: &[&'k KindDescriptor]) -> BTreeMap<String, &'k KindDescriptor> {
    let custom_kinds = kinds.iter().filter(|kind| kind.custom_version().is_some());
    custom_kinds.filter_map(|kind| Some((schema_name(kind)?, *kind))).collect()
}
