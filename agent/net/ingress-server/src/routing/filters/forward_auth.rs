//! Forward authentication: a service such as Authelia decides about each request before the application gets it.

use http::header::{CONTENT_LENGTH, HOST, SET_COOKIE, TRAILER};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use regex::Regex;

use super::request_template::{RequestTemplate, RequestVariables};
use super::{canonical_header_name, remove_reserved_headers};
use crate::routing::backend::WeightedBackend;

#[derive(Clone, Debug, Default)]
pub struct ForwardAuth {
    pub url: AuthUrl,
    /// `None` if the URL names the host of the request, or a Service that does not exist.
    pub backend: Option<WeightedBackend>,
    /// `None` stands for the method of the request.
    pub method: Option<Method>,
    /// The only headers of the client that the service gets. If this is empty, it gets all.
    pub client_headers: Vec<HeaderName>,
    /// Further headers for the service. Those with an empty value are removed.
    pub request_headers: Vec<(HeaderName, RequestTemplate)>,
    /// The headers of the service's response that the application gets.
    pub identity_headers: Vec<IdentityHeader>,
    pub identity_header_pattern: Option<Regex>,
    /// Where clients are redirected to if the service answers 401.
    pub sign_in_url: Option<RequestTemplate>,
    pub denial: AuthDenial,
    pub cookies: AuthCookies,
    /// With `satisfy: any`, a client that another access rule admits needs no sign-in.
    pub is_alternative: bool,
}

#[derive(Clone, Debug, Default)]
pub struct AuthUrl {
    pub uses_tls: bool,
    /// `None` stands for the host of the request.
    pub authority: Option<Authority>,
    /// The path with the query.
    pub path: RequestTemplate,
}

#[derive(Clone, Debug)]
pub struct IdentityHeader {
    /// The name in the response of the service.
    pub source: HeaderName,
    /// The name in the request for the application.
    pub target: HeaderName,
}

/// What a client gets if the service does not answer with success.
#[derive(Clone, Debug, Default)]
pub enum AuthDenial {
    /// 401 or 403. All other statuses count as a failure, as in nginx.
    #[default]
    Status,
    /// The response of the service, as in Traefik. The text is put before a `Location` that is only a path.
    Response { location_prefix: String },
}

/// Which cookies of the service the client gets with the response of the application.
#[derive(Clone, Debug, Default)]
pub enum AuthCookies {
    #[default]
    AllUnlessError,
    All,
    Named(Vec<String>),
}

impl IdentityHeader {
    pub fn from_name(name: HeaderName) -> Self {
        Self { source: name.clone(), target: name }
    }
}

impl AuthUrl {
    /// `parse_path` reads what follows the host. Returns `None` if the URL is invalid, or has a user name or another
    /// variable in its host than that of the request.
    pub fn parse(url: &str, parse_path: impl Fn(&str) -> Option<RequestTemplate>) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let is_own_host = ["$host", "$http_host", "$best_http_host", "$server_name"]
            .contains(&authority.replace(['{', '}'], "").as_str());
        let uses_tls = match scheme.to_lowercase().as_str() {
            "http" => false,
            "https" => true,
            "$scheme" if is_own_host => true,
            _ => return None,
        };
        let is_valid = |parsed: &Authority| {
            !parsed.host().is_empty() && (parsed.port_u16().is_some() || parsed.host() == authority)
        };
        let authority = match authority {
            _ if is_own_host => None,
            text if text.contains(['$', '@']) => return None,
            text => Some(text.parse().ok().filter(is_valid)?),
        };
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let path = parse_path(&path).filter(|_| !path.contains(char::is_whitespace))?;
        Some(Self { uses_tls, authority, path })
    }

    /// Returns the host and the port, unless the URL names the host of the request.
    pub fn host_and_port(&self) -> Option<(&str, u16)> {
        let authority = self.authority.as_ref()?;
        let port = authority.port_u16().unwrap_or(if self.uses_tls { 443 } else { 80 });
        Some((authority.host().trim_matches(['[', ']']), port))
    }
}

impl ForwardAuth {
    /// Returns the headers for the service, or `None` if a value is invalid.
    pub fn headers_for_service(&self, request: &RequestVariables<'_>) -> Option<HeaderMap> {
        let mut headers = request.head.headers.clone();
        // Services take the address of the page from these headers, whichever proxy asks them.
        remove_reserved_headers(&mut headers, |name| {
            let is_selected = self.client_headers.is_empty()
                || name.starts_with("x-forwarded-")
                || self.client_headers.iter().any(|selected| canonical_header_name(selected) == name);
            !is_selected || name.starts_with("x-original-") || name == "x-auth-request-redirect"
        });
        // A trusted proxy may pass on the value of its client, but the access rules are those of the route's host.
        headers.insert("x-forwarded-host", request.authority.parse().ok()?);
        let host = self.url.authority.as_ref().map_or(request.authority, Authority::as_str);
        headers.insert(HOST, host.parse().ok()?);
        for (name, template) in &self.request_headers {
            match template.expand(request).as_str() {
                "" => headers.remove(name),
                value => headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?),
            };
        }
        headers.remove(CONTENT_LENGTH);
        Some(headers)
    }

    /// Replaces the headers that tell the application who the user is with those of the service's response.
    pub fn set_identity_headers(&self, request: &mut HeaderMap, response: &HeaderMap) {
        let matches_pattern = |name: &str| {
            !["host", "content-length"].contains(&name)
                && self.identity_header_pattern.as_ref().is_some_and(|pattern| pattern.is_match(name))
        };
        let copies = || self.identity_headers.iter().filter(|header| header.target != CONTENT_LENGTH);
        let targets: Vec<String> = copies().map(|header| canonical_header_name(&header.target)).collect();
        remove_reserved_headers(request, |name| {
            matches_pattern(name) || targets.iter().any(|target| target == name)
        });
        // The pattern is also matched against the names as sent, because it can have characters that canonical names lack.
        let own_names: Vec<_> =
            request.keys().filter(|name| matches_pattern(name.as_str())).cloned().collect();
        for name in own_names {
            request.remove(name);
        }
        // Without this header, the client cannot send fields after the body to an application with HTTP/1.
        request.remove(TRAILER);
        let matching_names = response.keys().filter(|name| matches_pattern(name.as_str()));
        let listed_names = copies().map(|header| (&header.source, &header.target));
        for (source, target) in matching_names.map(|name| (name, name)).chain(listed_names) {
            request.remove(target);
            for value in response.get_all(source).iter().filter(|value| !value.is_empty()) {
                request.append(target, value.clone());
            }
        }
    }

    /// Adds the cookies of the service, which renew the session, to a response with this status.
    pub fn add_cookies(&self, cookies: &[HeaderValue], status: StatusCode, response: &mut HeaderMap) {
        let is_selected = |cookie: &&HeaderValue| match &self.cookies {
            AuthCookies::AllUnlessError => status.as_u16() < 400,
            AuthCookies::All => true,
            AuthCookies::Named(names) => {
                names.iter().any(|name| cookie.as_bytes().starts_with(format!("{name}=").as_bytes()))
            }
        };
        for cookie in cookies.iter().filter(is_selected) {
            response.append(SET_COOKIE, cookie.clone());
        }
    }
}

/// Parses a list of headers that is part of this program.
pub fn header_templates(headers: &[(&'static str, &str)]) -> Vec<(HeaderName, RequestTemplate)> {
    let parse = |(name, value): &(&'static str, &str)| {
        Some((HeaderName::from_static(name), RequestTemplate::parse(value).ok()?))
    };
    headers.iter().filter_map(parse).collect()
}
