//! Encodes responses in the format that the client accepts.

use std::borrow::Cow;
use std::io::Write;

use axum::body::Body;
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use resources::KindDescriptor;
use resources::encoding::protobuf;
use resources::encoding::zero_fields::{MissingZeroFields, with_zero_fields};
use resources::table::{IncludeObject, META_API_VERSION, build_table, to_partial_object_metadata};
use serde_json::{Value, json};
use store::{KvRecord, Revision};
use sys::unix_now;

use super::field_order::OrderedJson;
use super::zero_field_cache::insert_zero_fields;
use crate::object::{self};
use crate::request::{QueryParams, RequestContext};
use crate::status::{Result, Status};
use crate::storage::{
    RESOURCE_VERSION_OVERHEAD, decode_record, decode_record_at, is_stored_as_served, is_system_user,
    write_metadata_json, write_record_json,
};
use crate::verbs::{CreatedObject, ObjectChange};

/// Larger responses are compressed if the client accepts gzip.
pub(in crate::http) const GZIP_THRESHOLD_BYTES: usize = 128 * 1024;

/// Which part of an object a response contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum ObjectView {
    Object,
    /// A Table with this `apiVersion`. Both versions have the same fields.
    Table(&'static str),
    Metadata,
}

impl ObjectView {
    pub fn is_table(self) -> bool {
        matches!(self, Self::Table(_))
    }
}

const META_V1BETA1: &str = "meta.k8s.io/v1beta1";

pub(in crate::http) const PROTOBUF_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum ResponseEncoding {
    Json,
    /// JSON with line breaks, for people.
    Pretty,
    Yaml,
    Protobuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) struct ResponseFormat {
    pub view: ObjectView,
    pub encoding: ResponseEncoding,
    /// The part of each object that the rows of a Table include.
    pub include: IncludeObject,
    pub gzip: bool,
    /// Whether objects get the unset fields that Go always writes.
    pub has_zero_fields: bool,
}

impl ResponseFormat {
    /// Returns the default format: complete objects as compact JSON.
    pub fn default_json() -> Self {
        Self {
            view: ObjectView::Object,
            encoding: ResponseEncoding::Json,
            include: IncludeObject::Metadata,
            gzip: false,
            has_zero_fields: false,
        }
    }

    /// Reads the requested format from the headers and the query. `protobuf`: whether the response has a
    /// protobuf message.
    pub fn negotiate(headers: &HeaderMap, query: &QueryParams, protobuf: bool) -> Result<Self> {
        Self::negotiate_view_and_encoding(headers, query, protobuf, false)
    }

    /// Same as `negotiate` for responses that are not objects. They cannot be shown as metadata or as a
    /// Table.
    pub fn negotiate_encoding(headers: &HeaderMap, query: &QueryParams, protobuf: bool) -> Result<Self> {
        Self::negotiate_view_and_encoding(headers, query, protobuf, true)
    }

    fn negotiate_view_and_encoding(
        headers: &HeaderMap,
        query: &QueryParams,
        protobuf: bool,
        default_view_only: bool,
    ) -> Result<Self> {
        let (view, mut encoding) =
            parse_accept_header(header_str(headers, header::ACCEPT), protobuf, default_view_only)?;
        let agent = header_str(headers, header::USER_AGENT);
        let is_interactive_client =
            || ["curl", "Wget", "Mozilla/5.0"].iter().any(|name| agent.starts_with(name));
        let is_pretty =
            if query.get("pretty").is_some() { query.get_bool("pretty") } else { is_interactive_client() };
        if is_pretty && encoding == ResponseEncoding::Json {
            encoding = ResponseEncoding::Pretty;
        }
        Ok(Self {
            view,
            encoding,
            include: IncludeObject::parse(query.get("includeObject").unwrap_or_default()),
            gzip: header_str(headers, header::ACCEPT_ENCODING).split(',').any(|name| name.trim() == "gzip"),
            has_zero_fields: encoding != ResponseEncoding::Protobuf && view == ObjectView::Object,
        })
    }

