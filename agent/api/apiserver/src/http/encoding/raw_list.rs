//! Encodes lists from the stored JSON of their objects, and parses as little of it as possible.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use http::{Response, StatusCode};
use resources::KindDescriptor;
use resources::encoding::object_text::write_without_type_meta;
use resources::encoding::{protobuf, yaml};
use resources::table::{IncludeObject, META_API_VERSION, RowEncoder};
use serde_json::Value;
use store::KvRecord;
use sys::unix_now;

use crate::http::encoding::body_chunks::{GzipChunks, body_from_chunks};
use crate::http::encoding::response_format::{
    GZIP_THRESHOLD_BYTES, ObjectView, PROTOBUF_MEDIA_TYPE, ResponseEncoding, ResponseFormat, empty_response,
    set_gzip_headers,
};
use crate::http::encoding::unread_responses::end_when_unread;
use crate::object::str_at;
use crate::processing_budget::{MAX_BYTES_WITHOUT_YIELD, ProcessingBudget};
use crate::status::{Result, Status};
use crate::storage::{decode_record, is_stored_as_served, write_metadata_json, write_partial_object};

/// A list that is encoded in chunks while the client reads it, so a slow client costs little memory.
pub(in crate::http) struct RawList {
    records: std::vec::IntoIter<KvRecord>,
    items: ItemEncoder,
    encoding: ResponseEncoding,
    header: Vec<u8>,
    /// `None` after the last chunk.
    trailer: Option<Vec<u8>>,
    /// A comma is needed before the next item.
    needs_comma: bool,
}

impl RawList {
    /// Maximum size of a chunk in bytes. Its last object may exceed this.
    const CHUNK_BYTES: usize = 64 << 10;
    /// Maximum size of the encoded items that are kept while the total size is computed. Later items are
    /// encoded twice.
    const MAX_BUFFERED_BYTES: usize = 256 << 10;

    /// `metadata` is that of the list. An empty list must be compact JSON or protobuf.
    pub async fn new(
        kind: &Arc<KindDescriptor>,
        records: Vec<KvRecord>,
        metadata: Value,
        format: &ResponseFormat,
    ) -> Result<Self> {
        let empty_list = format.convert_list(kind, Vec::new(), metadata);
        let mut items = ItemEncoder::new(kind, format)?;
        let (header, trailer, buffered_count) = match items.encoding {
            ItemEncoding::Protobuf(encoder) => {
                let (size, buffered_count, mut buffered_items) = items.measure_items(&records).await?;
                let (api_version, list_kind) =
                    (str_at(&empty_list, "/apiVersion"), str_at(&empty_list, "/kind"));
                let header = encoder.encode_header(api_version, list_kind, &empty_list["metadata"], size);
                let mut header = header.map_err(Status::internal_error)?;
                header.append(&mut buffered_items);
                (header, Vec::new(), buffered_count)
            }
            _ => {
                let (header, trailer) = split_empty_list(&empty_list, format)?;
                (header.into(), trailer.into(), 0)
            }
        };
        let mut records = records.into_iter();
        records.by_ref().take(buffered_count).for_each(drop);
        Ok(Self {
            records,
            items,
            encoding: format.encoding,
            header,
            trailer: Some(trailer),
            needs_comma: false,
        })
    }

    /// Returns a response that encodes the list while the client reads it.
    pub async fn into_response(mut self, format: &ResponseFormat) -> Result<Response<Body>> {
        let media_type = match format.encoding {
            ResponseEncoding::Protobuf => PROTOBUF_MEDIA_TYPE,
            ResponseEncoding::Yaml => "application/yaml",
            ResponseEncoding::Json | ResponseEncoding::Pretty => "application/json",
        };
        let mut response = empty_response(StatusCode::OK, media_type);
        // The size decides whether the response is compressed.
        let (mut first_chunks, mut size) = (Vec::new(), 0);
        while size <= GZIP_THRESHOLD_BYTES {
            let Some(chunk) = self.next() else { break };
            let chunk = chunk.map_err(Status::internal_error)?;
            size += chunk.len();
            first_chunks.push(chunk);
            if !self.is_finished() {
                tokio::task::yield_now().await;
            }
        }
        *response.body_mut() = if size <= GZIP_THRESHOLD_BYTES {
            Body::from(first_chunks.concat())
        } else {
            let chunks = first_chunks.into_iter().map(Ok).chain(self);
            end_when_unread(if format.gzip {
                set_gzip_headers(&mut response);
                body_from_chunks(GzipChunks::new(chunks))
            } else {
                body_from_chunks(chunks)
            })
        };
        Ok(response)
    }

