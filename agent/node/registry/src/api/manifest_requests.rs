//! Receives manifests, which complete an image, and sends and deletes them.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::TryStreamExt;
use http::request::Parts;
use http::{Method, StatusCode, header};
use jiff::Timestamp;

use crate::api::blob_requests::{DIGEST_HEADER, to_header_value};
use crate::api::error::RegistryApiError;
use crate::api::pushed_manifest::{MAX_MANIFEST_BYTES, PushedManifest};
use crate::api::router::{ImageRegistry, header_text};
use crate::objects::image_repository::ImageRepositorySpec;

impl ImageRegistry {
    pub(crate) async fn handle_manifest(
        &self,
        repository: &str,
        reference: &str,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        if !runtime::is_valid_tag(reference) && !runtime::is_sha256_digest(reference) {
            let message = format!("{reference:?} is neither a tag nor a sha256 digest");
            return Err(RegistryApiError::new(StatusCode::BAD_REQUEST, "TAG_INVALID", message));
        }
        match parts.method {
            Method::GET | Method::HEAD => self.send_manifest(repository, reference, parts).await,
            Method::PUT => self.receive_manifest(repository, reference, parts, body).await,
            Method::DELETE => {
                let delete = |spec: &mut ImageRepositorySpec| {
                    if spec.delete(reference, Timestamp::now()) {
                        Ok(())
                    } else {
                        Err(RegistryApiError::unknown_manifest(repository, reference))
                    }
                };
                self.catalog.update(repository, delete).await?;
                tracing::info!(repository, reference, "deleted image from the registry");
                Ok(StatusCode::ACCEPTED.into_response())
            }
            _ => Err(RegistryApiError::unsupported("manifests support GET, HEAD, PUT and DELETE")),
        }
    }

    async fn send_manifest(
        &self,
        repository: &str,
        reference: &str,
        parts: &Parts,
    ) -> Result<Response, RegistryApiError> {
        let spec = self.catalog.get(repository).await?;
        let unknown_manifest = || RegistryApiError::unknown_manifest(repository, reference);
        let (digest, manifest) = spec.find_manifest(reference).ok_or_else(unknown_manifest)?;
        let body = if parts.method == Method::HEAD {
            Body::empty()
        } else {
            Body::from(self.read_manifest(digest).await?)
        };
        let mut response = Response::new(body);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, to_header_value(&manifest.media_type)?);
        headers.insert(header::CONTENT_LENGTH, manifest.size.into());
        headers.insert(header::ETAG, to_header_value(&format!("\"{digest}\""))?);
        headers.insert(DIGEST_HEADER, to_header_value(digest)?);
        Ok(response)
    }

    /// Reads a manifest of this or another node.
    pub(crate) async fn read_manifest(&self, digest: &str) -> Result<Vec<u8>, RegistryApiError> {
        let location = self.locate_blob(digest).await;
        let (_, node) = location.ok_or_else(|| RegistryApiError::unavailable_blob(digest))?;
        let content = self.open_blob(digest, node, 0).await?;
        let parts: Vec<Bytes> = content.try_collect().await.map_err(|error| {
            let message = format!("the node with the manifest {digest} stopped sending: {error}");
            RegistryApiError::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
        })?;
        Ok(parts.concat())
    }

    /// Stores a manifest and adds it to the repository. All of its content must have been pushed before. It
    /// is on two nodes afterwards, if there are two.
    async fn receive_manifest(
        &self,
        repository: &str,
        reference: &str,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        let invalid_manifest =
            |message: String| RegistryApiError::new(StatusCode::BAD_REQUEST, "MANIFEST_INVALID", message);
        let bytes = axum::body::to_bytes(body, MAX_MANIFEST_BYTES).await;
        let bytes = bytes.map_err(|error| invalid_manifest(format!("cannot read the manifest: {error}")))?;
        let digest = runtime::sha256_digest(&bytes);
        let tag = Some(reference).filter(|reference| !runtime::is_sha256_digest(reference));
        if tag.is_none() && reference != digest {
            let message = format!("the manifest has the digest {digest}, not {reference}");
            return Err(RegistryApiError::new(StatusCode::BAD_REQUEST, "DIGEST_INVALID", message));
        }
        let manifest = PushedManifest::parse(&bytes, header_text(parts, header::CONTENT_TYPE))
            .map_err(|error| invalid_manifest(error.to_string()))?;
        self.ensure_blobs_exist(&manifest.blobs).await?;
        self.blobs.store_bytes(&digest, bytes.clone()).await?;
        let needed_blobs: Vec<String> = manifest.blobs.iter().chain([&digest]).cloned().collect();
        for blob in &needed_blobs {
            self.copies.ensure_copy(blob).await;
        }
        // The copies may have taken longer than garbage collection spares unused blobs.
        self.ensure_blobs_exist(&needed_blobs).await?;

        let untagged_lifetime = self.settings.borrow().untagged_lifetime;
        let add_manifest = |spec: &mut ImageRepositorySpec| {
            if let Some(missing) =
                manifest.manifests.iter().find(|child| !spec.manifests.contains_key(*child))
            {
                return Err(missing_content(missing));
            }
            let now = Timestamp::now();
            spec.add_manifest(&digest, bytes.len() as u64, &manifest, tag, now);
            if let Some(lifetime) = untagged_lifetime {
                spec.delete_untagged(lifetime, now);
            }
            Ok(())
        };
        self.catalog.update(repository, add_manifest).await?;
        self.copies.forget(&needed_blobs);
        tracing::info!(repository, tag, digest, "stored image in the registry");
        let mut response = StatusCode::CREATED.into_response();
        let headers = response.headers_mut();
        let location = format!("/v2/{repository}/manifests/{digest}");
        headers.insert(header::LOCATION, to_header_value(&location)?);
        headers.insert(DIGEST_HEADER, to_header_value(&digest)?);
        if let Some(subject) = &manifest.subject {
            // Tells the client that it need not maintain a list of referrers itself.
            headers.insert("oci-subject", to_header_value(subject)?);
        }
        Ok(response)
    }

    /// Returns an error if neither this node nor another one has a blob.
    async fn ensure_blobs_exist(&self, digests: &[String]) -> Result<(), RegistryApiError> {
        let own_blobs = self.blobs.find_blobs(digests).await;
        let mut missing_digests: BTreeSet<String> =
            digests.iter().filter(|digest| !own_blobs.contains_key(*digest)).cloned().collect();
        if !missing_digests.is_empty() {
            let digests: Vec<String> = missing_digests.iter().cloned().collect();
            for (_, blobs) in self.nodes.find_blobs(&digests).await {
                missing_digests.retain(|digest| !blobs.contains_key(digest));
            }
        }
        missing_digests.first().map_or(Ok(()), |digest| Err(missing_content(digest)))
    }
}

fn missing_content(digest: &str) -> RegistryApiError {
    let message = format!("{digest} is part of the image, but was not pushed: push again");
    RegistryApiError::new(StatusCode::NOT_FOUND, "MANIFEST_BLOB_UNKNOWN", message)
}
