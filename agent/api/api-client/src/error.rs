//! The error type of all API requests.

use kube_core::{Status, request};
use tower::BoxError;

/// An error of a request to the Kubernetes API. Messages include the source error because they appear in
/// events and conditions.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The server answered with an HTTP error status.
    #[error(transparent)]
    Status(Box<Status>),
    /// The server could not be reached, or the connection broke during the response.
    #[error("ServiceError: {0}")]
    Service(#[source] BoxError),
    /// The connection of a watch broke.
    #[error("Error reading events stream: {0}")]
    ReadEvents(#[source] std::io::Error),
    /// A watch event is larger than this limit in bytes.
    #[error("watch event is larger than {0} bytes")]
    EventTooLong(usize),
    /// The response is not JSON of the expected type.
    #[error("Error deserializing response: {0}")]
    InvalidResponse(#[source] serde_json::Error),
    /// The request is invalid, for example because the object name is empty.
    #[error("Failed to build request: {0}")]
    BuildRequest(#[from] request::Error),
}

impl ApiError {
    /// The text for events and conditions. For a refused request, it is only the server's message.
    pub fn user_message(&self) -> String {
        match self {
            Self::Status(status) => status.message.clone(),
            error => error.to_string(),
        }
    }

    /// The HTTP status of the server's error response. `None` if the error is not a response of the server.
    pub fn status_code(&self) -> Option<u16> {
        match self {
            Self::Status(status) => Some(status.code),
            _ => None,
        }
    }
}