    /// Whether the last chunk has been returned.
    fn is_finished(&self) -> bool {
        self.trailer.is_none()
    }
}

impl Iterator for RawList {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.trailer.as_ref()?;
        let mut chunk = std::mem::take(&mut self.header);
        let mut read_bytes = 0;
        // The rows of a Table are much smaller than their objects.
        while chunk.len() < Self::CHUNK_BYTES && read_bytes < MAX_BYTES_WITHOUT_YIELD {
            let Some(record) = self.records.next() else {
                chunk.append(&mut self.trailer.take()?);
                break;
            };
            read_bytes += record.value.len();
            if matches!(self.encoding, ResponseEncoding::Json | ResponseEncoding::Pretty) {
                chunk.extend(self.needs_comma.then_some(b','));
                self.needs_comma = true;
            }
            let start = chunk.len();
            let result = self.items.encode_item(&record, &mut chunk);
            if let Err(status) = result.and_then(|()| indent_item(self.encoding, &mut chunk, start)) {
                // The client notices the error because the end of the list is missing.
                self.trailer = None;
                return Some(Err(io::Error::other(status.message)));
            }
        }
        Some(Ok(chunk))
    }
}

/// Returns the text before and after the items of a list.
fn split_empty_list(empty_list: &Value, format: &ResponseFormat) -> Result<(String, String)> {
    let field = if format.view.is_table() { "rows" } else { "items" };
    let (empty_field, before_items, after_items) = match format.encoding {
        ResponseEncoding::Yaml => (format!("\n{field}: []\n"), format!("\n{field}:\n"), ""),
        ResponseEncoding::Pretty => (format!("\"{field}\": []"), format!("\"{field}\": ["), "\n  ]"),
        _ => (format!("\"{field}\":[]"), format!("\"{field}\":["), "]"),
    };
    let text = String::from_utf8(format.encode(empty_list)?.1).map_err(Status::internal_error)?;
    let parts = text.split_once(&empty_field);
    let (header, trailer) = parts.ok_or_else(|| Status::internal_error("cannot encode the list"))?;
    Ok((format!("{header}{before_items}"), format!("{after_items}{trailer}")))
}

/// Converts the compact JSON of the item that begins at `start`, if the list is indented JSON or YAML.
fn indent_item(encoding: ResponseEncoding, chunk: &mut Vec<u8>, start: usize) -> Result<()> {
    let item = || serde_json::from_slice::<Value>(&chunk[start..]).map_err(Status::internal_error);
    let text = match encoding {
        ResponseEncoding::Json | ResponseEncoding::Protobuf => return Ok(()),
        ResponseEncoding::Pretty => format!("\n{:#}", item()?).replace('\n', "\n    "),
        ResponseEncoding::Yaml => {
            yaml::write_document(&Value::Array(vec![item()?])).map_err(Status::internal_error)?
        }
    };
    chunk.truncate(start);
    chunk.extend_from_slice(text.as_bytes());
    Ok(())
}

enum ItemEncoding {
    Json,
    /// JSON without `apiVersion` and `kind`.
    UntypedJson,
    Protobuf(protobuf::ListEncoder),
    TableRow(RowEncoder),
}

struct ItemEncoder {
    kind: Arc<KindDescriptor>,
    /// The part of each object that the list includes.
    include_object: IncludeObject,
    encoding: ItemEncoding,
    format: ResponseFormat,
    /// The JSON of the last object. The buffer is reused.
    json: Vec<u8>,
    /// The fields of the last object that its row needed. Their memory is reused.
    row_fields: Value,
}