    /// Reads the requested format for the objects of a request.
    pub fn negotiate_for_resource(context: &RequestContext, headers: &HeaderMap) -> Result<Self> {
        let kind = &context.target.kind;
        let has_message = header_str(headers, header::ACCEPT).contains(PROTOBUF_MEDIA_TYPE)
            && protobuf::has_message(&kind.api_version(), &kind.kind);
        let mut format = Self::negotiate(headers, &context.query, has_message)?;
        // Controllers and kubelets hash templates, and compare what they read with what they wrote.
        format.has_zero_fields &= !is_system_user(&context.user);
        Ok(format)
    }

    /// Appends a stored object as compact JSON, for a list or a watch.
    pub fn write_record(
        &self,
        kind: &KindDescriptor,
        record: &KvRecord,
        revision: Revision,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let start = out.len();
        write_record_json(kind, record, revision, out)?;
        if self.has_zero_fields {
            insert_zero_fields(kind, record, out, start);
        }
        Ok(())
    }

    fn served_object<'v>(&self, object: &'v Value) -> Cow<'v, Value> {
        if self.has_zero_fields { with_zero_fields(object) } else { Cow::Borrowed(object) }
    }

    /// Converts an object to this format. `columns`: whether a Table has its column definitions.
    pub fn convert_object(&self, kind: &KindDescriptor, object: Value, columns: bool) -> Value {
        match self.view {
            ObjectView::Object => object,
            ObjectView::Metadata => to_partial_object_metadata(object),
            ObjectView::Table(version) => {
                let meta = json!({"resourceVersion": object::str_at(&object, "/metadata/resourceVersion")});
                self.convert_to_table(kind, version, vec![object], meta, columns)
            }
        }
    }

    /// Whether the items of a list lack `apiVersion` and `kind`, as upstream's items of built-in kinds do.
    /// client-go clears both in single objects, so listed objects would otherwise differ from them.
    pub fn omits_type_of_items(&self, kind: &KindDescriptor) -> bool {
        self.view == ObjectView::Object && kind.custom_version().is_none()
    }

    /// Converts a list to this format.
    pub fn convert_list(&self, kind: &KindDescriptor, mut items: Vec<Value>, meta: Value) -> Value {
        if self.omits_type_of_items(kind) {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                item.remove("apiVersion");
                item.remove("kind");
            }
        }
        match self.view {
            ObjectView::Table(version) => self.convert_to_table(kind, version, items, meta, true),
            ObjectView::Object => json!({
                "kind": kind.list_kind, "apiVersion": kind.api_version(), "metadata": meta, "items": items,
            }),
            ObjectView::Metadata => {
                let items: Vec<Value> = items.into_iter().map(to_partial_object_metadata).collect();
                json!({"kind": "PartialObjectMetadataList", "apiVersion": META_API_VERSION, "metadata": meta, "items": items})
            }
        }
    }

    fn convert_to_table(
        &self,
        kind: &KindDescriptor,
        api_version: &str,
        items: Vec<Value>,
        meta: Value,
        columns: bool,
    ) -> Value {
        let mut table = build_table(kind, items, meta, self.include, unix_now(), columns);
        table["apiVersion"] = api_version.into();
        table
    }

    /// Whether complete objects are sent as compact JSON.
    fn is_default_json(&self) -> bool {
        self.view == ObjectView::Object && self.encoding == ResponseEncoding::Json
    }

    /// Whether responses are compact JSON or protobuf.
    pub fn is_compact(&self) -> bool {
        matches!(self.encoding, ResponseEncoding::Json | ResponseEncoding::Protobuf)
    }

    pub fn watch_media_type(&self) -> &'static str {
        match self.encoding {
            ResponseEncoding::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            _ => "application/json",
        }
    }

    /// Returns a response with a stored object.
    pub fn record_response(&self, kind: &KindDescriptor, record: &KvRecord) -> Result<Response<Body>> {
        if self.is_default_json() {
            return self.stored_json_response(StatusCode::OK, kind, record);
        }
        let object = decode_record(kind, record)?;
        Ok(self.value_response(StatusCode::OK, &self.convert_object(kind, object, true)))
    }

    /// Returns a response with a new object. Avoids encoding it a second time if possible.
    pub fn created_response(&self, kind: &KindDescriptor, created: CreatedObject) -> Result<Response<Body>> {
        match created.record {
            Some(record) if self.is_default_json() && is_stored_as_served(kind) => {
                self.stored_json_response(StatusCode::CREATED, kind, &record)
            }
            _ => {
                let object = self.convert_object(kind, created.object, true);
                Ok(self.value_response(StatusCode::CREATED, &object))
            }
        }
    }

    fn stored_json_response(
        &self,
        code: StatusCode,
        kind: &KindDescriptor,
        record: &KvRecord,
    ) -> Result<Response<Body>> {
        let mut bytes = Vec::with_capacity(record.value.len() + RESOURCE_VERSION_OVERHEAD);
        write_record_json(kind, record, record.mod_revision, &mut bytes)?;
        // The cache of `write_record` would fill with versions that no client reads again.
        if self.has_zero_fields {
            MissingZeroFields::find(&kind.api_version(), &kind.kind, &bytes).insert_into(&mut bytes, 0);
        }
        bytes.push(b'\n');
        let mut response = empty_response(code, "application/json");
        self.set_body(&mut response, bytes);
        Ok(response)
    }

    /// Encodes a watch event with a stored object. `columns`: whether a Table has its column definitions.
    pub fn encode_change(
        &self,
        kind: &KindDescriptor,
        change: &ObjectChange,
        columns: bool,
    ) -> Result<Bytes> {
        let &ObjectChange { event_type, ref record, revision } = change;
        if self.encoding != ResponseEncoding::Json || self.view.is_table() {
            let object = self.convert_object(kind, decode_record_at(kind, record, revision)?, columns);
            return self.encode_event(event_type, &self.served_object(&object));
        }
        let mut line = Vec::new();
        line.extend(format!("{{\"type\":{event_type:?},\"object\":").bytes());
        if self.view == ObjectView::Metadata {
            write_metadata_json(kind, record, revision, &mut line)?;
        } else {
            line.reserve_exact(record.value.len() + RESOURCE_VERSION_OVERHEAD);
            self.write_record(kind, record, revision, &mut line)?;
        }
        line.extend(b"}\n");
        Ok(line.into())
    }

    /// Encodes a watch event: a line of JSON, or a protobuf message after its length.
    pub fn encode_event(&self, event_type: &str, object: &Value) -> Result<Bytes> {
        if self.encoding == ResponseEncoding::Protobuf {
            let object_bytes = protobuf::encode_object(object).map_err(Status::internal_error)?;
            let object_bytes =
                object_bytes.ok_or_else(|| Status::internal_error("there is no message for this object"))?;
            return Ok(protobuf::encode_watch_event(event_type, &object_bytes).into());
        }
        let mut line = serde_json::to_vec(&json!({"type": event_type, "object": object}))
            .map_err(Status::internal_error)?;
        line.push(b'\n');
        Ok(line.into())
    }

    pub fn value_response(&self, code: StatusCode, value: &Value) -> Response<Body> {
        match self.encode(&self.served_object(value)) {
            Ok((media_type, bytes)) => {
                let mut response = empty_response(code, media_type);
                self.set_body(&mut response, bytes);
                response
            }
            Err(status) => status_response(&status, &Self::default_json()),
        }
    }

    /// Returns the media type and the encoded value.
    pub fn encode(&self, value: &Value) -> Result<(&'static str, Vec<u8>)> {
        let bytes = match self.encoding {
            ResponseEncoding::Yaml => {
                let text =
                    resources::encoding::yaml::write_document(value).map_err(Status::internal_error)?;
                return Ok(("application/yaml", text.into_bytes()));
            }
            ResponseEncoding::Protobuf => {
                match protobuf::encode_object(value).map_err(Status::internal_error)? {
                    Some(bytes) => return Ok((PROTOBUF_MEDIA_TYPE, bytes)),
                    None => serde_json::to_vec(value),
                }
            }
            ResponseEncoding::Pretty => serde_json::to_vec_pretty(&OrderedJson::new(value)),
            ResponseEncoding::Json => serde_json::to_vec(&OrderedJson::new(value)),
        };
        let mut bytes = bytes.map_err(Status::internal_error)?;
        bytes.push(b'\n');
        Ok(("application/json", bytes))
    }

    /// Sets the body. Compresses it if it is large and the client accepts gzip.
    pub fn set_body(&self, response: &mut Response<Body>, bytes: Vec<u8>) {
        let compressed_bytes =
            if self.gzip && bytes.len() > GZIP_THRESHOLD_BYTES { gzip_bytes(&bytes) } else { None };
        let bytes = match compressed_bytes {
            Some(compressed_bytes) => {
                set_gzip_headers(response);
                compressed_bytes
            }
            None => bytes,
        };
        *response.body_mut() = Body::from(Bytes::from(bytes));
    }
}

