//! Serves OpenAPI v2 and v3. Documents are built one at a time, because each build needs much memory, and are
//! cached as gzip.

mod descriptions;
mod documents;
mod lists;
mod operations;

use super::discovery::{ServedKinds, group_versions, kinds_of_version};
use super::encoding::body_chunks::{ReaderChunks, body_from_chunks};
use super::encoding::response_format::header_str;
use crate::status::{Result, Status};
use axum::body::Body;
use bytes::{Buf, Bytes};
use documents::{V2Encoding, kinds_with_reviews};
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use operations::group_version_path;
use resources::KindDescriptor;
use resources::schema::openapi;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufWriter};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// Media type of OpenAPI v2 as protobuf, the only one that kubectl before 1.27 accepts.
const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// How long a document stays cached. Documents are slow to build, but too large to keep forever.
const DOCUMENT_CACHE_TTL: Duration = Duration::from_secs(300);

/// Builds OpenAPI documents and caches them.
#[derive(Clone, Default)]
pub(super) struct OpenApiDocuments {
    /// By an internal name. Never locked for long, because async tasks also wait for it.
    cache: Arc<Mutex<DocumentCache>>,
    /// Locked during a build, which can take seconds.
    build: Arc<Mutex<()>>,
}

type DocumentCache = BTreeMap<String, CachedDocument>;

struct CachedDocument {
    /// A hash of the custom kinds in the document.
    kinds_hash: u64,
    gzip: Bytes,
}

type GzipWriter = BufWriter<GzEncoder<Vec<u8>>>;

impl OpenApiDocuments {
    /// Returns the cached document of this name if it has the same kinds, or else builds it. Blocks while the
    /// document is built.
    fn get_or_build(
        &self,
        name: &str,
        kinds_hash: u64,
        write: impl FnOnce(&mut GzipWriter) -> io::Result<()>,
    ) -> Result<Bytes> {
        if let Some(gzip) = self.get_cached(name, kinds_hash) {
            return Ok(gzip);
        }
        let _build = self.build.lock();
        // Another request may have built the document in the meantime.
        if let Some(gzip) = self.get_cached(name, kinds_hash) {
            return Ok(gzip);
        }
        let gzip = compress_document(write)?;
        let document = CachedDocument { kinds_hash, gzip: gzip.clone() };
        self.cache.lock().insert(name.to_owned(), document);
        let (cache, name) = (Arc::downgrade(&self.cache), name.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(DOCUMENT_CACHE_TTL).await;
            if let Some(cache) = cache.upgrade() {
                cache.lock().remove(&name);
            }
        });
        Ok(gzip)
    }

    fn get_cached(&self, name: &str, kinds_hash: u64) -> Option<Bytes> {
        let cache = self.cache.lock();
        cache
            .get(name)
            .filter(|document| document.kinds_hash == kinds_hash)
            .map(|document| document.gzip.clone())
    }

    /// Answers `/openapi/v2` as JSON or protobuf.
    pub async fn v2_response(
        &self,
        headers: &HeaderMap,
        version: &str,
        kinds: Vec<Arc<KindDescriptor>>,
    ) -> Result<Response<Body>> {
        let is_protobuf = header_str(headers, header::ACCEPT).contains("proto-openapi.spec.v2");
        let (media_type, encoding) = if is_protobuf {
            (OPENAPI_V2_PROTOBUF, V2Encoding::Protobuf)
        } else {
            ("application/json", V2Encoding::Json)
        };
        let (cache, version) = (self.clone(), version.to_owned());
        let build = move || cache.build_v2_document(encoding, &version, kinds);
        let document = tokio::task::spawn_blocking(build).await.map_err(Status::internal_error)??;
        respond_with_document(headers, media_type, document)
    }

    /// The part with custom kinds follows the part with built-in ones. Gzip and both encodings allow this.
    fn build_v2_document(
        &self,
        encoding: V2Encoding,
        version: &str,
        mut kinds: Vec<Arc<KindDescriptor>>,
    ) -> Result<Bytes> {
        kinds.retain(|kind| kind.custom_version().is_some());
        let builtin_part = self.get_or_build(&format!("v2 {encoding:?}"), 0, |out| {
            documents::write_v2_builtin_kinds(encoding, version, out)
        })?;
        let kinds_hash = hash_custom_kinds(kinds.iter().map(Arc::as_ref));
        let custom_part = self.get_or_build(&format!("v2 {encoding:?} custom"), kinds_hash, |out| {
            documents::write_v2_custom_kinds(encoding, &kinds, out)
        })?;
        Ok([builtin_part, custom_part].concat().into())
    }

    /// Answers `/openapi/v3`: the URL of each group version's document, with a hash that changes with the
    /// document. The documents of aggregated API servers can change at any time, so they have no hash.
    pub fn v3_index(&self, version: &str, kinds: ServedKinds<'_>) -> Value {
        let entry = |(group, group_version): (&str, &str)| {
            let mut hasher = DefaultHasher::new();
            (version, descriptions::descriptions_hash(), openapi::schemas_hash(), group, group_version)
                .hash(&mut hasher);
            hash_custom_kinds(kinds_of_version(kinds, group, group_version)).hash(&mut hasher);
            let path = group_version_path(group, group_version);
            let mut url = format!("/openapi/v3/{path}");
            if kinds_of_version(kinds, group, group_version).all(|kind| kind.aggregated.is_none()) {
                url.push_str(&format!("?hash={:016X}", hasher.finish()));
            }
            (path, json!({"serverRelativeURL": url}))
        };
        json!({"paths": group_versions(kinds).into_iter().map(entry).collect::<Map<_, _>>()})
    }

    pub async fn v3_group_response(
        &self,
        headers: &HeaderMap,
        group: &str,
        version: &str,
        kinds: Vec<Arc<KindDescriptor>>,
    ) -> Result<Response<Body>> {
        if kinds_with_reviews(&kinds, group, version).next().is_none() {
            return Err(Status::unknown_resource());
        }
        let (cache, group, version) = (self.clone(), group.to_owned(), version.to_owned());
        let build = move || {
            let kinds_hash = hash_custom_kinds(kinds_of_version(&kinds, &group, &version));
            cache.get_or_build(&group_version_path(&group, &version), kinds_hash, |out| {
                documents::write_v3_document(&group, &version, &kinds, out)
            })
        };
        let document = tokio::task::spawn_blocking(build).await.map_err(Status::internal_error)??;
        respond_with_document(headers, "application/json", document)
    }
}

