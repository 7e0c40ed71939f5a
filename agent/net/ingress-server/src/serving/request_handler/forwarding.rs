//! Sends a request to an endpoint of its route, and returns the response.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONNECTION, HOST, HeaderMap, HeaderValue, SET_COOKIE, UPGRADE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use resources::rules::home_names::is_home_name;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{EarlyResponse, ProxiedRequest, RequestHandler, RoutedRequest, invalid_address};
use crate::limits::client_body::ClientBody;
use crate::limits::transfer::Transfer;
use crate::routing::backend::WeightedBackend;
use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::route_policy::{CookieAffinity, RoutePolicy};
use crate::routing::table::RouteAction;
use crate::routing::url_path::has_dot_segment;
use crate::serving::endpoint_connections::EndpointKey;
use crate::serving::error_page::error_page;
use crate::serving::forwarded_headers::{join_cookies, remove_connection_headers, set_headers_for_own_port};
use crate::serving::message_body::{DownloadBody, RequestBody, ResponseBody, UploadBody};

/// How long a request waits for a connection to an endpoint if it can use another one. A lost packet is repeated after
/// one second.
const NEXT_CANDIDATE_DELAY: Duration = Duration::from_millis(1500);

/// Why no endpoint has answered.
enum ForwardError {
    Unreachable,
    Timeout,
    TooLarge,
}

/// The endpoints that a request tries, in this order.
pub(super) struct EndpointCandidates<'a> {
    pub backend: &'a WeightedBackend,
    pub addresses: Vec<SocketAddr>,
    pub connect_timeout: Duration,
}

impl RequestHandler {
    pub(super) async fn forward_to_backend(
        &self,
        routed: &RoutedRequest,
        mut request: ProxiedRequest,
        transfer: &Arc<Transfer>,
    ) -> Result<Response<ResponseBody>, EarlyResponse> {
        let policy = &routed.route.policy;
        let backend =
            select_canary_or_main(policy, select_backend(&routed.route.action)?, &request.head.headers);
        let endpoints = self.backend_endpoints(backend).await;
        if endpoints.is_empty() {
            let message = "The application of this site is not running.";
            return Err(Box::new(error_page(StatusCode::SERVICE_UNAVAILABLE, message)));
        }
        request.reserve_memory(transfer, backend.protocol).await?;
        let ProxiedRequest { mut head, body, upgrade, .. } = request;
        let affinity = policy.affinity.as_ref();
        let preferred = affinity.and_then(|affinity| {
            affinity.requested_endpoint(&head.headers, &backend.service_uid, &endpoints)
        });
        prepare_request_head(policy, backend.protocol, &mut head).ok_or_else(invalid_address)?;
        if self.has_own_port(&endpoints) {
            set_headers_for_own_port(&mut head.headers, routed.is_from_home);
        }
        if let Some((protocol, _)) = &upgrade {
            head.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(UPGRADE, protocol.clone());
        }
        let addresses = self.selector.select_candidates(&endpoints, preferred);
        let candidates = EndpointCandidates { backend, addresses, connect_timeout: policy.timeouts.connect };
        // The future is large, and requests that wait for memory do not need it yet.
        let send = Box::pin(self.send_with_body(&candidates, policy, head, body, transfer));
        let (endpoint, response) = send.await.map_err(|error| Box::new(forward_error_page(&error)))?;
        let mut response = match upgrade {
            Some((_, client)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                transfer.record_upgrade();
                self.connect_upgraded_connections(response, client)
            }
            _ => response_for_client(response, policy.timeouts.read),
        };
        if let Some(affinity) = affinity.filter(|_| preferred != Some(endpoint)) {
            let value = CookieAffinity::endpoint_value(&backend.service_uid, endpoint);
            if let Some(cookie) = affinity.set_cookie_header(&value) {
                response.headers_mut().append(SET_COOKIE, cookie);
            }
        }
        Ok(response)
    }

    fn has_own_port(&self, endpoints: &[SocketAddr]) -> bool {
        let home = self.home_network.read();
        // Another ingress controller may have the ports of sites on a node, and needs the usual headers.
        let is_site_port = |port| port == self.ports.http || port == self.ports.https;
        endpoints.iter().any(|endpoint| home.checks_visitors_at(*endpoint) && !is_site_port(endpoint.port()))
    }

