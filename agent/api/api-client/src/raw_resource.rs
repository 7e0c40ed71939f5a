//! Lists and watches without decoding the objects. This code does not depend on their kind, so the program contains it only
//! once.

use bytes::Bytes;
use kube_core::Request;
use kube_core::params::{ListParams, WatchParams};

use crate::watch_response::{EventLines, MAX_EVENT_BYTES, read_events};
use crate::{ApiClient, ApiError};

/// Lists and watches objects without decoding them. [`ResourceApi::to_raw`](crate::ResourceApi::to_raw) creates it.
#[derive(Clone, Debug)]
pub struct RawResourceApi {
    pub(crate) client: ApiClient,
    pub(crate) requests: Request,
    /// Whether to request only metadata from the server.
    pub(crate) is_metadata_only: bool,
}

impl RawResourceApi {
    /// Returns an `ObjectList` as JSON text.
    pub async fn list(&self, params: &ListParams) -> Result<Bytes, ApiError> {
        let request = if self.is_metadata_only {
            self.requests.list_metadata(params)?
        } else {
            self.requests.list(params)?
        };
        self.client.request_bytes(request).await
    }

    /// Watches changes after a resourceVersion. The stream ends when the server closes the watch or the connection
    /// breaks.
    pub async fn watch(&self, params: &WatchParams, resource_version: &str) -> Result<EventLines, ApiError> {
        let request = if self.is_metadata_only {
            self.requests.watch_metadata(params, resource_version)?
        } else {
            self.requests.watch(params, resource_version)?
        };
        Ok(read_events(self.client.request_stream(request).await?, MAX_EVENT_BYTES))
    }
}
