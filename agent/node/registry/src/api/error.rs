//! The errors of the registry's API, in the form of the OCI distribution specification.

use api_client::ApiError;
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use serde_json::json;

use crate::blobs::store::BlobStoreError;

/// An error response. Clients show the message to their users.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RegistryApiError {
    pub(crate) status: StatusCode,
    /// The code of the distribution specification.
    pub(crate) code: &'static str,
    pub(crate) message: String,
    /// Tells the client how to authenticate.
    challenge: Option<HeaderValue>,
}

impl RegistryApiError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), challenge: None }
    }

    pub(crate) fn invalid_name(name: &str) -> Self {
        let message = format!(
            "{name:?} is not a valid repository name: use lower-case letters, digits, '.', '_', '-' and '/'"
        );
        Self::new(StatusCode::BAD_REQUEST, "NAME_INVALID", message)
    }

    pub(crate) fn unknown_repository(name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "NAME_UNKNOWN", format!("repository {name} does not exist"))
    }

    pub(crate) fn unknown_manifest(repository: &str, reference: &str) -> Self {
        let message = format!("{repository} has no image {reference}");
        Self::new(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message)
    }

    pub(crate) fn unknown_blob(digest: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", format!("no reachable node has the blob {digest}"))
    }

    /// The nodes with a blob do not respond now.
    pub(crate) fn unavailable_blob(digest: &str) -> Self {
        let message = format!("the nodes with {digest} do not respond: try again later");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
    }

    pub(crate) fn unknown_upload() -> Self {
        let message = "the upload no longer exists: push again";
        Self::new(StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN", message)
    }

    pub(crate) fn invalid_digest(digest: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "DIGEST_INVALID", format!("{digest:?} is not a sha256 digest"))
    }

    pub(crate) fn unsupported(message: &str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", message)
    }

    pub(crate) fn unauthorized(message: &str, challenge: Option<HeaderValue>) -> Self {
        Self { challenge, ..Self::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", message) }
    }

    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "DENIED", message)
    }

    /// The Kubernetes API, which stores the names of images, does not answer or refuses a change.
    pub(crate) fn from_api_error(error: &ApiError) -> Self {
        match error {
            ApiError::Status(status) if status.code == 413 => {
                let message = "the repository has too many images: delete old tags, and set deleteUntaggedAfterDays in the \
                               ConfigMap bramble-registry in kube-system";
                Self::new(StatusCode::BAD_REQUEST, "DENIED", message)
            }
            ApiError::Status(status) if matches!(status.code, 400 | 403 | 422) => {
                let message = format!("the Kubernetes API refuses this: {}", status.message);
                Self::new(StatusCode::BAD_REQUEST, "DENIED", message)
            }
            _ => {
                let message = format!("the Kubernetes API cannot answer now, try again: {error}");
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
            }
        }
    }
}

impl From<BlobStoreError> for RegistryApiError {
    fn from(error: BlobStoreError) -> Self {
        let message = match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };
        match error {
            // Clients hide the messages of server errors, so this has the status of a client error.
            BlobStoreError::DiskSpace(_) => Self::new(StatusCode::PAYLOAD_TOO_LARGE, "DENIED", message),
            BlobStoreError::WrongDigest { .. } => {
                Self::new(StatusCode::BAD_REQUEST, "DIGEST_INVALID", message)
            }
            BlobStoreError::WrongOffset { .. } => {
                Self::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message)
            }
            BlobStoreError::Disk { .. } => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN", message),
        }
    }
}

impl IntoResponse for RegistryApiError {
    fn into_response(self) -> Response {
        let body = Json(json!({"errors": [{"code": self.code, "message": self.message}]}));
        let mut response = (self.status, body).into_response();
        if let Some(challenge) = self.challenge {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