impl ItemEncoder {
    fn new(kind: &Arc<KindDescriptor>, format: &ResponseFormat) -> Result<Self> {
        let include_object = match format.view {
            ObjectView::Object => IncludeObject::Object,
            ObjectView::Metadata => IncludeObject::Metadata,
            ObjectView::Table(_) => format.include,
        };
        let encoding = if format.view.is_table() {
            ItemEncoding::TableRow(RowEncoder::new(kind, unix_now()))
        } else if format.encoding == ResponseEncoding::Protobuf {
            let encoder = match format.view {
                ObjectView::Metadata => {
                    protobuf::ListEncoder::for_kind(META_API_VERSION, "PartialObjectMetadata")
                }
                _ => protobuf::ListEncoder::for_kind(&kind.api_version(), &kind.kind),
            };
            let missing_message = || Status::internal_error("there is no message for these objects");
            ItemEncoding::Protobuf(encoder.ok_or_else(missing_message)?)
        } else if format.omits_type_of_items(kind) {
            ItemEncoding::UntypedJson
        } else {
            ItemEncoding::Json
        };
        let kind = Arc::clone(kind);
        Ok(Self {
            kind,
            include_object,
            encoding,
            format: *format,
            json: Vec::new(),
            row_fields: Value::Null,
        })
    }

    fn encode_item(&mut self, record: &KvRecord, out: &mut Vec<u8>) -> Result<()> {
        self.json.clear();
        let result = match &self.encoding {
            ItemEncoding::Json => {
                return write_object(&self.format, &self.kind, self.include_object, record, None, out);
            }
            ItemEncoding::UntypedJson => {
                write_object(&self.format, &self.kind, self.include_object, record, None, &mut self.json)?;
                let invalid_object =
                    || Status::internal_error(format!("cannot decode stored object {}", record.key));
                return write_without_type_meta(&self.json, out).ok_or_else(invalid_object);
            }
            ItemEncoding::Protobuf(encoder) => {
                write_object(&self.format, &self.kind, self.include_object, record, None, &mut self.json)?;
                encoder.encode_item(&self.json, out)
            }
            ItemEncoding::TableRow(encoder) => {
                let metadata = if is_stored_as_served(&self.kind) {
                    let metadata = encoder.parse_fields(&record.value, &mut self.row_fields);
                    metadata.map_err(Status::internal_error)?
                } else {
                    self.row_fields = decode_record(&self.kind, record)?;
                    None
                };
                write_object(
                    &self.format,
                    &self.kind,
                    self.include_object,
                    record,
                    metadata,
                    &mut self.json,
                )?;
                encoder.encode_row(&self.kind, &self.row_fields, &self.json, out)
            }
        };
        result.map_err(Status::internal_error)
    }

    /// Returns the total size of the encoded items, and the first ones up to `MAX_BUFFERED_BYTES` with their
    /// number.
    async fn measure_items(&mut self, records: &[KvRecord]) -> Result<(usize, usize, Vec<u8>)> {
        let (mut size, mut buffered_count, mut buffered_items) = (0, 0, Vec::new());
        let mut budget = ProcessingBudget::default();
        for (i, record) in records.iter().enumerate() {
            budget.consume(record.value.len()).await;
            let start = buffered_items.len();
            self.encode_item(record, &mut buffered_items)?;
            size += buffered_items.len() - start;
            if buffered_count == i && buffered_items.len() <= RawList::MAX_BUFFERED_BYTES {
                buffered_count += 1;
            } else {
                buffered_items.truncate(start);
            }
        }
        Ok((size, buffered_count, buffered_items))
    }
}

