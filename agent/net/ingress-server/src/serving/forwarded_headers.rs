//! The headers of a proxy: which ones it removes, and with which it tells applications about the client.

use std::net::IpAddr;
use std::sync::Arc;

use home_network::{FORWARDED_FOR, is_forwarding_header};
use http::header::{CONNECTION, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, TE, UPGRADE};
use ipnet::IpNet;
use parking_lot::RwLock;

use crate::routing::filters::canonical_header_name;

/// Headers that concern only one connection (RFC 9110, section 7.6.1). `Expect` is answered by this proxy.
const CONNECTION_HEADERS: &[&str] = &[
    "connection",
    "expect",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub struct ClientConnection {
    /// The client, or an HTTP proxy in front of this one. Proxies that use the PROXY protocol are replaced by their
    /// client, because they pass on its headers unchanged.
    pub address: IpAddr,
    /// The port of this proxy.
    pub port: u16,
    pub uses_tls: bool,
}

impl ClientConnection {
    pub fn scheme(&self) -> &'static str {
        if self.uses_tls { "https" } else { "http" }
    }
}

/// Removes the headers that concern only the connection. For gRPC, `TE: trailers` stays.
pub(crate) fn remove_connection_headers(headers: &mut HeaderMap) {
    // Comparing the names of a message is faster than looking up each of the list.
    let mut removed: Vec<HeaderName> =
        headers.keys().filter(|name| CONNECTION_HEADERS.contains(&name.as_str())).cloned().collect();
    if removed.is_empty() {
        return;
    }
    let accepts_trailers =
        headers.get_all(TE).iter().any(|value| value.as_bytes().eq_ignore_ascii_case(b"trailers"));
    let options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed = options.flat_map(|text| text.split(',')).map(str::trim);
    let others = listed.filter(|name| !CONNECTION_HEADERS.contains(name));
    removed.extend(others.filter_map(|name| name.parse::<HeaderName>().ok()));
    for name in removed {
        headers.remove(name);
    }
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
}

/// Returns the protocol to which a request wants to upgrade its connection, such as `websocket`. Upgrades to another
/// version of HTTP are ignored: further requests on the connection would avoid all routes and their access rules.
pub(crate) fn requested_upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let is_upgrade =
        options.any(|text| text.split(',').any(|name| name.trim().eq_ignore_ascii_case("upgrade")));
    let protocol = headers.get(UPGRADE).filter(|_| is_upgrade)?;
    let names = protocol.to_str().ok()?.to_lowercase();
    let is_http = |name: &str| ["h2c", "http/", "tls/"].iter().any(|prefix| name.trim().starts_with(prefix));
    (!names.split(',').any(is_http)).then(|| protocol.clone())
}

/// The proxies whose headers about the client are believed. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct TrustedProxies(Arc<RwLock<Vec<IpNet>>>);

impl TrustedProxies {
    pub fn replace(&self, networks: Vec<IpNet>) {
        *self.0.write() = networks;
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.read().iter().any(|network| network.contains(&address))
    }
}

/// Whether a header says that a proxy in front of this one has received the request with TLS.
pub(crate) fn is_forwarded_with_tls(headers: &HeaderMap) -> Option<bool> {
    headers.get(FORWARDED_PROTO).map(|scheme| scheme == "https")
}

/// Returns the address of the client. Trusted proxies in front of this one say for whom they forward.
pub(crate) fn client_address(
    connection: &ClientConnection,
    headers: &HeaderMap,
    trusted: &TrustedProxies,
) -> IpAddr {
    home_network::client_address(connection.address, headers, |address| trusted.contains(address))
}

/// Tells a status page or the registry of a node whether the visitor is at home. They take a request without forwarding
/// headers for one of this node, and an unknown address for one of the internet.
pub(crate) fn set_headers_for_own_port(headers: &mut HeaderMap, is_from_home: bool) {
    if let Some(scheme) = headers.remove(FORWARDED_PROTO) {
        headers.insert("x-scheme", scheme);
    }
    for name in headers.keys().filter(|name| is_forwarding_header(name)).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    if !is_from_home {
        headers.insert(FORWARDED_FOR, HeaderValue::from_static("unknown"));
    }
}