pub(in crate::http) fn empty_response(code: StatusCode, media_type: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

pub(in crate::http) fn set_gzip_headers(response: &mut Response<Body>) {
    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
}

fn gzip_bytes(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes).ok()?;
    encoder.finish().ok()
}

/// Builds the error response of a request. Remembers the requested format, because the request is consumed
/// before it fails.
pub(in crate::http) struct ErrorResponder {
    /// `None` if it has no query, which is usual.
    uri: Option<Uri>,
    headers: [Option<HeaderValue>; 2],
}

impl ErrorResponder {
    const HEADERS: [header::HeaderName; 2] = [header::ACCEPT, header::USER_AGENT];

    pub fn from_request<B>(request: &Request<B>) -> Self {
        let headers = Self::HEADERS.map(|name| request.headers().get(name).cloned());
        Self { uri: Some(request.uri()).filter(|uri| uri.query().is_some()).cloned(), headers }
    }

    pub fn error_response(self, status: &Status) -> Response<Body> {
        let header_pairs = Self::HEADERS.into_iter().zip(self.headers);
        let headers: HeaderMap = header_pairs.filter_map(|(name, value)| Some((name, value?))).collect();
        let query = self.uri.map_or_else(|| Ok(QueryParams::default()), |uri| QueryParams::from_uri(&uri));
        let format = query.and_then(|query| ResponseFormat::negotiate(&headers, &query, true));
        status_response(status, &format.unwrap_or_else(|_| ResponseFormat::default_json()))
    }
}