/// Appends a stored object, or a part of it, as JSON. `metadata` is its text if the caller knows it.
fn write_object(
    format: &ResponseFormat,
    kind: &KindDescriptor,
    include_object: IncludeObject,
    record: &KvRecord,
    metadata: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<()> {
    match (include_object, metadata) {
        (IncludeObject::None, _) => out.extend_from_slice(b"null"),
        (IncludeObject::Metadata, Some(metadata)) => {
            write_partial_object(metadata, record.mod_revision, out);
        }
        (IncludeObject::Metadata, None) => write_metadata_json(kind, record, record.mod_revision, out)?,
        (IncludeObject::Object, _) => format.write_record(kind, record, record.mod_revision, out)?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn chunks_of_a_table_are_limited_by_the_size_of_its_objects() {
        let kind = resources::find_builtin_by_resource("", "v1", "configmaps").unwrap();
        let object = json!({"data": {"a": "x".repeat(MAX_BYTES_WITHOUT_YIELD)}, "metadata": {"name": "a"}});
        let value = object.to_string().into();
        let record = KvRecord { key: "a".into(), value, create_revision: 1, mod_revision: 1 };
        let mut format = ResponseFormat::default_json();
        format.view = ObjectView::Table(META_API_VERSION);
        let list = RawList::new(kind, vec![record; 10], json!({}), &format).await.unwrap();
        let chunks = list.collect::<io::Result<Vec<_>>>().unwrap();
        assert_eq!(chunks.len(), 11, "one for each object, and the end");
        let table: Value = serde_json::from_slice(&chunks.concat()).unwrap();
        assert_eq!(table["rows"].as_array().unwrap().len(), 10);
    }

    #[tokio::test]
    async fn indented_lists_equal_those_of_decoded_objects() {
        let kind = resources::find_builtin_by_resource("", "v1", "configmaps").unwrap();
        let records = ["one\ntwo\n\n", "items: []", "yes"].map(|text| {
            let value = json!({"data": {"a": text}, "metadata": {"name": "a"}}).to_string().into();
            KvRecord { key: "a".into(), value, create_revision: 1, mod_revision: 1 }
        });
        for encoding in [ResponseEncoding::Pretty, ResponseEncoding::Yaml] {
            for view in [ObjectView::Object, ObjectView::Metadata, ObjectView::Table(META_API_VERSION)] {
                let format = ResponseFormat { view, encoding, ..ResponseFormat::default_json() };
                let metadata = json!({"resourceVersion": "1"});
                let list = RawList::new(kind, records.to_vec(), metadata.clone(), &format).await.unwrap();
                let text = list.collect::<io::Result<Vec<_>>>().unwrap().concat();
                let objects = records.iter().map(|record| decode_record(kind, record).unwrap()).collect();
                let (_, expected) = format.encode(&format.convert_list(kind, objects, metadata)).unwrap();
                assert_eq!(String::from_utf8(text), String::from_utf8(expected), "{encoding:?} {view:?}");
            }
        }
    }

    #[tokio::test]
    async fn tables_equal_those_of_decoded_objects() {
        let metadata =
            json!({"creationTimestamp": "1970-01-01T00:00:00Z", "labels": {"a": "\"}"}, "name": "a"});
        let container = json!({"ready": true, "state": {"running": {"startedAt": "1970-01-01T00:00:00Z"}}});
        let objects = [
            json!({"metadata": metadata, "spec": {"nodeName": "pi", "containers": [{"name": "b"}]},
                "status": {"phase": "Running", "containerStatuses": [container]}}),
            json!({"metadata": {"name": "b"}, "status": {"phase": "Failed", "reason": "Evicted"}}),
            json!({"metadata": {}}),
        ];
        let records: Vec<KvRecord> = (1..)
            .zip(&objects)
            .map(|(revision, object)| {
                let value = object.to_string().into();
                KvRecord { key: "a".into(), value, create_revision: 1, mod_revision: revision }
            })
            .collect();
        for (group, plural) in [("", "pods"), ("", "configmaps"), ("autoscaling", "horizontalpodautoscalers")]
        {
            let kind = resources::find_builtin_by_resource(group, "v1", plural).unwrap();
            for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
                let mut format = ResponseFormat::default_json();
                (format.view, format.include) = (ObjectView::Table(META_API_VERSION), include);
                let list = RawList::new(kind, records.clone(), json!({}), &format).await.unwrap();
                let chunks = list.collect::<io::Result<Vec<_>>>().unwrap();
                let decoded_objects = records.iter().map(|record| decode_record(kind, record).unwrap());
                assert_eq!(
                    serde_json::from_slice::<Value>(&chunks.concat()).unwrap(),
                    format.convert_list(kind, decoded_objects.collect(), json!({})),
                    "{plural}"
                );
            }
        }
    }
}
