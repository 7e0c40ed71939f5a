//! Answers requests: finds the route, applies its policy, and forwards the request to an endpoint.

mod auth_request;
mod filtering;
mod forwarding;
mod passthrough;
pub mod site_outcomes;

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use home_network::HomeNetwork;
use http::header::{
    AUTHORIZATION, CONNECTION, HOST, HeaderMap, HeaderValue, ORIGIN, RETRY_AFTER, STRICT_TRANSPORT_SECURITY,
    WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use parking_lot::RwLock;
use resources::rules::home_names::is_home_name;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::auth::client_certificates::{CertificateRefusal, PresentedCertificates};
use crate::auth::password_cache::PasswordCache;
use crate::auth::password_file::BasicAuth;
use crate::limits::client_body::ClientBody;
use crate::limits::request_limiter::RequestLimiter;
use crate::limits::transfer::Transfer;
use crate::ports::IngressPorts;
use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::filters::request_limit::RequestLimit;
use crate::routing::filters::request_template::RequestVariables;
use crate::routing::filters::{RequestFilter, remove_reserved_headers};
use crate::routing::request_matcher::{RequestFacts, TraefikRuleFacts};
use crate::routing::route_policy::HttpsRedirect;
use crate::routing::table::{HandshakeRules, RedirectTarget, Route, RouteAction, RoutingTable};
use crate::routing::url_path::{clean_path, normalize_path};
use crate::serving::endpoint_connections::EndpointConnections;
use crate::serving::endpoint_selector::EndpointSelector;
use crate::serving::error_page::{challenge_response, error_page, preflight_response, redirect};
use crate::serving::forwarded_headers::{
    ClientConnection, TrustedProxies, is_forwarded_with_tls, remove_connection_headers, requested_upgrade,
    set_forwarded_headers,
};
use crate::serving::host_resolver::HostResolver;
use crate::serving::message_body::ResponseBody;
use crate::serving::request_host::{host_of_authority, request_authority};

const HOME_ONLY_MESSAGE: &str = "This site answers only its home network. Its owner can add your network to the \
    setting homeNetworks, add your proxy to ingress.trustedProxies, or give the site an allow list.";

pub struct RequestHandler {
    pub table: watch::Receiver<Arc<RoutingTable>>,
    pub ports: IngressPorts,
    pub trusted_proxies: TrustedProxies,
    pub home_network: RwLock<HomeNetwork>,
    pub connections: Arc<EndpointConnections>,
    pub selector: Arc<EndpointSelector>,
    pub resolver: HostResolver,
    pub limiter: RequestLimiter,
    pub passwords: PasswordCache,
    pub outcomes: site_outcomes::SiteOutcomes,
    /// Connections that were upgraded, for example to WebSocket.
    pub upgraded_connections: TaskTracker,
}

/// A request with its route.
struct RoutedRequest {
    connection: ClientConnection,
    client: IpAddr,
    is_from_home: bool,
    /// The host as the client wrote it, possibly with a port.
    authority: String,
    host: String,
    /// The normalized path.
    path: String,
    route: Arc<Route>,
    /// True if the request has no TLS, although its host asks for TLS.
    is_tls_host: bool,
    /// Whether the client has used TLS, here or at a trusted proxy.
    is_encrypted: bool,
    /// True if a proxy that is not trusted says that it has received the request with TLS.
    has_unverified_tls: bool,
}

/// A request on its way to the application.
struct ProxiedRequest {
    head: Parts,
    body: ClientBody,
    /// The protocol to which the client wants to change.
    upgrade: Option<(HeaderValue, OnUpgrade)>,
    /// True after the memory for forwarding was reserved. Requests that waited for it twice would block each other.
    has_reserved_memory: bool,
}

/// A response with which the proxy ends a request early.
type EarlyResponse = Box<Response<ResponseBody>>;

impl RoutedRequest {
    fn variables<'a>(&'a self, head: &'a Parts) -> RequestVariables<'a> {
        RequestVariables { head, client: self.client, host: &self.host, authority: &self.authority }
    }

    /// Behind a proxy that is not trusted, the browser may be at `location` already, and would be redirected in a loop.
    fn redirect(&self, uri: &Uri, status: StatusCode, location: &str) -> Response<ResponseBody> {
        let path_and_query = uri.path_and_query().map_or("/", PathAndQuery::as_str);
        if self.has_unverified_tls && location == format!("https://{}{path_and_query}", self.authority) {
            let message = "This site needs HTTPS, and does not know the proxy that has ended TLS. Its owner can add \
                the proxy to the annotation bramble.io/trusted-proxies of the IngressClass.";
            return error_page(StatusCode::BAD_REQUEST, message);
        }
        redirect(status, location)
    }
}

impl ProxiedRequest {
    async fn reserve_memory(
        &mut self,
        transfer: &Transfer,
        protocol: BackendProtocol,
    ) -> Result<(), EarlyResponse> {
        self.has_reserved_memory = self.has_reserved_memory || transfer.reserve_forwarding(protocol).await;
        if self.has_reserved_memory { Ok(()) } else { Err(Box::new(too_many_requests())) }
    }
}

impl RequestHandler {
    pub async fn handle_request(
        &self,
        connection: ClientConnection,
        client: IpAddr,
        mut request: Request<ClientBody>,
        transfer: &Arc<Transfer>,
    ) -> Response<ResponseBody> {
        let routed = match self.find_route(connection, client, &mut request) {
            Ok(routed) => routed,
            Err(response) => return *response,
        };
        let policy = routed.route.policy.clone();
        let origin = policy.cors.as_ref().and_then(|_| request.headers().get(ORIGIN)).cloned();
        let hsts = policy.hsts.as_ref().filter(|_| routed.is_encrypted);
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let has_credentials = request.headers().contains_key(AUTHORIZATION);
        let outcome = self.outcomes.begin_request(&routed, &method, &uri, has_credentials);
        let mut response = match self.answer_directly(&routed, &request) {
            Some(response) => response,
            None => self.serve_request(&routed, request, transfer).await.unwrap_or_else(|response| *response),
        };
        outcome.finish(&response);
        if let Some(cors) = &policy.cors {
            cors.add_headers(origin.as_ref(), response.headers_mut());
        }
        policy.response_headers.apply(response.headers_mut());
        if let Some(hsts) = hsts {
            response.headers_mut().entry(STRICT_TRANSPORT_SECURITY).or_insert_with(|| hsts.clone());
        }
        tracing::debug!(
            client = %routed.client, %method, host = %routed.host, path = uri.path(), route = %routed.route.owner,
            status = response.status().as_u16(), "answered request"
        );
        response
    }

    /// Cleans the path of the request, so that all later steps see the path by which the route was selected.
    fn find_route(
        &self,
        connection: ClientConnection,
        client: IpAddr,
        request: &mut Request<ClientBody>,
    ) -> Result<RoutedRequest, EarlyResponse> {
        if request.method() == Method::CONNECT {
            let message = "This server is not a proxy for other sites.";
            return Err(Box::new(error_page(StatusCode::METHOD_NOT_ALLOWED, message)));
        }
        clean_uri(request.uri_mut()).ok_or_else(invalid_address)?;
        let uri = request.uri();
        let Some(authority) = request_authority(request).map(str::to_owned) else {
            return Err(Box::new(error_page(
                StatusCode::BAD_REQUEST,
                "The request needs exactly one valid host.",
            )));
        };
        let host = host_of_authority(&authority);
        let Some(path) = normalize_path(uri.path()) else {
            return Err(invalid_address());
        };
        let table = self.table.borrow().clone();
        // A tunnel, or a proxy's redirect to HTTPS, leads the CA's request to another port than 80.
        if request.method() == Method::GET
            && let Some(answer) = table.find_challenge_answer(&host, &path)
        {
            return Err(Box::new(challenge_response(answer)));
        }
        let facts = RequestFacts {
            path: &path,
            query: uri.query(),
            method: request.method(),
            headers: request.headers(),
            traefik: TraefikRuleFacts { host: &host, client: Some(client), encoded_path: uri.path() },
        };
        let find_on_port = |port: u16| table.ports.get(&port)?.find_route_for_client(&host, &facts);
        let Some(mut route) = find_on_port(connection.port) else {
            return Err(Box::new(error_page(StatusCode::NOT_FOUND, "There is no such page here.")));
        };
        if let Some(met_rules) = request.extensions().get::<HandshakeRules>()
            && let Some(port) = table.ports.get(&connection.port)
            && !met_rules.includes(port.find_handshake_rules(&host))
        {
            return Err(misdirected_request());
        }
        let is_tls_host = !connection.uses_tls && table.is_tls_host(self.ports.https, &host);
        let has_forwarded_tls = is_forwarded_with_tls(request.headers());
        let is_encrypted = has_forwarded_tls
            .filter(|_| self.trusted_proxies.contains(connection.address))
            .unwrap_or(connection.uses_tls);
        let has_unverified_tls = has_forwarded_tls == Some(true) && !is_encrypted;
        let skips_redirect = match route.policy.https_redirect {
            HttpsRedirect::Never => false,
            HttpsRedirect::ForTlsHosts => is_tls_host && has_forwarded_tls == Some(true),
            HttpsRedirect::Always => is_encrypted && !connection.uses_tls,
        };
        if skips_redirect {
            // The redirect would have led to the routes for HTTPS, and only they may have the access rules of the path.
            let can_replace = |secure: &Arc<Route>| {
                secure.protection.is_some() || (is_encrypted && route.protection.is_none())
            };
            route = find_on_port(self.ports.https).filter(can_replace).unwrap_or(route);
        }
        let is_trusted_proxy = |address| self.trusted_proxies.contains(address);
        let is_from_home =
            self.home_network.read().is_home_request(connection.address, request.headers(), is_trusted_proxy);
        if !is_from_home && is_home_name(&host) && !route.policy.has_own_allow_list() {
            return Err(Box::new(error_page(StatusCode::FORBIDDEN, HOME_ONLY_MESSAGE)));
        }
        Ok(RoutedRequest {
            connection,
            client,
            is_from_home,
            authority,
            host,
            path,
            route,
            is_tls_host,
            is_encrypted,
            has_unverified_tls,
        })
    }

    /// Returns the response if the request is not for an endpoint: redirects and CORS preflights.
    fn answer_directly(
        &self,
        routed: &RoutedRequest,
        request: &Request<ClientBody>,
    ) -> Option<Response<ResponseBody>> {
        let policy = &routed.route.policy;
        let path_and_query = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
        let is_redirected_to_https = match policy.https_redirect {
            HttpsRedirect::Never => false,
            // This redirect is a convenience, so a client that lies about its proxy only harms itself.
            HttpsRedirect::ForTlsHosts => routed.is_tls_host && !routed.has_unverified_tls,
            HttpsRedirect::Always => true,
        };
        if is_redirected_to_https && !routed.is_encrypted {
            let location = format!("https://{}{}{path_and_query}", routed.host, self.https_port_suffix());
            return Some(routed.redirect(request.uri(), StatusCode::PERMANENT_REDIRECT, &location));
        }
        if let Some(app_root) = policy.app_root.as_ref().filter(|_| routed.path == "/") {
            return Some(redirect(StatusCode::FOUND, app_root));
        }
        if let RouteAction::Redirect(target) = &routed.route.action {
            return Some(redirect_response(target, routed, request.uri()));
        }
        (policy.cors.is_some() && request.method() == Method::OPTIONS).then(preflight_response)
    }

    /// Checks the access rules, and passes the request through the filters to the application.
    async fn serve_request(
        &self,
        routed: &RoutedRequest,
        mut request: Request<ClientBody>,
        transfer: &Arc<Transfer>,
    ) -> Result<Response<ResponseBody>, EarlyResponse> {
        let policy = &routed.route.policy;
        for limit in &policy.limits {
            self.check_limit(limit, routed, transfer)?;
        }
        let certificate_headers = check_client_certificate(routed, &request)?;
        let is_admitted = self.check_access(routed, request.headers()).await?;
        if policy.max_body_bytes.is_some_and(|limit| request.body().size_hint().lower() > limit) {
            let message = "The request is too large for this site.";
            return Err(Box::new(error_page(StatusCode::PAYLOAD_TOO_LARGE, message)));
        }
        let upgrade =
            requested_upgrade(request.headers()).map(|name| (name, hyper::upgrade::on(&mut request)));
        let (mut head, body) = request.into_parts();
        // This comes first. Otherwise `Connection: Remote-User` would remove a header that a filter has set.
        self.replace_client_headers(routed, &mut head.headers);
        if policy.reserves_certificate_headers || !certificate_headers.is_empty() {
            remove_reserved_headers(&mut head.headers, |name| name.starts_with("ssl-client-"));
            for (name, value) in certificate_headers {
                head.headers
                    .insert(name, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid_address())?);
            }
        }
        let request = ProxiedRequest { head, body, upgrade, has_reserved_memory: false };
        if policy.filters.is_empty() {
            self.forward_to_backend(routed, request, transfer).await
        } else {
            // The box keeps the future of all other requests small.
            Ok(Box::pin(self.filter_and_forward(routed, request, is_admitted, transfer)).await)
        }
    }

    fn check_limit(
        &self,
        limit: &RequestLimit,
        routed: &RoutedRequest,
        transfer: &Transfer,
    ) -> Result<(), EarlyResponse> {
        let permit = self.limiter.admit(limit, routed.client).map_err(|exceeded| {
            let mut page = error_page(
                StatusCode::TOO_MANY_REQUESTS,
                "This site gets too many requests. Try again later.",
            );
            page.headers_mut().insert(RETRY_AFTER, (exceeded.retry_after.as_secs() + 1).into());
            Box::new(page)
        })?;
        if let Some(permit) = permit {
            transfer.keep_permit(permit);
        }
        Ok(())
    }

    /// Checks the networks and the password. Returns true if one of them admits the client under `satisfy: any`.
    async fn check_access(&self, routed: &RoutedRequest, headers: &HeaderMap) -> Result<bool, EarlyResponse> {
        let policy = &routed.route.policy;
        let has_forward_auth = || policy.filters.iter().any(RequestFilter::is_alternative_authentication);
        let has_choice = policy.satisfies_any && (policy.basic_auth.is_some() || has_forward_auth());
        let addresses = &policy.client_addresses;
        if !addresses.allows(routed.client) {
            if !has_choice || addresses.denies(routed.client) {
                return Err(Box::new(forbidden_network(StatusCode::FORBIDDEN)));
            }
        } else if has_choice && addresses.allowed.is_some() {
            return Ok(true);
        }
        let Some(auth) = &policy.basic_auth else { return Ok(false) };
        match self.signed_in_user(auth, headers).await {
            Some(_) => Ok(has_choice),
            None if has_choice && has_forward_auth() => Ok(false),
            None => Err(Box::new(unauthorized_response(auth))),
        }
    }

    fn https_port_suffix(&self) -> String {
        if self.ports.https == 443 { String::new() } else { format!(":{}", self.ports.https) }
    }

    async fn signed_in_user(&self, auth: &BasicAuth, headers: &HeaderMap) -> Option<String> {
        let credentials = headers.get(AUTHORIZATION).and_then(|value| {
            let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
            let decoded = BASE64_STANDARD
                .decode(encoded.trim())
                .ok()
                .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
            String::from_utf8(decoded).ok()
        });
        let (user, password) = credentials.as_deref()?.split_once(':')?;
        self.passwords.verify(auth.users.as_ref()?, user, password).await.then(|| user.to_owned())
    }

    /// Removes the headers of the client that applications must not get or trust, and adds those of a proxy.
    fn replace_client_headers(&self, routed: &RoutedRequest, headers: &mut HeaderMap) {
        remove_connection_headers(headers);
        if let Ok(host) = HeaderValue::from_bytes(routed.authority.as_bytes()) {
            headers.insert(HOST, host);
        }
        set_forwarded_headers(headers, &routed.connection, routed.client, &self.trusted_proxies);
    }
}