fn status_response(status: &Status, format: &ResponseFormat) -> Response<Body> {
    let mut response = format.value_response(status.code, &status.to_value());
    if let Some(seconds) = status.retry_after {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

pub(in crate::http) fn text_response(code: StatusCode, text: String) -> Response<Body> {
    empty_response(code, "text/plain; charset=utf-8").map(|_| Body::from(text))
}

/// Returns a header's text, or an empty string if it is missing.
pub(in crate::http) fn header_str(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default()
}

/// Selects the best supported media type in an `Accept` header. A Table has no protobuf message, but the
/// metadata of every object has one. `default_view_only`: the response cannot be shown as a Table or as
/// metadata.
fn parse_accept_header(
    accept: &str,
    protobuf: bool,
    default_view_only: bool,
) -> Result<(ObjectView, ResponseEncoding)> {
    if accept.trim().is_empty() {
        return Ok((ObjectView::Object, ResponseEncoding::Json));
    }
    let mut best: Option<(f32, (ObjectView, ResponseEncoding))> = None;
    for clause in accept.split(',') {
        let mut parts = clause.split(';').map(str::trim);
        let encoding = match parts.next().unwrap_or_default() {
            "application/json" | "application/*" | "*/*" => ResponseEncoding::Json,
            "application/yaml" => ResponseEncoding::Yaml,
            PROTOBUF_MEDIA_TYPE => ResponseEncoding::Protobuf,
            _ => continue,
        };
        let parameters: Vec<(&str, &str)> = parts.filter_map(|p| p.split_once('=')).collect();
        let get = |name: &str| parameters.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value);
        let view = match (get("as"), get("g"), get("v")) {
            ("", _, _) if encoding == ResponseEncoding::Protobuf && !protobuf => continue,
            ("", _, _) => ObjectView::Object,
            _ if default_view_only => continue,
            ("Table", _, _) if encoding == ResponseEncoding::Protobuf => continue,
            ("Table", "meta.k8s.io", "v1") => ObjectView::Table(META_API_VERSION),
            ("Table", "meta.k8s.io", "v1beta1") => ObjectView::Table(META_V1BETA1),
            ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io", "v1") => {
                ObjectView::Metadata
            }
            _ => continue,
        };
        let quality = get("q").parse().unwrap_or(1.0);
        if best.is_none_or(|(best_quality, _)| quality > best_quality) {
            let pretty = encoding == ResponseEncoding::Json && get("pretty") == "1";
            best = Some((quality, (view, if pretty { ResponseEncoding::Pretty } else { encoding })));
        }
    }
    let supported_types = "application/json, application/yaml, application/vnd.kubernetes.protobuf";
    best.map(|(_, best)| best).ok_or_else(|| Status::not_acceptable(supported_types))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_selects_view_and_encoding() {
        use ResponseEncoding::{Json, Pretty, Protobuf, Yaml};
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        let old_table = "application/json;as=Table;v=v1beta1;g=meta.k8s.io, application/json";
        let proto_table = "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1;g=meta.k8s.io";
        let proto = "application/vnd.kubernetes.protobuf,application/json";
        let proto_metadata = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
        for (accept, has_message, expected) in [
            (table, true, (ObjectView::Table(META_API_VERSION), Json)),
            (old_table, true, (ObjectView::Table(META_V1BETA1), Json)),
            (proto_table, true, (ObjectView::Table(META_API_VERSION), Json)),
            (proto, true, (ObjectView::Object, Protobuf)),
            (proto, false, (ObjectView::Object, Json)),
            (proto_metadata, false, (ObjectView::Metadata, Protobuf)),
            (
                "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
                true,
                (ObjectView::Metadata, Json),
            ),
            ("application/yaml", true, (ObjectView::Object, Yaml)),
            ("application/json;q=0.5, application/yaml", true, (ObjectView::Object, Yaml)),
            ("application/json;pretty=1", true, (ObjectView::Object, Pretty)),
            (
                "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
                true,
                (ObjectView::Object, Json),
            ),
            ("*/*", true, (ObjectView::Object, Json)),
            ("", true, (ObjectView::Object, Json)),
        ] {
            assert_eq!(parse_accept_header(accept, has_message, false).unwrap(), expected, "{accept}");
        }
        assert_eq!(parse_accept_header("text/html", true, false).unwrap_err().code, 406);
        assert_eq!(parse_accept_header(PROTOBUF_MEDIA_TYPE, false, false).unwrap_err().code, 406);
        assert_eq!(parse_accept_header(table, true, true).unwrap(), (ObjectView::Object, Json));
        assert_eq!(
            parse_accept_header("application/json;as=Table;v=v1;g=meta.k8s.io", true, true).unwrap_err().code,
            406
        );
    }
}
