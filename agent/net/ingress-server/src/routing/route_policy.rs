//! What a route does with its requests, apart from where it sends them.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderValue};
use ipnet::IpNet;

use crate::auth::client_certificates::ClientCertificatePolicy;
use crate::auth::password_file::BasicAuth;
use crate::routing::canary::{Canary, cookie_value};
use crate::routing::cors::CorsPolicy;
use crate::routing::filters::RequestFilter;
pub use crate::routing::filters::headers::HeaderChanges;
use crate::routing::filters::request_limit::RequestLimit;
use crate::routing::url_path::PathRewrite;

#[derive(Clone, Debug, Default)]
pub struct RoutePolicy {
    pub https_redirect: HttpsRedirect,
    /// Where requests for `/` are redirected to.
    pub app_root: Option<String>,
    /// These count before the access rules, so that they also slow down guesses of passwords.
    pub limits: Vec<RequestLimit>,
    pub client_certificate: Option<Arc<ClientCertificatePolicy>>,
    /// True if the application may trust the headers `ssl-client-*`, even while no certificate is checked.
    pub reserves_certificate_headers: bool,
    pub client_addresses: ClientAddressRules,
    pub basic_auth: Option<BasicAuth>,
    /// True if one of the allowed networks, the password and the forward authentication is enough.
    pub satisfies_any: bool,
    pub filters: Vec<RequestFilter>,
    pub cors: Option<CorsPolicy>,
    pub rewrite: Option<PathRewrite>,
    /// The host that the application sees, if it is not the one in the request.
    pub upstream_host: Option<HeaderValue>,
    pub max_body_bytes: Option<u64>,
    pub timeouts: ProxyTimeouts,
    pub affinity: Option<CookieAffinity>,
    pub canary: Option<Arc<Canary>>,
    /// The value of `Strict-Transport-Security` for responses with TLS that have none.
    pub hsts: Option<HeaderValue>,
    pub request_headers: HeaderChanges,
    pub response_headers: HeaderChanges,
}

impl RoutePolicy {
    /// Whether the site itself names the networks of its visitors. A list for all sites does not count.
    pub fn has_own_allow_list(&self) -> bool {
        let is_own = |filter: &RequestFilter| matches!(filter, RequestFilter::AllowList { is_own: true, .. });
        self.client_addresses.allowed.is_some() || self.filters.iter().any(is_own)
    }
}

/// Whether requests without TLS are redirected to HTTPS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HttpsRedirect {
    #[default]
    Never,
    /// If the host asks for TLS, also while its certificate is missing.
    ForTlsHosts,
    Always,
}

/// The clients that may use a route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientAddressRules {
    /// `None` allows all clients.
    pub allowed: Option<Vec<IpNet>>,
    pub denied: Vec<IpNet>,
}

impl ClientAddressRules {
    pub fn allows(&self, client: IpAddr) -> bool {
        let contains = |networks: &Vec<IpNet>| networks.iter().any(|network| network.contains(&client));
        self.allowed.as_ref().is_none_or(contains) && !self.denies(client)
    }

    pub fn denies(&self, client: IpAddr) -> bool {
        self.denied.iter().any(|network| network.contains(&client))
    }
}

#[derive(Clone, Debug)]
pub struct ProxyTimeouts {
    pub connect: Duration,
    /// The longest silence of the application.
    pub read: Duration,
    /// The longest pause of an upload.
    pub send: Duration,
    /// The longest time until the application's response begins.
    pub response: Option<Duration>,
}

impl Default for ProxyTimeouts {
    /// Long polls and slow reports are common, so only a broken application reaches these limits.
    fn default() -> Self {
        let hour = Duration::from_secs(3600);
        Self { connect: Duration::from_secs(5), read: hour, send: hour, response: None }
    }
}