/// Returns a hash of what documents contain of the custom kinds among these.
fn hash_custom_kinds<'k>(kinds: impl Iterator<Item = &'k KindDescriptor>) -> u64 {
    let mut hasher = DefaultHasher::new();
    for kind in kinds {
        if let Some(version) = kind.custom_version() {
            let names = (&kind.group, &kind.version, &kind.kind, &kind.plural);
            (names, kind.namespaced, version.openapi_schema_hash()).hash(&mut hasher);
        }
    }
    hasher.finish()
}

fn compress_document(write: impl FnOnce(&mut GzipWriter) -> io::Result<()>) -> Result<Bytes> {
    let mut out = BufWriter::new(GzEncoder::new(Vec::new(), Compression::default()));
    write(&mut out).map_err(Status::internal_error)?;
    let encoder = out.into_inner().map_err(Status::internal_error)?;
    encoder.finish().map(Bytes::from).map_err(Status::internal_error)
}

/// Answers with a gzip document. Decompresses it for clients without gzip, and returns 304 if the client's
/// ETag matches.
fn respond_with_document(
    request_headers: &HeaderMap,
    media_type: &'static str,
    document: Bytes,
) -> Result<Response<Body>> {
    let mut hasher = DefaultHasher::new();
    document.hash(&mut hasher);
    let tag = format!("\"{:016X}\"", hasher.finish());
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(header::ETAG, HeaderValue::from_bytes(tag.as_bytes()).map_err(Status::internal_error)?);
    headers.insert(header::VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
    if header_str(request_headers, header::IF_NONE_MATCH) == tag {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    if header_str(request_headers, header::ACCEPT_ENCODING).contains("gzip") {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        *response.body_mut() = Body::from(document);
        return Ok(response);
    }
    *response.body_mut() = body_from_chunks(ReaderChunks(MultiGzDecoder::new(document.reader())));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn cached_documents_are_available_during_a_build() {
        let documents = OpenApiDocuments::default();
        let cached = documents.get_or_build("first", 0, |out| out.write_all(b"{}")).unwrap();
        let second = documents.get_or_build("second", 0, |out| {
            let first = documents.get_or_build("first", 0, |_| Err(io::Error::other("it is not cached")));
            assert_eq!(first.unwrap(), cached);
            out.write_all(b"[]")
        });
        assert_ne!(second.unwrap(), cached);
        let changed = documents.get_or_build("first", 1, |out| out.write_all(b"[]")).unwrap();
        assert_ne!(changed, cached, "other kinds");
    }
}
