//! Asks the service of a forward authentication whether a request may pass. Any failure refuses the request.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CACHE_CONTROL, LOCATION, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use super::forwarding::{EndpointCandidates, prepare_request_head, response_for_client, select_backend};
use super::{EarlyResponse, ProxiedRequest, RequestHandler, RoutedRequest};
use crate::limits::message_limits::SMALL_READ_BYTES;
use crate::limits::transfer::Transfer;
use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::filters::RequestFilter;
use crate::routing::filters::forward_auth::{AuthDenial, ForwardAuth};
use crate::routing::filters::request_template::RequestVariables;
use crate::routing::request_matcher::{RequestFacts, TraefikRuleFacts};
use crate::routing::route_policy::RoutePolicy;
use crate::routing::table::{Route, RouteRank};
use crate::routing::url_path::normalize_path;
use crate::serving::error_page::{error_page, redirect};
use crate::serving::forwarded_headers::remove_connection_headers;
use crate::serving::message_body::{RequestBody, ResponseBody};

/// Traefik has the same limit.
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for the unused body of the service's response, so that the connection can be used again.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// Why the service has not decided about a request.
#[derive(Debug, thiserror::Error)]
enum AuthFailure {
    #[error("the variables give an invalid URL or header")]
    InvalidRequest,
    #[error("the URL leads to no Service and no route")]
    NoBackend,
    #[error("the URL leads to a route that needs authentication itself")]
    ProtectedRoute,
    #[error("the URL matches only a route for all paths, which leads to the protected application")]
    ProtectedApplication,
    #[error("no endpoint of the service responds, or its certificate is not trusted")]
    Unreachable,
    #[error("the service took too long")]
    Timeout,
    #[error("the service answered {0}")]
    UnexpectedStatus(StatusCode),
}

impl RequestHandler {
    /// Gives the request the headers that name its user. Returns the cookies of the service.
    pub(super) async fn authenticate(
        &self,
        auth: &ForwardAuth,
        routed: &RoutedRequest,
        request: &mut ProxiedRequest,
        transfer: &Transfer,
    ) -> Result<Vec<HeaderValue>, EarlyResponse> {
        let protocol = if auth.url.uses_tls { BackendProtocol::Http1OverTls } else { BackendProtocol::Http1 };
        request.reserve_memory(transfer, protocol).await?;
        let variables = routed.variables(&request.head);
        let result = timeout(AUTH_TIMEOUT, self.send_auth_request(auth, routed, &variables)).await;
        let response =
            result.unwrap_or(Err(AuthFailure::Timeout)).map_err(|error| failure_page(routed, &error))?;
        if !response.status().is_success() {
            let denial = denial_response(auth, response, &variables);
            return Err(denial.map_or_else(|error| failure_page(routed, &error), Box::new));
        }
        let (mut head, body) = response.into_parts();
        let _ = timeout(DISCARD_TIMEOUT, Limited::new(body, SMALL_READ_BYTES).collect()).await;
        remove_connection_headers(&mut head.headers);
        auth.set_identity_headers(&mut request.head.headers, &head.headers);
        Ok(head.headers.get_all(SET_COOKIE).iter().cloned().collect())
    }

    async fn send_auth_request(
        &self,
        auth: &ForwardAuth,
        routed: &RoutedRequest,
        variables: &RequestVariables<'_>,
    ) -> Result<Response<Incoming>, AuthFailure> {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = auth.method.as_ref().unwrap_or(&variables.head.method).clone();
        head.uri = auth.url.path.expand(variables).parse().map_err(|_| AuthFailure::InvalidRequest)?;
        head.headers = auth.headers_for_service(variables).ok_or(AuthFailure::InvalidRequest)?;
        let (own_route, default_policy) = (self.find_own_route(auth, routed, &head), RoutePolicy::default());
        let (backend, policy) = match &own_route {
            Some(route) => (select_backend(&route.action).ok(), &*route.policy),
            None => (auth.backend.as_ref(), &default_policy),
        };
        // A route that needs authentication may lead to the protected application, whose success would admit the client.
        if policy.basic_auth.is_some() || policy.filters.iter().any(RequestFilter::is_authentication) {
            return Err(AuthFailure::ProtectedRoute);
        }
        let backend = backend.ok_or(AuthFailure::NoBackend)?;
        // If the Ingress of the service is missing, the application may answer each path with its start page.
        if own_route.as_ref().is_some_and(|route| route.is_catch_all()) && routed.route.leads_to(backend) {
            return Err(AuthFailure::ProtectedApplication);
        }
        for filter in &policy.filters {
            if let RequestFilter::Path(change) = filter {
                change.apply(&mut head).ok_or(AuthFailure::InvalidRequest)?;
            }
        }
        prepare_request_head(policy, backend.protocol, &mut head).ok_or(AuthFailure::InvalidRequest)?;
        let addresses = self.selector.select_candidates(&self.backend_endpoints(backend).await, None);
        let candidates = EndpointCandidates { backend, addresses, connect_timeout: policy.timeouts.connect };
        let request = Request::from_parts(head.clone(), RequestBody::Empty);
        let answer = self.send_to_endpoint(&candidates, request, Some(&head), None).await;
        answer.map(|(_, response)| response).ok_or(AuthFailure::Unreachable)
    }

