//! Aggregated APIs: forwards requests for a group version to the server that its APIService names.
//!
//! The user is sent in `X-Remote-*` headers. The other server trusts them because of this server's client
//! certificate, whose CA it finds in the ConfigMap `kube-system/extension-apiserver-authentication`.

mod front_proxy;
mod resource_list;

pub use front_proxy::FRONT_PROXY_STORE_KEY;

use crate::authorization::{MASTERS_GROUP, User};
use crate::http::forwarding::proxy::{backend_unreachable, forward_to_backend};
use crate::object::{array_at, str_at};
use crate::request::RequestAccount;
use crate::status::{Result, Status, describe_error};
use crate::storage::ObjectStorage;
use crate::webhook_client::{TlsClientConfigs, connect_api_service};
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use resource_list::parse_resource_list;
use resources::KindDescriptor;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum duration of a request for the resource list of an aggregated API server.
const RESOURCE_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the resource list of an aggregated API server.
const MAX_RESOURCE_LIST_BYTES: usize = 3 << 20;

/// The kinds of aggregated APIs by group and version.
type AggregatedKinds = BTreeMap<(String, String), Vec<Arc<KindDescriptor>>>;

/// Sends requests to aggregated API servers, and knows the kinds that they serve.
pub(crate) struct ApiServiceProxy {
    storage: Arc<ObjectStorage>,
    /// Contains the front-proxy client certificate that the store had at this revision.
    tls_configs: Mutex<Option<(store::Revision, Arc<TlsClientConfigs>)>>,
    /// The kinds in the last resource list of each server.
    kinds: Mutex<AggregatedKinds>,
}

impl ApiServiceProxy {
    pub fn new(storage: Arc<ObjectStorage>) -> Self {
        Self { storage, tls_configs: Mutex::default(), kinds: Mutex::default() }
    }

    /// Forwards a request to the server behind an APIService.
    pub async fn forward(&self, user: &User, api: &Value, request: Request<Body>) -> Result<Response<Body>> {
        RequestAccount::current().begin_external_call()?;
        if is_unavailable(api) {
            let message = "service unavailable".to_owned();
            return Err(Status::from_parts(
                StatusCode::SERVICE_UNAVAILABLE,
                "ServiceUnavailable",
                message,
                None,
            ));
        }
        self.send(user, api, request).await
    }

    /// Forwards a request for the resources of a group version, and updates discovery from the response.
    ///
    /// Requests of administrators are also sent to a server that is reported as unavailable. The controller
    /// that checks the servers would otherwise never find it available again.
    pub async fn forward_resource_list(
        &self,
        user: &User,
        api: &Value,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        // The response depends on the request, so other users could change discovery for everyone.
        if request.method() != Method::GET || !user.is_in_group(MASTERS_GROUP) {
            return self.forward(user, api, request).await;
        }
        RequestAccount::current().begin_external_call()?;
        let response = tokio::time::timeout(RESOURCE_LIST_TIMEOUT, self.fetch(user, api, request)).await;
        let response = response.unwrap_or_else(|_| Err(backend_unreachable("context deadline exceeded")));
        self.update_kinds(api, response.as_ref().ok());
        response.map(|response| response.map(Body::from))
    }

    /// Remembers the kinds in the response of an aggregated API server, or forgets them if it failed.
    fn update_kinds(&self, api: &Value, response: Option<&Response<Bytes>>) {
        let (group, version) = (str_at(api, "/spec/group"), str_at(api, "/spec/version"));
        let key = (group.to_owned(), version.to_owned());
        let Some(response) = response.filter(|response| response.status().is_success()) else {
            // If discovery still listed this group, clients that read the resources of all groups would fail,
            // such as the controllers when they start.
            self.kinds.lock().remove(&key);
            return;
        };
        // Administrators may ask for protobuf. The controllers do not.
        if let Ok(resource_list) = serde_json::from_slice(response.body()) {
            let served_kinds = parse_resource_list(group, version, &resource_list);
            let mut kinds = self.kinds.lock();
            // Forget the kinds of deleted APIServices.
            kinds.retain(|(group, version), _| self.storage.remote_api_service(group, version).is_some());
            kinds.insert(key, served_kinds);
        }
    }