/// Replaces the path by its cleaned form, and leaves the query as it is. Returns `None` if the path is invalid.
fn clean_uri(uri: &mut Uri) -> Option<()> {
    let path = clean_path(uri.path())?;
    if path != uri.path() {
        let target = uri.query().map_or_else(|| path.to_string(), |query| format!("{path}?{query}"));
        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(target.parse().ok()?);
        *uri = Uri::from_parts(parts).ok()?;
    }
    Some(())
}

/// Returns the headers that describe the certificate. There are none if the route does not ask for one.
fn check_client_certificate(
    routed: &RoutedRequest,
    request: &Request<ClientBody>,
) -> Result<Vec<(&'static str, String)>, EarlyResponse> {
    let Some(policy) = &routed.route.policy.client_certificate else { return Ok(Vec::new()) };
    let result = match request.extensions().get::<Arc<PresentedCertificates>>() {
        Some(certificates) => policy.check(certificates),
        None if routed.connection.uses_tls => return Err(misdirected_request()),
        None => policy.check(&PresentedCertificates::default()),
    };
    result.map_err(|refusal| {
        Box::new(match (refusal, &policy.options.error_page) {
            (CertificateRefusal::OtherSubject, _) => {
                error_page(StatusCode::FORBIDDEN, "Your certificate is not for this site.")
            }
            (CertificateRefusal::MissingOrInvalid, Some(url)) => redirect(StatusCode::FOUND, url),
            (CertificateRefusal::MissingOrInvalid, None) => {
                error_page(StatusCode::BAD_REQUEST, "This site needs a valid client certificate.")
            }
        })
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

fn forbidden_network(status: StatusCode) -> Response<ResponseBody> {
    error_page(status, "This site is not available from your network.")
}

/// The response if the handshake was for another host. After this status, browsers open a new connection.
fn misdirected_request() -> EarlyResponse {
    let mut page = error_page(StatusCode::MISDIRECTED_REQUEST, "This site needs a connection of its own.");
    page.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    Box::new(page)
}

fn invalid_address() -> EarlyResponse {
    Box::new(error_page(StatusCode::BAD_REQUEST, "The address is invalid."))
}

fn unauthorized_response(auth: &BasicAuth) -> Response<ResponseBody> {
    let mut response = error_page(StatusCode::UNAUTHORIZED, "Sign in to use this site.");
    let realm = auth.realm.replace(['"', '\\'], "");
    let challenge = HeaderValue::from_bytes(format!("Basic realm=\"{realm}\", charset=\"UTF-8\"").as_bytes());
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