    /// Returns the route if the URL names a site of this proxy. Many routers do not forward connections from the LAN to
    /// their public address, and with `$host`, a lookup in DNS would let clients choose the service.
    fn find_own_route(&self, auth: &ForwardAuth, routed: &RoutedRequest, head: &Parts) -> Option<Arc<Route>> {
        let table = self.table.borrow().clone();
        let path = normalize_path(head.uri.path())?;
        // With its headers, the client could select another service. A gRPC server answers everything with 200.
        let headers = HeaderMap::new();
        let traefik = TraefikRuleFacts { host: &routed.host, client: None, encoded_path: head.uri.path() };
        let facts = RequestFacts {
            path: &path,
            query: head.uri.query(),
            method: &head.method,
            headers: &headers,
            traefik,
        };
        if auth.url.authority.is_none() {
            let route = table.ports.get(&routed.connection.port)?.find_route(&routed.host, &facts);
            // If the Ingress of the service is missing, a default backend could answer everything with success.
            return route.filter(|route| route.order.rank != RouteRank::Fallback).cloned();
        }
        let (host, port) = auth.backend.as_ref()?.external_host()?;
        let port = match port {
            80 => self.ports.http,
            443 => self.ports.https,
            port => port,
        };
        // A wildcard can also include the name of a service outside of the cluster.
        table.ports.get(&port)?.find_route_of_exact_host(host, &facts).cloned()
    }
}

fn denial_response(
    auth: &ForwardAuth,
    response: Response<Incoming>,
    variables: &RequestVariables<'_>,
) -> Result<Response<ResponseBody>, AuthFailure> {
    let mut response = response_for_client(response, AUTH_TIMEOUT);
    let mut denial = match (response.status(), &auth.sign_in_url, &auth.denial) {
        (StatusCode::UNAUTHORIZED, Some(url), _) => redirect(StatusCode::FOUND, &url.expand(variables)),
        (status, _, AuthDenial::Response { location_prefix }) if !status.is_informational() => {
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            let path = location.filter(|location| location.starts_with('/') && !location.starts_with("//"));
            if let Some(location) = path
                .and_then(|path| HeaderValue::from_bytes(format!("{location_prefix}{path}").as_bytes()).ok())
            {
                response.headers_mut().insert(LOCATION, location);
            }
            return Ok(response);
        }
        (status @ StatusCode::UNAUTHORIZED, None, AuthDenial::Status) => {
            let mut page = error_page(status, "Sign in to use this site.");
            for challenge in response.headers().get_all(WWW_AUTHENTICATE) {
                page.headers_mut().append(WWW_AUTHENTICATE, challenge.clone());
            }
            page
        }
        (status @ StatusCode::FORBIDDEN, _, AuthDenial::Status) => {
            error_page(status, "You may not use this page.")
        }
        (status, ..) => return Err(AuthFailure::UnexpectedStatus(status)),
    };
    let cookies: Vec<HeaderValue> = response.headers().get_all(SET_COOKIE).iter().cloned().collect();
    auth.add_cookies(&cookies, denial.status(), denial.headers_mut());
    denial.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(denial)
}

fn failure_page(routed: &RoutedRequest, error: &AuthFailure) -> EarlyResponse {
    tracing::debug!(route = %routed.route.owner, %error, "cannot authenticate request");
    Box::new(error_page(StatusCode::INTERNAL_SERVER_ERROR, "The sign-in service of this site does not work."))
}