    /// Sends a request and reads the whole response.
    async fn fetch(&self, user: &User, api: &Value, request: Request<Body>) -> Result<Response<Bytes>> {
        let (parts, body) = self.send(user, api, request).await?.into_parts();
        let body = Limited::new(body, MAX_RESOURCE_LIST_BYTES).collect().await;
        Ok(Response::from_parts(parts, body.map_err(|error| backend_unreachable(&error))?.to_bytes()))
    }

    async fn send(&self, user: &User, api: &Value, mut request: Request<Body>) -> Result<Response<Body>> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let path: Uri = path.parse().map_err(|error| Status::bad_request(format!("{path}: {error}")))?;
        set_remote_user_headers(user, request.headers_mut())?;
        let tls_configs =
            self.front_proxy_tls().map_err(|error| Status::service_unavailable(describe_error(&error)))?;
        let connection = connect_api_service(&*self.storage, &api["spec"], &tls_configs).await;
        let (stream, host) = connection.map_err(|error| backend_unreachable(&describe_error(&error)))?;
        forward_to_backend(stream, request, path, &host).await
    }

    /// Returns all kinds for discovery, including those of available aggregated APIs.
    pub fn discoverable_kinds(&self) -> Vec<Arc<KindDescriptor>> {
        let mut all_kinds = self.storage.served_kinds();
        let aggregated_kinds = self.kinds.lock().clone();
        for ((group, version), kinds) in aggregated_kinds {
            let api = self.storage.remote_api_service(&group, &version);
            if api.is_some_and(|api| !is_unavailable(&api)) {
                all_kinds.retain(|kind| *kind.group != *group || *kind.version != *version);
                all_kinds.extend(kinds);
            }
        }
        all_kinds
    }
}

/// Whether the server behind an APIService is reported as unavailable.
pub(in crate::http) fn is_unavailable(api: &Value) -> bool {
    array_at(api, "/status/conditions")
        .iter()
        .any(|condition| condition["type"] == "Available" && condition["status"] == "False")
}

/// Sets the `X-Remote-*` headers to the user, and removes those that the client sent.
fn set_remote_user_headers(user: &User, headers: &mut HeaderMap) -> Result<()> {
    let client_headers = headers.keys().filter(|name| name.as_str().starts_with("x-remote-"));
    for name in client_headers.cloned().collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
    let groups = user.groups.iter().map(|group| ("x-remote-group".to_owned(), group));
    let uid = user.uid.iter().map(|uid| ("x-remote-uid".to_owned(), uid));
    let extra = user.extra.iter().flat_map(|(key, values)| {
        let name = format!("x-remote-extra-{}", escape_header_name(key));
        values.iter().map(move |value| (name.clone(), value))
    });
    let name = [("x-remote-user".to_owned(), &user.name)];
    for (name, value) in name.into_iter().chain(groups).chain(uid).chain(extra) {
        let name = HeaderName::try_from(name).map_err(|error| Status::bad_request(error.to_string()))?;
        let value = HeaderValue::from_bytes(value.as_bytes());
        headers.append(name, value.map_err(|error| Status::bad_request(error.to_string()))?);
    }
    Ok(())
}

/// Percent-encodes the bytes of a key that are not allowed in a header name.
fn escape_header_name(key: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'!')
        .remove(b'#')
        .remove(b'$')
        .remove(b'&')
        .remove(b'\'')
        .remove(b'*')
        .remove(b'+')
        .remove(b'-')
        .remove(b'.')
        .remove(b'^')
        .remove(b'_')
        .remove(b'`')
        .remove(b'|')
        .remove(b'~');
    utf8_percent_encode(key, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_set_remote_user_headers() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-group", "x-remote-extra-a"] {
            headers.insert(name, HeaderValue::from_static("root"));
        }
        let extra = [("example.com/id".to_owned(), vec!["1".to_owned(), "2".to_owned()])].into();
        let groups = vec!["a".to_owned(), "b".to_owned()];
        set_remote_user_headers(&User { name: "ann".to_owned(), groups, uid: None, extra }, &mut headers)
            .unwrap();
        let header_values =
            |name: &str| headers.get_all(name).iter().map(|v| v.to_str().unwrap()).collect::<Vec<_>>();
        assert_eq!(
            (header_values("x-remote-user"), header_values("x-remote-group")),
            (vec!["ann"], vec!["a", "b"])
        );
        assert_eq!(header_values("x-remote-extra-example.com%2Fid"), ["1", "2"]);
        assert_eq!(headers.len(), 5);
    }
}
