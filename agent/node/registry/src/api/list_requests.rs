//! Lists repositories, tags, and the manifests that describe another one.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::header;
use http::request::Parts;
use serde_json::{Value, json};

use crate::api::blob_requests::to_header_value;
use crate::api::error::RegistryApiError;
use crate::api::pushed_manifest::{OCI_INDEX, PushedManifest};
use crate::api::router::{ImageRegistry, query_parameter};

impl ImageRegistry {
    pub(crate) async fn list_repositories(&self, parts: &Parts) -> Result<Response, RegistryApiError> {
        let names = self.catalog.repository_names().await?.into_iter().collect();
        let (names, next_page) = select_page(names, parts);
        paged_response(json!({"repositories": names}), next_page)
    }

    pub(crate) async fn list_tags(
        &self,
        repository: &str,
        parts: &Parts,
    ) -> Result<Response, RegistryApiError> {
        let tags = self.catalog.get(repository).await?.tags.into_keys().collect();
        let (tags, next_page) = select_page(tags, parts);
        paged_response(json!({"name": repository, "tags": tags}), next_page)
    }

    /// Lists signatures, bills of materials and other manifests whose subject is the one with this digest.
    pub(crate) async fn list_referrers(
        &self,
        repository: &str,
        digest: &str,
        parts: &Parts,
    ) -> Result<Response, RegistryApiError> {
        if !runtime::is_sha256_digest(digest) {
            return Err(RegistryApiError::invalid_digest(digest));
        }
        let artifact_type = query_parameter(parts, "artifactType");
        let spec = self.catalog.find(repository).await?.unwrap_or_default();
        let mut descriptors = Vec::new();
        for (referrer, stored) in &spec.manifests {
            if stored.subject.as_deref() != Some(digest) {
                continue;
            }
            let bytes = self.read_manifest(referrer).await?;
            // The manifest was parsed when it was pushed.
            let Ok(manifest) = PushedManifest::parse(&bytes, None) else { continue };
            if artifact_type.as_ref().is_none_or(|wanted| *wanted == manifest.artifact_type) {
                descriptors.push(json!({
                    "mediaType": stored.media_type, "digest": referrer, "size": stored.size,
                    "artifactType": manifest.artifact_type, "annotations": manifest.annotations,
                }));
            }
        }
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": descriptors});
        let mut response = Json(index).into_response();
        response.headers_mut().insert(header::CONTENT_TYPE, to_header_value(OCI_INDEX)?);
        if artifact_type.is_some() {
            response.headers_mut().insert("oci-filters-applied", to_header_value("artifactType")?);
        }
        Ok(response)
    }
}

/// Selects the names that a request wants: at most `n`, after `last`. Also returns the link to the next page.
fn select_page(mut names: Vec<String>, parts: &Parts) -> (Vec<String>, Option<String>) {
    if let Some(last) = query_parameter(parts, "last") {
        names.retain(|name| *name > last);
    }
    let limit = query_parameter(parts, "n").and_then(|limit| limit.parse().ok()).unwrap_or(usize::MAX);
    let has_more = names.len() > limit;
    names.truncate(limit);
    let link = names.last().filter(|_| has_more).map(|last| {
        // Names of repositories and tags contain no characters that a query has to encode.
        format!("<{}?n={limit}&last={last}>; rel=\"next\"", parts.uri.path())
    });
    (names, link)
}

fn paged_response(body: Value, next_page: Option<String>) -> Result<Response, RegistryApiError> {
    let mut response = Json(body).into_response();
    if let Some(link) = next_page {
        response.headers_mut().insert(header::LINK, to_header_value(&link)?);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn long_lists_have_pages() {
        let select = |query: &str| {
            let request = Request::get(format!("/v2/a/tags/list{query}")).body(()).unwrap();
            let names = ["1", "2", "3"].map(str::to_owned).to_vec();
            select_page(names, &request.into_parts().0)
        };
        assert_eq!(select(""), (vec!["1".into(), "2".into(), "3".into()], None));
        let (names, link) = select("?n=2");
        assert_eq!((names.len(), link.as_deref()), (2, Some("</v2/a/tags/list?n=2&last=2>; rel=\"next\"")));
        assert_eq!(select("?n=2&last=2"), (vec!["3".into()], None));
        assert_eq!(select("?n=0"), (vec![], None));
    }
}
