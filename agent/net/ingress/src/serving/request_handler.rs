//! Answers requests: finds the route, applies its policy, and forwards the request to an endpoint.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::auth::password_cache::PasswordCache;
use crate::limits::client_body::ClientBody;
use crate::limits::transfer::Transfer;
use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::request_matcher::RequestFacts;
use crate::routing::route_policy::{BasicAuth, CookieAffinity, HttpsRedirect, RoutePolicy};
use crate::routing::table::{RedirectTarget, Route, RouteAction, RoutingTable, WeightedBackend};
use crate::routing::url_path::normalize_path;
use crate::serving::endpoint_connections::{EndpointConnections, EndpointKey};
use crate::serving::endpoint_selector::EndpointSelector;
use crate::serving::error_page::{error_page, redirect};
use crate::serving::forwarded_headers::{
    ClientConnection, client_address, is_trusted_proxy, join_cookies, remove_connection_headers,
    requested_upgrade, set_forwarded_headers,
};
use crate::serving::message_body::{DownloadBody, RequestBody, ResponseBody, UploadBody};
use crate::serving::request_host::{host_of_authority, request_authority};
use crate::translate::routing_builder::IngressPorts;

/// How long a request waits for a connection to an endpoint if it can use another one. A lost packet is repeated after
/// one second.
const NEXT_CANDIDATE_DELAY: Duration = Duration::from_millis(1500);

pub(crate) struct RequestHandler {
    pub table: watch::Receiver<Arc<RoutingTable>>,
    pub ports: IngressPorts,
    /// Proxies whose headers about the client are believed.
    pub trusted_proxies: Vec<IpNet>,
    pub connections: Arc<EndpointConnections>,
    pub selector: EndpointSelector,
    pub passwords: PasswordCache,
    /// Connections that were upgraded, for example to WebSocket.
    pub upgraded_connections: TaskTracker,
}

/// A request with its route.
struct RoutedRequest {
    connection: ClientConnection,
    client: IpAddr,
    /// The host as the client wrote it, possibly with a port.
    authority: String,
    host: String,
    /// The normalized path.
    path: String,
    route: Arc<Route>,
    has_certificate: bool,
}

/// Why no endpoint has answered.
enum ForwardError {
    Unreachable,
    Timeout,
    TooLarge,
}

impl RequestHandler {
    pub async fn handle_request(
        &self,
        connection: ClientConnection,
        request: Request<ClientBody>,
        transfer: &Arc<Transfer>,
    ) -> Response<ResponseBody> {
        let routed = match self.find_route(connection, &request) {
            Ok(routed) => routed,
            Err(response) => return *response,
        };
        let policy = routed.route.policy.clone();
        let request_headers = policy.cors.is_some().then(|| request.headers().clone());
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let mut response = match self.answer_directly(&routed, &request).await {
            Some(response) => response,
            None => self.forward_to_backend(&routed, request, transfer).await,
        };
        if let (Some(cors), Some(request_headers)) = (&policy.cors, &request_headers) {
            cors.add_headers(request_headers, response.headers_mut());
        }
        policy.response_headers.apply(response.headers_mut());
        tracing::debug!(
            client = %routed.client, %method, host = %routed.host, path = uri.path(), route = %routed.route.owner,
            status = response.status().as_u16(), "answered request"
        );
        response
    }

    fn find_route(
        &self,
        connection: ClientConnection,
        request: &Request<ClientBody>,
    ) -> Result<RoutedRequest, Box<Response<ResponseBody>>> {
        if request.method() == Method::CONNECT {
            let message = "This server is not a proxy for other sites.";
            return Err(Box::new(error_page(StatusCode::METHOD_NOT_ALLOWED, message)));
        }
        let uri = request.uri();
        let Some(authority) = request_authority(request).map(str::to_owned) else {
            return Err(Box::new(error_page(
                StatusCode::BAD_REQUEST,
                "The request needs exactly one valid host.",
            )));
        };
        let host = host_of_authority(&authority);
        let Some(path) = normalize_path(uri.path()) else {
            return Err(Box::new(error_page(StatusCode::BAD_REQUEST, "The address is invalid.")));
        };
        let table = self.table.borrow().clone();
        let facts = RequestFacts {
            path: &path,
            query: uri.query(),
            method: request.method(),
            headers: request.headers(),
        };
        let port = table.ports.get(&connection.port);
        let Some(route) = port.and_then(|port| port.find_route(&host, &facts)).cloned() else {
            return Err(Box::new(error_page(StatusCode::NOT_FOUND, "There is no such page here.")));
        };
        let has_certificate = !connection.uses_tls && table.has_certificate(self.ports.https, &host);
        let client = client_address(&connection, request.headers(), &self.trusted_proxies);
        Ok(RoutedRequest { connection, client, authority, host, path, route, has_certificate })
    }