/// Sets the headers about the client. Those that the client sent are removed: applications would trust them.
pub(crate) fn set_forwarded_headers(
    headers: &mut HeaderMap,
    connection: &ClientConnection,
    client: IpAddr,
    trusted: &TrustedProxies,
) {
    let is_behind_proxy = trusted.contains(connection.address);
    let from_proxy = |name: HeaderName| is_behind_proxy.then(|| headers.get(name).cloned()).flatten();
    let scheme = from_proxy(FORWARDED_PROTO).unwrap_or_else(|| HeaderValue::from_static(connection.scheme()));
    let port = from_proxy(FORWARDED_PORT).unwrap_or_else(|| connection.port.into());
    let host = from_proxy(FORWARDED_HOST).or_else(|| headers.get(HOST).cloned());
    let removed: Vec<HeaderName> = headers.keys().filter(|name| is_forwarded_header(name)).cloned().collect();
    for name in removed {
        headers.remove(name);
    }
    if let Ok(address) = HeaderValue::try_from(client.to_string()) {
        headers.insert(FORWARDED_FOR, address.clone());
        headers.insert(REAL_IP, address);
    }
    if let Some(host) = host {
        headers.insert(FORWARDED_HOST, host);
    }
    headers.insert(FORWARDED_PORT, port);
    headers.insert(FORWARDED_PROTO, scheme);
}

fn is_forwarded_header(name: &HeaderName) -> bool {
    let is_match = |name: &str| {
        // CGI turns `Proxy` into the variable `HTTP_PROXY`, which sends the application's own requests to the client.
        name.starts_with("x-forwarded-") || ["forwarded", "proxy", "x-real-ip", "x-scheme"].contains(&name)
    };
    let is_canonical = name.as_str().bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_canonical { is_match(name.as_str()) } else { is_match(&canonical_header_name(name)) }
}

/// HTTP/2 clients may send each cookie in a header of its own. Applications with HTTP/1 expect a single one (RFC 9113,
/// section 8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(value) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_map(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        fields.iter().map(|&(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    fn forwarded(fields: &[(&'static str, &'static str)], networks: &[&str]) -> HeaderMap {
        let mut headers = header_map(fields);
        let connection = ClientConnection { address: "10.9.9.9".parse().unwrap(), port: 443, uses_tls: true };
        let trusted = TrustedProxies::default();
        trusted.replace(networks.iter().map(|network| network.parse().unwrap()).collect());
        let client = client_address(&connection, &headers, &trusted);
        set_forwarded_headers(&mut headers, &connection, client, &trusted);
        headers
    }

    #[test]
    fn clients_cannot_forge_their_address() {
        let fields = [
            ("host", "a.example"),
            ("x-forwarded-for", "1.2.3.4"),
            ("x_forwarded_for", "1.2.3.4"),
            ("x.real.ip", "1.2.3.4"),
            ("proxy", "http://1.2.3.4"),
            ("forwarded", "for=1.2.3.4"),
            ("x-forwarded-proto", "http"),
            ("x-forwarded-user", "admin"),
            ("accept", "*/*"),
        ];
        let headers = forwarded(&fields, &[]);
        let expected = header_map(&[
            ("host", "a.example"),
            ("accept", "*/*"),
            ("x-forwarded-for", "10.9.9.9"),
            ("x-real-ip", "10.9.9.9"),
            ("x-forwarded-host", "a.example"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
        ]);
        assert_eq!(headers, expected);
    }

    #[test]
    fn trusted_proxies_say_who_the_client_is() {
        let fields = [("x-forwarded-for", "6.6.6.6, 1.2.3.4, 10.9.9.8"), ("x-forwarded-proto", "http")];
        let headers = forwarded(&fields, &["10.9.9.0/24"]);
        assert_eq!(
            (&headers["x-real-ip"], &headers["x-forwarded-proto"]),
            (&"1.2.3.4".parse().unwrap(), &"http".parse().unwrap())
        );
    }

    #[test]
    fn headers_of_the_connection_are_removed() {
        let mut headers = header_map(&[
            ("connection", "close, X-Internal"),
            ("x-internal", "1"),
            ("te", "trailers"),
            ("upgrade", "h2c"),
            ("accept", "*/*"),
        ]);
        assert_eq!(requested_upgrade(&headers), None);
        remove_connection_headers(&mut headers);
        assert_eq!(headers, header_map(&[("accept", "*/*"), ("te", "trailers")]));
        let websocket = header_map(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(requested_upgrade(&websocket), Some(HeaderValue::from_static("websocket")));
        for protocol in ["h2c", "websocket, H2C", "TLS/1.2", "HTTP/2.0"] {
            let headers = header_map(&[("connection", "Upgrade, HTTP2-Settings"), ("upgrade", protocol)]);
            assert_eq!(requested_upgrade(&headers), None, "{protocol}");
        }
    }
}
