//! Lists and watches without decoding the objects. This code does not depend on their kind, so the program contains it only
//! once.

use bytes::Bytes;
use kube_core::params::{ListParams, WatchParams};
use kube_core::{Request, request};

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
        self.send_watch(self.watch_request(params, resource_version)?).await
    }

    /// Like [`Self::watch`], and asks for a bookmark after the changes that the server already has. Older servers ignore
    /// that.
    pub(crate) async fn watch_with_bookmark(
        &self,
        params: &WatchParams,
        resource_version: &str,
    ) -> Result<EventLines, ApiError> {
        let mut request = self.watch_request(params, resource_version)?;
        let uri = format!("{}&sendProgressBookmark=true", request.uri()).parse::<http::Uri>();
        *request.uri_mut() = uri.map_err(|error| request::Error::BuildRequest(http::Error::from(error)))?;
        self.send_watch(request).await
    }

    fn watch_request(
        &self,
        params: &WatchParams,
        resource_version: &str,
    ) -> Result<http::Request<Vec<u8>>, request::Error> {
        if self.is_metadata_only {
            self.requests.watch_metadata(params, resource_version)
        } else {
            self.requests.watch(params, resource_version)
        }
    }

    async fn send_watch(&self, request: http::Request<Vec<u8>>) -> Result<EventLines, ApiError> {
        Ok(read_events(self.client.request_stream(request).await?, MAX_EVENT_BYTES))
    }
}