    /// Returns the response if the request is not for an endpoint: redirects, CORS preflights and refused clients.
    async fn answer_directly(
        &self,
        routed: &RoutedRequest,
        request: &Request<ClientBody>,
    ) -> Option<Response<ResponseBody>> {
        let policy = &routed.route.policy;
        let path_and_query = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
        let is_redirected_to_https = match policy.https_redirect {
            HttpsRedirect::Never => false,
            HttpsRedirect::WithCertificate => routed.has_certificate,
            HttpsRedirect::Always => true,
        };
        // A proxy in front of this one may have received the request with TLS.
        if is_redirected_to_https && !self.is_encrypted(routed, request.headers()) {
            let port = if self.ports.https == 443 { String::new() } else { format!(":{}", self.ports.https) };
            let location = format!("https://{}{port}{path_and_query}", routed.host);
            return Some(redirect(StatusCode::PERMANENT_REDIRECT, &location));
        }
        if let Some(app_root) = policy.app_root.as_ref().filter(|_| routed.path == "/") {
            return Some(redirect(StatusCode::FOUND, app_root));
        }
        if let RouteAction::Redirect(target) = &routed.route.action {
            return Some(redirect_response(target, routed, request.uri()));
        }
        if policy.cors.is_some() && request.method() == Method::OPTIONS {
            let mut response = Response::new(ResponseBody::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            return Some(response);
        }
        if !policy.client_addresses.allows(routed.client) {
            return Some(error_page(StatusCode::FORBIDDEN, "This site is not available from your network."));
        }
        if let Some(auth) = &policy.basic_auth
            && !self.is_signed_in(auth, request.headers()).await
        {
            return Some(unauthorized_response(auth));
        }
        let length = request.body().size_hint().lower();
        if policy.max_body_bytes.is_some_and(|limit| length > limit) {
            return Some(error_page(
                StatusCode::PAYLOAD_TOO_LARGE,
                "The request is too large for this site.",
            ));
        }
        match &routed.route.action {
            RouteAction::Fail(status, message) => Some(error_page(*status, message)),
            _ => None,
        }
    }

    fn is_encrypted(&self, routed: &RoutedRequest, headers: &HeaderMap) -> bool {
        let is_behind_proxy = is_trusted_proxy(routed.connection.address, &self.trusted_proxies);
        let forwarded_scheme = headers.get("x-forwarded-proto").filter(|_| is_behind_proxy);
        forwarded_scheme.map_or(routed.connection.uses_tls, |scheme| scheme == "https")
    }

    async fn is_signed_in(&self, auth: &BasicAuth, headers: &HeaderMap) -> bool {
        let credentials = headers.get(AUTHORIZATION).and_then(|value| {
            let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
            let decoded = BASE64_STANDARD
                .decode(encoded.trim())
                .ok()
                .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
            String::from_utf8(decoded).ok()
        });
        let (Some(users), Some((user, password))) =
            (&auth.users, credentials.as_deref().and_then(|text| text.split_once(':')))
        else {
            return false;
        };
        self.passwords.verify(users, user, password).await
    }

    async fn forward_to_backend(
        &self,
        routed: &RoutedRequest,
        mut request: Request<ClientBody>,
        transfer: &Arc<Transfer>,
    ) -> Response<ResponseBody> {
        let backends = match &routed.route.action {
            RouteAction::Forward(backends) => &backends[..],
            _ => &[],
        };
        let Some(backend) = choose_backend(backends, rand::random()).filter(|backend| !backend.is_invalid)
        else {
            return error_page(StatusCode::INTERNAL_SERVER_ERROR, "This site has no application.");
        };
        if backend.endpoints.is_empty() {
            return error_page(
                StatusCode::SERVICE_UNAVAILABLE,
                "The application of this site is not running.",
            );
        }
        if !transfer.reserve_forwarding(backend.protocol).await {
            return too_many_requests();
        }
        let policy = &routed.route.policy;
        let upgrade =
            requested_upgrade(request.headers()).map(|name| (name, hyper::upgrade::on(&mut request)));
        let affinity = policy.affinity.as_ref();
        let preferred = affinity.and_then(|affinity| {
            let value = affinity.requested_value(request.headers())?;
            let mut endpoints = backend.endpoints.iter().copied();
            endpoints
                .find(|endpoint| CookieAffinity::endpoint_value(&backend.service_uid, *endpoint) == value)
        });
        let (mut head, body) = request.into_parts();
        if !self.prepare_request_head(routed, backend.protocol, &mut head) {
            return error_page(StatusCode::BAD_REQUEST, "The address is invalid.");
        }
        if let Some((protocol, _)) = &upgrade {
            head.headers.insert(http::header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(http::header::UPGRADE, protocol.clone());
        }
        let candidates = self.selector.select_candidates(&backend.endpoints, preferred);
        // The future is large, and requests that wait for memory do not need it yet.
        let send =
            Box::pin(self.send_to_endpoint(&candidates, backend.protocol, policy, head, body, transfer));
        let (endpoint, response) = match send.await {
            Ok(answer) => answer,
            Err(error) => return forward_error_page(&error),
        };
        let mut response = match upgrade {
            Some((_, client)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                transfer.record_upgrade();
                self.connect_upgraded_connections(response, client)
            }
            _ => {
                let (mut head, body) = response.into_parts();
                remove_connection_headers(&mut head.headers);
                head.version = Version::HTTP_11;
                Response::from_parts(
                    head,
                    ResponseBody::Download(DownloadBody::new(body, policy.timeouts.read)),
                )
            }
        };
        if let Some(affinity) = affinity.filter(|_| preferred != Some(endpoint)) {
            let value = CookieAffinity::endpoint_value(&backend.service_uid, endpoint);
            if let Some(cookie) = affinity.set_cookie_header(&value) {
                response.headers_mut().append(SET_COOKIE, cookie);
            }
        }
        response
    }

    /// Changes the head of a client's request into that for the application. Returns whether it is valid.
    fn prepare_request_head(
        &self,
        routed: &RoutedRequest,
        protocol: BackendProtocol,
        head: &mut Parts,
    ) -> bool {
        let policy = &routed.route.policy;
        let headers = &mut head.headers;
        remove_connection_headers(headers);
        if let Ok(host) = HeaderValue::from_str(&routed.authority) {
            headers.insert(HOST, host);
        }
        set_forwarded_headers(headers, &routed.connection, routed.client, &self.trusted_proxies);
        if policy.basic_auth.is_some() {
            headers.remove(AUTHORIZATION);
        }
        if let Some(host) = &policy.upstream_host {
            headers.insert(HOST, host.clone());
        }
        policy.request_headers.apply(headers);
        let path_and_query = match &policy.rewrite {
            Some(rewrite) => PathAndQuery::try_from(rewrite.rewrite(head.uri.path(), head.uri.query())),
            None => Ok(head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"))),
        };
        let Ok(path_and_query) = path_and_query else { return false };
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = Some(path_and_query);
        if protocol.is_http2() {
            // HTTP/2 has no `Host` header.
            let host = headers.remove(HOST);
            uri.authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
            uri.scheme = Some(if protocol.uses_tls() { Scheme::HTTPS } else { Scheme::HTTP });
            head.version = Version::HTTP_2;
        } else {
            join_cookies(headers);
            head.version = Version::HTTP_11;
        }
        head.extensions.clear();
        let Ok(uri) = Uri::from_parts(uri) else { return false };
        head.uri = uri;
        true
    }

    /// Sends a request to the first endpoint that answers. Tries another one only if that is safe.
    async fn send_to_endpoint(
        &self,
        candidates: &[SocketAddr],
        protocol: BackendProtocol,
        policy: &RoutePolicy,
        head: Parts,
        body: ClientBody,
        transfer: &Arc<Transfer>,
    ) -> Result<(SocketAddr, Response<Incoming>), ForwardError> {
        let is_repeatable =
            body.is_end_stream() && matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS);
        let repeated_head = is_repeatable.then(|| head.clone());
        let upload_end = (!body.is_end_stream()).then(|| transfer.connection_end());
        // The streams of gRPC have no length, and can be silent for hours.
        let is_stream = protocol.is_http2() && body.size_hint().exact().is_none();
        let (upload, progress) = UploadBody::new(body, policy.max_body_bytes, transfer, is_stream);
        let send = async {
            let mut request = Request::from_parts(head, RequestBody::Upload(upload));
            // A single endpoint is tried twice, since it may have closed an idle connection.
            let only_candidate = candidates.first().filter(|_| candidates.len() == 1);
            for (index, address) in candidates.iter().chain(only_candidate).copied().enumerate() {
                let endpoint = EndpointKey { address, protocol };
                let mut connect_timeout = policy.timeouts.connect;
                if index + 1 < candidates.len() {
                    connect_timeout = connect_timeout.min(NEXT_CANDIDATE_DELAY);
                }
                let send = self.connections.send_request(
                    endpoint,
                    request,
                    is_repeatable,
                    connect_timeout,
                    upload_end,
                );
                let failure = match send.await {
                    Ok(response) => return Ok((address, response)),
                    Err(failure) => failure,
                };
                tracing::debug!(endpoint = %address, error = &*failure.error as &dyn std::error::Error, "endpoint failed");
                if failure.is_unreachable {
                    self.selector.record_failure(address);
                }
                let repeated_request =
                    || Some(Request::from_parts(repeated_head.clone()?, RequestBody::Empty));
                match failure.unsent_request.or_else(repeated_request) {
                    Some(next_request) => request = next_request,
                    None => break,
                }
            }
            Err(if progress.is_too_large() { ForwardError::TooLarge } else { ForwardError::Unreachable })
        };
        let send_within_limit = async {
            match policy.timeouts.response {
                Some(limit) => timeout(limit, send).await.unwrap_or(Err(ForwardError::Timeout)),
                None => send.await,
            }
        };
        tokio::select! {
            result = send_within_limit => result,
            () = progress.wait_for_timeout(&policy.timeouts) => Err(ForwardError::Timeout),
        }
    }

    /// Forwards all further data between the client and the application.
    fn connect_upgraded_connections(
        &self,
        mut response: Response<Incoming>,
        client: OnUpgrade,
    ) -> Response<ResponseBody> {
        let application = hyper::upgrade::on(&mut response);
        self.upgraded_connections.spawn(async move {
            let (Ok(client), Ok(application)) = tokio::join!(client, application) else { return };
            let (mut client, mut application) = (TokioIo::new(client), TokioIo::new(application));
            // Either side may end the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut application).await;
        });
        response.map(|_| ResponseBody::empty())
    }
}

/// Selects a backend according to the weights. `random` is equally distributed.
fn choose_backend(backends: &[WeightedBackend], random: u32) -> Option<&WeightedBackend> {
    let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
    let mut position = u64::from(random) % total.max(1);
    backends.iter().find(|backend| {
        let weight = u64::from(backend.weight);
        let is_chosen = position < weight;
        position = position.saturating_sub(weight);
        is_chosen
    })
}

fn redirect_response(target: &RedirectTarget, routed: &RoutedRequest, uri: &Uri) -> Response<ResponseBody> {
    let request_uri = uri.path_and_query().map_or("/", PathAndQuery::as_str);
    match target {
        RedirectTarget::Url(url) => {
            redirect(url.status, &url.location(routed.connection.scheme(), &routed.host, uri))
        }
        RedirectTarget::Parts { scheme, hostname, port, path, status } => {
            let own_scheme = routed.connection.scheme();
            let new_scheme = scheme.as_deref().unwrap_or(own_scheme);
            // Without a port, another scheme implies its standard port.
            let port = port.or_else(|| scheme.is_none().then_some(routed.connection.port));
            let is_standard =
                matches!((new_scheme, port), (_, None) | ("http", Some(80)) | ("https", Some(443)));
            let port = port.filter(|_| !is_standard).map(|port| format!(":{port}")).unwrap_or_default();
            let host = hostname.as_ref().unwrap_or(&routed.host);
            let path = match path {
                Some(rewrite) => rewrite.rewrite(uri.path(), uri.query()),
                None => request_uri.to_owned(),
            };
            redirect(*status, &format!("{new_scheme}://{host}{port}{path}"))
        }
    }
}

fn unauthorized_response(auth: &BasicAuth) -> Response<ResponseBody> {
    let mut response = error_page(StatusCode::UNAUTHORIZED, "Sign in to use this site.");
    let realm = auth.realm.replace(['"', '\\'], "");
    let challenge = HeaderValue::from_str(&format!("Basic realm=\"{realm}\", charset=\"UTF-8\""));
    let challenge = challenge.unwrap_or(HeaderValue::from_static("Basic"));
    response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    response
}

/// The response to a client that has used up its memory. It has no body, which could wait for the client.
pub(crate) fn too_many_requests() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::empty());
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("5"));
    response
}

fn forward_error_page(error: &ForwardError) -> Response<ResponseBody> {
    let (status, message) = match error {
        ForwardError::Unreachable => {
            (StatusCode::BAD_GATEWAY, "The application of this site does not respond.")
        }
        ForwardError::Timeout => (StatusCode::GATEWAY_TIMEOUT, "The application of this site took too long."),
        ForwardError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "The request is too large for this site."),
    };
    error_page(status, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_divide_requests() {
        let backend = |weight: u32| WeightedBackend {
            weight,
            protocol: BackendProtocol::Http1,
            service_uid: String::new(),
            endpoints: Vec::new(),
            is_invalid: false,
        };
        let backends = [backend(0), backend(1), backend(3)];
        let mut counts = [0; 4];
        for random in 0..400 {
            counts[choose_backend(&backends, random).unwrap().weight as usize] += 1;
        }
        assert_eq!(counts, [0, 100, 0, 300]);
        assert!(choose_backend(&[], 7).is_none() && choose_backend(&backends[..1], 7).is_none());
    }
}
