//! The stored form of objects: their keys, and their JSON without `resourceVersion`.

use std::io::Write;

use bytes::Bytes;
use memchr::memmem::Finder;
use resources::KindDescriptor;
use resources::encoding::object_text::{metadata_offset, metadata_text, without_managed_fields};
use resources::table::{META_API_VERSION, to_partial_object_metadata};
use serde_json::Value;
use store::{KvRecord, Revision};

use crate::object::{metadata_mut, set_resource_version};
use crate::status::{Result, Status};

/// The first bytes of a value that could not be decrypted.
const ENCRYPTED_VALUE_PREFIX: &[u8] = b"bramble:encrypted:";
/// Maximum number of bytes that `resourceVersion` adds to a stored object.
pub(crate) const RESOURCE_VERSION_OVERHEAD: usize = 64;

pub(crate) fn storage_key(kind: &KindDescriptor, namespace: Option<&str>, name: &str) -> String {
    let mut key = storage_prefix(kind, namespace);
    key.push_str(name);
    key
}

/// Returns the storage key of a CertificateSigningRequest. The signer needs the revision at which a request was
/// created, which the API does not serve.
pub fn csr_storage_key(name: &str) -> String {
    storage_key(&KindDescriptor::from(&resources::CERTIFICATE_SIGNING_REQUEST), None, name)
}

/// Returns the prefix that the storage keys of a collection share.
pub(crate) fn storage_prefix(kind: &KindDescriptor, namespace: Option<&str>) -> String {
    let group = match kind.storage_group() {
        "" => "core",
        group => group,
    };
    match namespace {
        Some(namespace) => format!("/registry/{group}/{}/{namespace}/", kind.plural),
        None => format!("/registry/{group}/{}/", kind.plural),
    }
}

/// Decodes a stored object and sets its `resourceVersion`.
pub(crate) fn decode_record(kind: &KindDescriptor, record: &KvRecord) -> Result<Value> {
    decode_record_at(kind, record, record.mod_revision)
}

/// Same as `decode_record`, for decisions of the server itself. They do not depend on `managedFields`, which take
/// as long to parse as the rest of an object.
pub(crate) fn decode_without_managed_fields(kind: &KindDescriptor, mut record: KvRecord) -> Result<Value> {
    if let Some(value) = without_managed_fields(&record.value) {
        record.value = value.into();
    }
    decode_record(kind, &record)
}

/// Same as `decode_record`, with a different revision: a deletion is newer than the deleted record.
pub(crate) fn decode_record_at(
    kind: &KindDescriptor,
    record: &KvRecord,
    revision: Revision,
) -> Result<Value> {
    let mut object: Value = serde_json::from_slice(&record.value).map_err(|error| {
        let reason = if record.value.starts_with(ENCRYPTED_VALUE_PREFIX) {
            "it cannot be decrypted. The log of the agent on the leader names the reason".to_owned()
        } else {
            error.to_string()
        };
        Status::internal_error(format!("cannot decode stored object {}: {reason}", record.key))
    })?;
    kind.convert_from_storage(&mut object);
    set_resource_version(&mut object, revision);
    Ok(object)
}

/// Returns a search for a complete string in stored objects.
pub(crate) fn json_string_finder(text: &str) -> Finder<'static> {
    Finder::new(&Value::from(text).to_string()).into_owned()
}

/// Whether the stored JSON of this kind is the served JSON except for `resourceVersion`.
pub(crate) fn is_stored_as_served(kind: &KindDescriptor) -> bool {
    kind.storage_api_version().is_none()
}

/// Appends a stored object as JSON with its `resourceVersion`. Avoids parsing it if possible.
pub(crate) fn write_record_json(
    kind: &KindDescriptor,
    record: &KvRecord,
    revision: Revision,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    if is_stored_as_served(kind) && append_with_resource_version(record, revision, out).is_some() {
        return Ok(());
    }
    out.truncate(start);
    serde_json::to_writer(out, &decode_record_at(kind, record, revision)?).map_err(Status::internal_error)
}

