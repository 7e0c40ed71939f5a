//! Changes of the headers of requests and responses.

use http::header::{ACCESS_CONTROL_REQUEST_METHOD, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use super::{canonical_header_name, remove_reserved_headers};
use crate::routing::cors::CorsPolicy;

/// Changes of the headers of a request or response.
#[derive(Clone, Debug, Default)]
pub struct HeaderChanges {
    pub set: Vec<(HeaderName, HeaderValue)>,
    pub add: Vec<(HeaderName, HeaderValue)>,
    pub remove: Vec<HeaderName>,
}

impl HeaderChanges {
    pub fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }

    /// An application trusts the headers that the proxy sets or removes, so other spellings are removed too.
    pub fn apply_to_request(&self, headers: &mut HeaderMap) {
        let names = self.remove.iter().chain(self.set.iter().map(|(name, _)| name));
        let names: Vec<String> = names.map(canonical_header_name).collect();
        if !names.is_empty() {
            remove_reserved_headers(headers, |name| names.iter().any(|reserved| reserved == name));
        }
        self.apply(headers);
    }
}

/// The middleware `headers` of Traefik.
#[derive(Debug, Default)]
pub struct HeadersFilter {
    pub request: HeaderChanges,
    pub response: HeaderChanges,
    /// The value of `Strict-Transport-Security` for responses with TLS.
    pub hsts: Option<HeaderValue>,
    pub cors: Option<CorsPolicy>,
}

impl HeadersFilter {
    /// Whether the filter answers the request itself.
    pub fn is_preflight(&self, request: &Parts) -> bool {
        self.cors.is_some()
            && request.method == Method::OPTIONS
            && [ORIGIN, ACCESS_CONTROL_REQUEST_METHOD].iter().all(|name| request.headers.contains_key(name))
    }
}

/// Returns the value of `Strict-Transport-Security`.
pub fn hsts_value(seconds: u64, includes_subdomains: bool, allows_preload: bool) -> Option<HeaderValue> {
    let subdomains = if includes_subdomains { "; includeSubDomains" } else { "" };
    let preload = if allows_preload { "; preload" } else { "" };
    format!("max-age={seconds}{subdomains}{preload}").parse().ok()
}