    pub async fn backend_endpoints<'a>(&self, backend: &'a WeightedBackend) -> Cow<'a, [SocketAddr]> {
        match backend.external_host() {
            Some((name, port)) => {
                let mut addresses = Box::pin(self.resolver.resolve(name, port)).await;
                // Any user can let a public name lead to the Service of another namespace. Admission judges the other names.
                if !is_home_name(name) && !name.contains(".svc.") && name.parse::<IpAddr>().is_err() {
                    addresses.retain(|address| !self.home_network.read().is_in_cluster(address.ip()));
                }
                Cow::Owned(addresses)
            }
            None => Cow::Borrowed(&backend.endpoints),
        }
    }

    /// Sends a request within the limits of its route.
    async fn send_with_body(
        &self,
        candidates: &EndpointCandidates<'_>,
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
        let is_stream = candidates.backend.protocol.is_http2() && body.size_hint().exact().is_none();
        let (upload, progress) = UploadBody::new(body, policy.max_body_bytes, transfer, is_stream);
        let send = async {
            let request = Request::from_parts(head, RequestBody::Upload(upload));
            let answer = self.send_to_endpoint(candidates, request, repeated_head.as_ref(), upload_end).await;
            answer.ok_or_else(|| {
                if progress.is_too_large() { ForwardError::TooLarge } else { ForwardError::Unreachable }
            })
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

    /// Sends a request to the first endpoint that answers. Tries another one only if nothing was sent, or if there is a
    /// `repeated_head`.
    pub(super) async fn send_to_endpoint(
        &self,
        candidates: &EndpointCandidates<'_>,
        mut request: Request<RequestBody>,
        repeated_head: Option<&Parts>,
        upload_end: Option<&CancellationToken>,
    ) -> Option<(SocketAddr, Response<Incoming>)> {
        let EndpointCandidates { backend, addresses, .. } = candidates;
        // A single endpoint is tried twice, since it may have closed an idle connection.
        let only_candidate = addresses.first().filter(|_| addresses.len() == 1);
        for (index, address) in addresses.iter().chain(only_candidate).copied().enumerate() {
            let endpoint = EndpointKey { address, protocol: backend.protocol, host: backend.host.clone() };
            let mut connect_timeout = candidates.connect_timeout;
            if index + 1 < addresses.len() {
                connect_timeout = connect_timeout.min(NEXT_CANDIDATE_DELAY);
            }
            let is_repeatable = repeated_head.is_some();
            let send =
                self.connections.send_request(&endpoint, request, is_repeatable, connect_timeout, upload_end);
            let failure = match send.await {
                Ok(response) => return Some((address, response)),
                Err(failure) => failure,
            };
            tracing::debug!(endpoint = %address, error = &*failure.error as &dyn std::error::Error, "endpoint failed");
            if failure.is_unreachable {
                self.selector.record_failure(address);
            }
            let repeated_request = || Some(Request::from_parts(repeated_head?.clone(), RequestBody::Empty));
            request = failure.unsent_request.or_else(repeated_request)?;
        }
        None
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

pub(super) fn select_backend(action: &RouteAction) -> Result<&WeightedBackend, EarlyResponse> {
    let backends = match action {
        RouteAction::Forward(backends) => &backends[..],
        RouteAction::Fail(status, message) => return Err(Box::new(error_page(*status, message))),
        RouteAction::Redirect(_) => &[],
    };
    let backend = choose_backend(backends, rand::random()).filter(|backend| !backend.is_invalid);
    backend.ok_or_else(|| {
        Box::new(error_page(StatusCode::INTERNAL_SERVER_ERROR, "This site has no application."))
    })
}

/// A browser with a cookie for an endpoint stays with its version. A canary without endpoints gets no requests.
fn select_canary_or_main<'a>(
    policy: &'a RoutePolicy,
    main: &'a WeightedBackend,
    headers: &HeaderMap,
) -> &'a WeightedBackend {
    let Some(canary) = &policy.canary else { return main };
    let has_cookie_for = |backend: &WeightedBackend| {
        let affinity = policy.affinity.as_ref();
        affinity
            .and_then(|affinity| {
                affinity.requested_endpoint(headers, &backend.service_uid, &backend.endpoints)
            })
            .is_some()
    };
    let is_running = !canary.backend.endpoints.is_empty() || canary.backend.external_host().is_some();
    let is_selected = has_cookie_for(&canary.backend)
        || (!has_cookie_for(main) && canary.rule.selects(headers, rand::random()));
    if is_running && is_selected { &canary.backend } else { main }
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

/// Changes the head of a request into that for the application. Returns `None` if it is invalid.
pub(super) fn prepare_request_head(
    policy: &RoutePolicy,
    protocol: BackendProtocol,
    head: &mut Parts,
) -> Option<()> {
    let headers = &mut head.headers;
    if policy.basic_auth.is_some() {
        headers.remove(AUTHORIZATION);
    }
    if let Some(host) = &policy.upstream_host {
        headers.insert(HOST, host.clone());
    }
    policy.request_headers.apply_to_request(headers);
    let mut uri = http::uri::Parts::default();
    uri.path_and_query = Some(match &policy.rewrite {
        Some(rewrite) => {
            let target = PathAndQuery::try_from(rewrite.rewrite(head.uri.path(), head.uri.query())).ok();
            // A part of a segment can become `..`: `/public/$1` turns `/app../admin` into `/public/../admin`.
            target.filter(|target| !has_dot_segment(target.path()))?
        }
        None => head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")),
    });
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
    head.uri = Uri::from_parts(uri).ok()?;
    Some(())
}

pub(super) fn response_for_client(
    response: Response<Incoming>,
    read_timeout: Duration,
) -> Response<ResponseBody> {
    let (mut head, body) = response.into_parts();
    remove_connection_headers(&mut head.headers);
    head.version = Version::HTTP_11;
    Response::from_parts(head, ResponseBody::Download(DownloadBody::new(body, read_timeout)))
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
        let backend = |weight: u32| WeightedBackend { weight, ..WeightedBackend::default() };
        let backends = [backend(0), backend(1), backend(3)];
        let mut counts = [0; 4];
        for random in 0..400 {
            counts[choose_backend(&backends, random).unwrap().weight as usize] += 1;
        }
        assert_eq!(counts, [0, 100, 0, 300]);
        assert!(choose_backend(&[], 7).is_none() && choose_backend(&backends[..1], 7).is_none());
    }
}