/// Sends the requests of a browser to the same pod, with a cookie.
#[derive(Clone, Debug)]
pub struct CookieAffinity {
    pub name: String,
    pub path: String,
    pub domain: Option<String>,
    pub max_age_seconds: Option<u32>,
    pub is_secure: bool,
    pub same_site: Option<String>,
}

impl Default for CookieAffinity {
    fn default() -> Self {
        Self {
            name: "INGRESSCOOKIE".into(),
            path: "/".into(),
            domain: None,
            max_age_seconds: None,
            is_secure: false,
            same_site: None,
        }
    }
}

impl CookieAffinity {
    /// The value of the cookie for an endpoint. It is the same on all nodes, and does not reveal the address: clients
    /// do not know the UID of the service.
    pub fn endpoint_value(service_uid: &str, endpoint: SocketAddr) -> String {
        let digest =
            ring::digest::digest(&ring::digest::SHA256, format!("{service_uid} {endpoint}").as_bytes());
        hex::encode(&digest.as_ref()[..16])
    }

    /// Returns the endpoint that the cookie of a request names.
    pub fn requested_endpoint(
        &self,
        headers: &HeaderMap,
        service_uid: &str,
        endpoints: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let value = self.requested_value(headers)?;
        endpoints.iter().copied().find(|endpoint| Self::endpoint_value(service_uid, *endpoint) == value)
    }

    fn requested_value<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        cookie_value(headers, &self.name)
    }

    /// Returns `None` if the settings contain invalid characters.
    pub fn set_cookie_header(&self, value: &str) -> Option<HeaderValue> {
        let mut text = format!("{}={value}; Path={}; HttpOnly", self.name, self.path);
        if let Some(seconds) = self.max_age_seconds {
            let _ = write!(text, "; Max-Age={seconds}");
        }
        if let Some(domain) = &self.domain {
            let _ = write!(text, "; Domain={domain}");
        }
        if let Some(same_site) = &self.same_site {
            let _ = write!(text, "; SameSite={same_site}");
        }
        if self.is_secure {
            text.push_str("; Secure");
        }
        HeaderValue::from_bytes(text.as_bytes()).ok()
    }
}

#[cfg(test)]
mod tests {
    use http::header::COOKIE;

    use super::*;

    #[test]
    fn address_rules_select_clients() {
        let networks =
            |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpNet>>();
        let rules = ClientAddressRules {
            allowed: Some(networks(&["10.0.0.0/8", "fd00::/8"])),
            denied: networks(&["10.1.0.0/16"]),
        };
        for (client, expected) in
            [("10.0.0.1", true), ("10.1.0.1", false), ("192.168.1.1", false), ("fd00::1", true)]
        {
            assert_eq!(rules.allows(client.parse().unwrap()), expected, "{client}");
        }
        assert!(ClientAddressRules::default().allows("10.0.0.1".parse().unwrap()));
        let deny_all = ClientAddressRules { allowed: Some(Vec::new()), denied: Vec::new() };
        assert!(!deny_all.allows("10.0.0.1".parse().unwrap()));
    }

    #[test]
    fn cookie_identifies_an_endpoint() {
        let affinity =
            CookieAffinity { max_age_seconds: Some(60), is_secure: true, ..CookieAffinity::default() };
        let value = CookieAffinity::endpoint_value("uid", "10.1.0.5:80".parse().unwrap());
        let cookie = affinity.set_cookie_header(&value).unwrap();
        assert_eq!(cookie, format!("INGRESSCOOKIE={value}; Path=/; HttpOnly; Max-Age=60; Secure").as_str());
        let mut headers = HeaderMap::new();
        headers.append(COOKIE, HeaderValue::from_static("a=b"));
        assert_eq!(affinity.requested_value(&headers), None);
        headers.append(
            COOKIE,
            HeaderValue::from_bytes(format!("x=INGRESSCOOKIE; INGRESSCOOKIE={value}").as_bytes()).unwrap(),
        );
        assert_eq!(affinity.requested_value(&headers), Some(value.as_str()));
    }
}