/// Appends the `PartialObjectMetadata` of a stored object as JSON. Parses the object only if its metadata is
/// stored in a different form.
pub(crate) fn write_metadata_json(
    kind: &KindDescriptor,
    record: &KvRecord,
    revision: Revision,
    out: &mut Vec<u8>,
) -> Result<()> {
    // All versions of a custom kind have the same metadata.
    let is_metadata_as_served = is_stored_as_served(kind) || kind.custom_version().is_some();
    if is_metadata_as_served && let Some(metadata) = metadata_text(&record.value) {
        write_partial_object(metadata.as_bytes(), revision, out);
        return Ok(());
    }
    let object = to_partial_object_metadata(decode_record_at(kind, record, revision)?);
    serde_json::to_writer(out, &object).map_err(Status::internal_error)
}

/// Appends a `PartialObjectMetadata` with the stored `metadata` of an object, which is a JSON object, too.
pub(crate) fn write_partial_object(metadata: &[u8], revision: Revision, out: &mut Vec<u8>) {
    let fields = metadata.get(1..).unwrap_or_default();
    let separator = if fields == b"}" { "" } else { "," };
    let start = format!(
        "{{\"apiVersion\":\"{META_API_VERSION}\",\"kind\":\"PartialObjectMetadata\",\
         \"metadata\":{{\"resourceVersion\":\"{revision}\"{separator}"
    );
    out.extend_from_slice(start.as_bytes());
    out.extend_from_slice(fields);
    out.push(b'}');
}

/// Appends the stored JSON and inserts `resourceVersion`. Returns `None` if `metadata` is not found.
fn append_with_resource_version(record: &KvRecord, revision: Revision, out: &mut Vec<u8>) -> Option<()> {
    let (bytes_before, bytes_after) = record.value.split_at_checked(metadata_offset(&record.value)?)?;
    out.extend_from_slice(bytes_before);
    write!(out, "\"resourceVersion\":\"{revision}\"").ok()?;
    out.extend((bytes_after.first() != Some(&b'}')).then_some(b','));
    out.extend_from_slice(bytes_after);
    Some(())
}

/// Encodes an object for the store. Removes its `resourceVersion`, because the store knows the revision.
pub(crate) fn encode_object(kind: &KindDescriptor, object: &mut Value) -> Result<Bytes> {
    metadata_mut(object).remove("resourceVersion");
    let bytes = if is_stored_as_served(kind) {
        serde_json::to_vec(object)
    } else {
        let mut stored_object = object.clone();
        kind.convert_to_storage(&mut stored_object);
        serde_json::to_vec(&stored_object)
    };
    bytes.map(Bytes::from).map_err(Status::internal_error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn csr_storage_key_has_group_and_plural_but_no_namespace() {
        assert_eq!(csr_storage_key("a"), "/registry/certificates.k8s.io/certificatesigningrequests/a");
    }

    #[test]
    fn error_tells_that_a_value_is_encrypted() {
        let kind = resources::find_builtin_by_resource("", "v1", "secrets").unwrap();
        let record = KvRecord {
            key: "/registry/core/secrets/default/db".into(),
            value: Bytes::from_static(b"bramble:encrypted:1:ab12:..."),
            create_revision: 1,
            mod_revision: 1,
        };
        let error = decode_record(kind, &record).unwrap_err().message;
        assert!(error.contains("default/db: it cannot be decrypted"), "{error}");
    }

    #[test]
    fn resource_version_is_inserted_in_top_level_metadata() {
        let object_with_nested_metadata = json!({"apiVersion": "v1", "data": {"metadata": {"a": "\\\"metadata\":{"}}, "kind": "X",
            "metadata": {"name": "a"}, "z": {"metadata": {}}});
        let object_with_empty_metadata = json!({"metadata": {}});
        for object in [object_with_nested_metadata, object_with_empty_metadata] {
            let value = Bytes::from(object.to_string());
            let record = KvRecord { key: "k".into(), value, create_revision: 1, mod_revision: 7 };
            let mut out = Vec::new();
            append_with_resource_version(&record, 8, &mut out).unwrap();
            let mut expected = object;
            set_resource_version(&mut expected, 8);
            assert_eq!(serde_json::from_slice::<Value>(&out).unwrap(), expected);
            let kind = resources::find_builtin_by_resource("", "v1", "configmaps").unwrap();
            out.clear();
            write_metadata_json(kind, &record, 8, &mut out).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&out).unwrap(), to_partial_object_metadata(expected));
        }
    }
}
