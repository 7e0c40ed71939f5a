//! Translates the Middleware `headers`.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::HeaderName;
use http::header::STRICT_TRANSPORT_SECURITY;
use ingress_server::routing::cors::CorsPolicy;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::filters::headers::{HeaderChanges, HeadersFilter, hsts_value};
use ingress_server::routing::filters::redirects::{RedirectFilter, UrlChange};
use serde::Deserialize;

use super::specs::MiddlewareError;
use crate::translate::annotations::is_connection_header;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct HeadersSpec {
    custom_request_headers: BTreeMap<String, String>,
    custom_response_headers: BTreeMap<String, String>,
    access_control_allow_credentials: bool,
    access_control_allow_headers: Vec<String>,
    access_control_allow_methods: Vec<String>,
    access_control_allow_origin_list: Vec<String>,
    access_control_allow_origin_list_regex: Vec<String>,
    access_control_expose_headers: Vec<String>,
    access_control_max_age: u32,
    allowed_hosts: Vec<String>,
    sts_seconds: u64,
    sts_include_subdomains: bool,
    sts_preload: bool,
    #[serde(rename = "forceSTSHeader")]
    force_sts_header: bool,
    frame_deny: bool,
    custom_frame_options_value: String,
    content_type_nosniff: bool,
    browser_xss_filter: bool,
    #[serde(rename = "customBrowserXSSValue")]
    custom_browser_xss_value: String,
    content_security_policy: String,
    content_security_policy_report_only: String,
    public_key: String,
    referrer_policy: String,
    permissions_policy: String,
    feature_policy: String,
    /// Switches off HSTS, the redirect and `allowedHosts`.
    is_development: bool,
    ssl_redirect: bool,
    ssl_temporary_redirect: bool,
    ssl_host: String,
    ssl_force_host: bool,
    /// Ignored, because a response that depends on the origin always has `Vary: Origin`.
    #[serde(rename = "addVaryHeader")]
    _add_vary_header: bool,
    /// The setting `ingress.trusted_proxies` replaces `hostsProxyHeaders` and `sslProxyHeaders`.
    #[serde(rename = "hostsProxyHeaders")]
    _hosts_proxy_headers: Vec<String>,
    #[serde(rename = "sslProxyHeaders")]
    _ssl_proxy_headers: BTreeMap<String, String>,
}

impl HeadersSpec {
    /// Returns a field that has no effect, and without which no client gets further.
    pub fn ignored_field(&self) -> Option<&'static str> {
        (!self.access_control_allow_origin_list_regex.is_empty())
            .then_some("accessControlAllowOriginListRegex")
    }

    pub fn into_filters(self) -> Result<Vec<RequestFilter>, MiddlewareError> {
        if !self.allowed_hosts.is_empty() && !self.is_development {
            return Err(MiddlewareError::invalid(
                "allowedHosts",
                "removed: name the hosts in the rules of the Ingress",
            ));
        }
        if !self.ssl_host.is_empty()
            && (self.ssl_force_host || self.ssl_redirect || self.ssl_temporary_redirect)
        {
            return Err(MiddlewareError::invalid("sslHost", "removed: use a Middleware with redirectRegex"));
        }
        let mut filter = HeadersFilter { cors: self.cors_policy(), ..HeadersFilter::default() };
        for (name, value) in &self.custom_request_headers {
            add_change(&mut filter.request, name, value)?;
        }
        for (name, value) in self.security_headers().into_iter().filter(|(_, value)| !value.is_empty()) {
            add_change(&mut filter.response, name, value)?;
        }
        for (name, value) in &self.custom_response_headers {
            add_change(&mut filter.response, name, value)?;
        }
        if self.sts_seconds > 0 && !self.is_development {
            filter.hsts = hsts_value(self.sts_seconds, self.sts_include_subdomains, self.sts_preload);
            let forced = filter.hsts.clone().filter(|_| self.force_sts_header);
            filter.response.set.extend(forced.map(|value| (STRICT_TRANSPORT_SECURITY, value)));
        }
        let has_redirect = (self.ssl_redirect || self.ssl_temporary_redirect) && !self.is_development;
        let change = UrlChange::Scheme { uses_tls: true, port: None };
        let redirect =
            RequestFilter::Redirect(RedirectFilter { change, is_permanent: !self.ssl_temporary_redirect });
        Ok(has_redirect
            .then_some(redirect)
            .into_iter()
            .chain([RequestFilter::Headers(Arc::new(filter))])
            .collect())
    }

    fn security_headers(&self) -> [(&'static str, &str); 9] {
        fn select<'a>(custom: &'a str, is_on: bool, standard: &'a str) -> &'a str {
            if custom.is_empty() && is_on { standard } else { custom }
        }
        [
            ("x-frame-options", select(&self.custom_frame_options_value, self.frame_deny, "DENY")),
            ("x-content-type-options", select("", self.content_type_nosniff, "nosniff")),
            (
                "x-xss-protection",
                select(&self.custom_browser_xss_value, self.browser_xss_filter, "1; mode=block"),
            ),
            ("content-security-policy", &self.content_security_policy),
            ("content-security-policy-report-only", &self.content_security_policy_report_only),
            ("public-key-pins", &self.public_key),
            ("referrer-policy", &self.referrer_policy),
            ("permissions-policy", &self.permissions_policy),
            ("feature-policy", &self.feature_policy),
        ]
    }

    fn cors_policy(&self) -> Option<CorsPolicy> {
        (!self.access_control_allow_origin_list.is_empty()).then(|| CorsPolicy {
            allowed_origins: self.access_control_allow_origin_list.clone(),
            allowed_methods: self.access_control_allow_methods.join(","),
            allowed_headers: self.access_control_allow_headers.join(","),
            exposed_headers: self.access_control_expose_headers.join(","),
            allows_credentials: self.access_control_allow_credentials,
            max_age_seconds: self.access_control_max_age,
        })
    }
}

/// An empty value removes the header. The proxy sets the headers of the connection itself, also for WebSocket.
fn add_change(changes: &mut HeaderChanges, name: &str, value: &str) -> Result<(), MiddlewareError> {
    let invalid = || MiddlewareError::invalid(&format!("{name:?}"), "a header with printable text");
    let name: HeaderName = name.parse().map_err(|_| invalid())?;
    // Line breaks become spaces, because long values such as a Content-Security-Policy are often YAML block scalars.
    match value.trim().replace(['\r', '\n'], " ").as_str() {
        _ if is_connection_header(name.as_str()) => {}
        "" => changes.remove.push(name),
        value => changes.set.push((name, value.parse().map_err(|_| invalid())?)),
    }
    Ok(())
}
