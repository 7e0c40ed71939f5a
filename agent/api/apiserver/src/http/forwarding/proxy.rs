//! Forwards requests to the HTTP servers of pods, services and nodes:
//! `/api/v1/namespaces/x/pods/web:8080/proxy/a/b`.

pub(crate) mod html;

use crate::admission::AdmissionOperation;
use crate::http::forwarding::connection::forward_request;
use crate::http::forwarding::kubelet_proxy::KubeletConnector;
use crate::http::route::split_proxy_path;
use crate::object::{array_at, str_at};
use crate::request::{RequestContext, ResourceTarget};
use crate::status::{Result, Status, describe_error};
use crate::storage::ObjectStorage;
use crate::verbs::ResourceVerbs;
use crate::webhook_client::{
    BidirectionalStream, TlsClientConfigs, connect_any, connect_any_tls, service_addresses,
};
use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use resources::KindDescriptor;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

const BACKEND_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The kubelet's port. It accepts connections from this server only.
const KUBELET_PORT: &str = "10250";
/// Headers that belong to one connection, and are not forwarded (RFC 9110, 7.6.1).
const HOP_BY_HOP_HEADERS: [HeaderName; 4] = [
    header::CONNECTION,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// The server that a URL names: `web`, `web:8080`, `https:web:8443`.
#[derive(Debug, PartialEq)]
struct SchemeNamePort<'a> {
    tls: bool,
    name: &'a str,
    port: &'a str,
}

impl<'a> SchemeNamePort<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => return None,
        };
        let is_valid = matches!(scheme, "" | "http" | "https") && !name.is_empty();
        is_valid.then_some(Self { tls: scheme == "https", name, port })
    }

    /// Returns the port, or the default port of the scheme. Returns `None` if the port is not a number.
    fn port_number(&self) -> Option<u16> {
        match self.port {
            "" => Some(if self.tls { 443 } else { 80 }),
            port => port.parse().ok(),
        }
    }
}

/// Sends requests to the HTTP servers of pods, services and nodes.
pub(in crate::http) struct BackendProxy {
    storage: Arc<ObjectStorage>,
    verbs: Arc<ResourceVerbs>,
    kubelets: Arc<dyn KubeletConnector>,
    tls_configs: TlsClientConfigs,
}

impl BackendProxy {
    pub fn new(
        storage: Arc<ObjectStorage>,
        verbs: Arc<ResourceVerbs>,
        kubelets: Arc<dyn KubeletConnector>,
    ) -> Self {
        Self { storage, verbs, kubelets, tls_configs: TlsClientConfigs::default() }
    }

    /// Forwards a request to a pod, service or node, and returns the response.
    pub async fn forward(&self, context: &RequestContext, request: Request<Body>) -> Result<Response<Body>> {
        let (target, kind, name) = (&context.target, &context.target.kind, context.target.name());
        let scheme_name_port = SchemeNamePort::parse(name);
        let invalid_name_error =
            || Status::bad_request(format!("invalid {} request {name:?}", kind.singular));
        let backend = scheme_name_port.ok_or_else(invalid_name_error)?;
        let uri = request.uri().clone();
        let (prefix, backend_path) = split_proxy_path(uri.path()).ok_or_else(Status::unknown_resource)?;
        let options_kind = proxy_options_kind(kind);
        let options =
            json!({"kind": options_kind, "apiVersion": "v1", "path": backend_path.trim_start_matches('/')});
        let (operation, gvk) = (AdmissionOperation::Connect, ["", "v1", options_kind]);
        // Admission control can deny the connection.
        self.verbs.admit_subresource_object(context, operation, gvk, options).await?;
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        if backend_path.is_empty() && !is_upgrade && matches!(*request.method(), Method::GET | Method::HEAD) {
            return redirect_to(&format!("{prefix}/{query}"));
        }
        let path = format!("{}{query}", if backend_path.is_empty() { "/" } else { backend_path });
        let path: Uri = path.parse().map_err(|e| Status::bad_request(format!("{path}: {e}")))?;
        let connection =
            tokio::time::timeout(BACKEND_CONNECT_TIMEOUT, self.connect_to_backend(target, &backend));
        let connection =
            connection.await.unwrap_or_else(|_| Err(backend_unreachable("dial tcp: i/o timeout")));
        let (stream, host) = connection?;
        let url_rewriter = UrlRewriter {
            prefix: prefix.to_owned(),
            backend_host: host,
            client_host: header_text(request.headers(), &header::HOST),
        };
        let (is_head, mut request) = (request.method() == Method::HEAD, request);
        if !is_upgrade {
            accept_gzip_only(request.headers_mut());
        }
        let mut response = forward_to_backend(stream, request, path, &url_rewriter.backend_host).await?;
        let location = header_text(response.headers(), &header::LOCATION);
        if let Some(new_location) =
            url_rewriter.rewrite_url(&location).and_then(|url| HeaderValue::from_bytes(url.as_bytes()).ok())
        {
            response.headers_mut().insert(header::LOCATION, new_location);
            return Ok(response);
        }
        Ok(if is_head {
            response
        } else {
            html::rewrite_links(response, move |link| url_rewriter.rewrite_url(link))
        })
    }

    /// Connects to the server. Returns the connection, and the server's own address for the `Host` header.
    async fn connect_to_backend(
        &self,
        target: &ResourceTarget,
        backend: &SchemeNamePort<'_>,
    ) -> Result<(Box<dyn BidirectionalStream>, String)> {
        let object =
            ResourceTarget::collection(&target.kind, target.namespace.as_deref()).with_name(backend.name);
        let addresses = match target.kind.plural.as_ref() {
            "pods" => vec![pod_address(&self.verbs.get(&object)?, backend)?],
            "services" => {
                self.verbs.get(&object)?;
                let namespace = target.namespace.as_deref().unwrap_or_default();
                let result = service_addresses(&*self.storage, namespace, backend.name, backend.port).await;
                result.map_err(|error| {
                    let message = describe_error(&error);
                    Status::from_parts(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message, None)
                })?
            }
            _ => {
                let node = self.verbs.get(&object)?;
                if ["", KUBELET_PORT].contains(&backend.port) {
                    let stream = self.kubelets.connect(&node).await.map_err(|e| backend_unreachable(&e))?;
                    return Ok((stream, backend.name.to_owned()));
                }
                vec![node_address(&node, backend)?]
            }
        };
        let allowed_addresses: Vec<SocketAddr> =
            addresses.into_iter().filter(|address| is_proxyable_ip(address.ip())).collect();
        let Some(first_address) = allowed_addresses.first() else {
            return Err(Status::bad_request("address not allowed"));
        };
        let stream = if backend.tls {
            // The CAs of pods are unknown. Upstream does not verify their certificates either.
            connect_any_tls(
                &allowed_addresses,
                self.tls_configs.insecure(),
                ServerName::IpAddress(first_address.ip().into()),
            )
            .await
        } else {
            connect_any(&allowed_addresses)
                .await
                .map(|stream| Box::new(stream) as Box<dyn BidirectionalStream>)
        };
        Ok((stream.map_err(|error| backend_unreachable(&describe_error(&error)))?, first_address.to_string()))
    }
}

/// Forwards a request over a new connection, and returns the response.
pub(in crate::http) async fn forward_to_backend(
    stream: Box<dyn BidirectionalStream>,
    mut request: Request<Body>,
    path: Uri,
    host: &str,
) -> Result<Response<Body>> {
    let client_path = request.uri().path().to_owned();
    set_forwarded_headers(request.headers_mut(), &client_path);
    if !request.headers().contains_key(header::UPGRADE) {
        HOP_BY_HOP_HEADERS.iter().for_each(|name| drop(request.headers_mut().remove(name)));
    }
    let mut response =
        forward_request(stream, request, path, host, &|error| backend_unreachable(error)).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        HOP_BY_HOP_HEADERS.iter().for_each(|name| drop(response.headers_mut().remove(name)));
        response.headers_mut().remove(header::TRANSFER_ENCODING);
    }
    Ok(response)
}

/// Returns the kind of the connect options that admission control sees.
pub(in crate::http) fn proxy_options_kind(kind: &KindDescriptor) -> &'static str {
    match kind.plural.as_ref() {
        "pods" => "PodProxyOptions",
        "services" => "ServiceProxyOptions",
        _ => "NodeProxyOptions",
    }
}

pub(in crate::http) fn backend_unreachable(error: &(impl std::fmt::Display + ?Sized)) -> Status {
    let message = format!("error trying to reach service: {error}");
    Status::from_parts(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message, None)
}

/// Returns a pod's address with the requested port, else its first container port, else the default port of
/// the scheme.
fn pod_address(pod: &Value, backend: &SchemeNamePort<'_>) -> Result<SocketAddr> {
    let container_port = || {
        let containers = array_at(pod, "/spec/containers").iter();
        containers.filter_map(|c| array_at(c, "/ports").first()?["containerPort"].as_u64()).next()
    };
    let port = match backend.port {
        "" => container_port().and_then(|port| u16::try_from(port).ok()).or(backend.port_number()),
        _ => backend.port_number(),
    };
    parse_socket_address(str_at(pod, "/status/podIP"), port, backend)
}

fn node_address(node: &Value, backend: &SchemeNamePort<'_>) -> Result<SocketAddr> {
    let internal_address =
        array_at(node, "/status/addresses").iter().find(|a| str_at(a, "/type") == "InternalIP");
    parse_socket_address(
        internal_address.map(|a| str_at(a, "/address")).unwrap_or_default(),
        backend.port_number(),
        backend,
    )
}

fn parse_socket_address(ip: &str, port: Option<u16>, backend: &SchemeNamePort<'_>) -> Result<SocketAddr> {
    let port = port.ok_or_else(|| Status::bad_request(format!("{:?} is not a port number", backend.port)))?;
    let ip: IpAddr = ip.parse().map_err(|_| Status::bad_request("address not allowed"))?;
    Ok(SocketAddr::new(ip, port))
}

/// Whether requests may be forwarded to this address. Loopback, link-local and similar addresses lead to this
/// host's own services.
fn is_proxyable_ip(ip: IpAddr) -> bool {
    let is_local = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let ip = ip.to_canonical();
    !(is_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

fn redirect_to(location: &str) -> Result<Response<Body>> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let location =
        HeaderValue::from_bytes(location.as_bytes()).map_err(|e| Status::bad_request(e.to_string()))?;
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

/// Sets the `X-Forwarded-` headers, which tell the server its external URL. Removes impersonation headers.
fn set_forwarded_headers(headers: &mut HeaderMap, path: &str) {
    let host = headers.get(header::HOST).cloned();
    for (name, value) in [
        ("x-forwarded-uri", HeaderValue::from_bytes(path.as_bytes()).ok()),
        ("x-forwarded-host", host),
        ("x-forwarded-proto", Some(HeaderValue::from_static("https"))),
    ] {
        if let Some(value) = value {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
    let impersonation_headers: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    impersonation_headers.iter().for_each(|name| drop(headers.remove(name)));
}

/// Limits `Accept-Encoding` to gzip, the only encoding in which links can be rewritten.
fn accept_gzip_only(headers: &mut HeaderMap) {
    let accepted_encodings = header_text(headers, &header::ACCEPT_ENCODING);
    headers.remove(header::ACCEPT_ENCODING);
    if accepted_encodings.split(',').any(|coding| coding.trim().eq_ignore_ascii_case("gzip")) {
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    }
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> String {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
}

/// Converts URLs of a proxied server to URLs that its client can reach.
struct UrlRewriter {
    /// The API path that leads to the server's root.
    prefix: String,
    /// The server's own host.
    backend_host: String,
    /// This API's host as the client sees it.
    client_host: String,
}

impl UrlRewriter {
    /// Returns the URL under which the client reaches a URL of the server. Returns `None` if it needs no
    /// change, because it is relative or belongs to another host.
    fn rewrite_url(&self, url: &str) -> Option<String> {
        let is_scheme = |text: &str| {
            let name = text.strip_suffix(':').unwrap_or("/");
            text.is_empty() || name.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let authority = url.split_once("//").filter(|(scheme, _)| is_scheme(scheme));
        let (origin, path) = match authority {
            Some((scheme, rest)) => {
                let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
                match &rest[..end] {
                    host if host == self.backend_host => ("", &rest[end..]),
                    host if host == self.client_host => (&url[..scheme.len() + 2 + end], &rest[end..]),
                    _ => return None,
                }
            }
            None if !url.starts_with('/') => return None,
            None => ("", url),
        };
        let has_prefix =
            path.strip_prefix(&self.prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        let prefix = if has_prefix { "" } else { &self.prefix };
        let slash = if has_prefix || path.starts_with('/') { "" } else { "/" };
        Some(format!("{origin}{prefix}{slash}{path}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_name_and_port_are_parsed() {
        let parsed = |tls, name, port| Some(SchemeNamePort { tls, name, port });
        assert_eq!(SchemeNamePort::parse("web"), parsed(false, "web", ""));
        assert_eq!(SchemeNamePort::parse("web:80"), parsed(false, "web", "80"));
        assert_eq!(SchemeNamePort::parse("https:web:"), parsed(true, "web", ""));
        assert_eq!(SchemeNamePort::parse("ftp:web:1"), None);
        assert_eq!(SchemeNamePort::parse("https::1"), None);
        assert_eq!(SchemeNamePort::parse("a:b:c:d"), None);
        let pod = json!({"status": {"podIP": "10.1.0.2"}, "spec": {"containers": [{}, {"ports": [{"containerPort": 8080}]}]}});
        let address_of = |text: &str| {
            pod_address(&pod, &SchemeNamePort::parse(text).unwrap())
                .map(|address| address.to_string())
                .map_err(|s| s.message)
        };
        assert_eq!(address_of("web").unwrap(), "10.1.0.2:8080");
        assert_eq!(address_of("web:81").unwrap(), "10.1.0.2:81");
        assert_eq!(address_of("web:http").unwrap_err(), "\"http\" is not a port number");
    }

    #[test]
    fn addresses_of_this_host_are_not_proxyable() {
        for ip in
            ["127.0.0.1", "::1", "169.254.169.254", "fe80::1", "0.0.0.0", "224.0.0.1", "::ffff:127.0.0.1"]
        {
            assert!(!is_proxyable_ip(ip.parse().unwrap()), "{ip}");
        }
        assert!(is_proxyable_ip("10.1.0.2".parse().unwrap()));
    }

    #[test]
    fn urls_are_rewritten_below_the_proxy_path() {
        let [prefix, host, client_host] =
            ["/api/v1/nodes/n/proxy", "10.1.0.2:80", "localhost:8001"].map(str::to_owned);
        let url_rewriter = UrlRewriter { prefix, backend_host: host, client_host };
        for (url, rewritten) in [
            ("/a?b=c", "/api/v1/nodes/n/proxy/a?b=c"),
            ("/a?next=http://example.com/", "/api/v1/nodes/n/proxy/a?next=http://example.com/"),
            ("http://10.1.0.2:80/a/", "/api/v1/nodes/n/proxy/a/"),
            ("http://10.1.0.2:80", "/api/v1/nodes/n/proxy/"),
            ("//10.1.0.2:80/a", "/api/v1/nodes/n/proxy/a"),
            ("http://localhost:8001/a", "http://localhost:8001/api/v1/nodes/n/proxy/a"),
            ("/api/v1/nodes/n/proxy/x", "/api/v1/nodes/n/proxy/x"),
            ("/api/v1/nodes/n/proxyx", "/api/v1/nodes/n/proxy/api/v1/nodes/n/proxyx"),
        ] {
            assert_eq!(url_rewriter.rewrite_url(url).as_deref(), Some(rewritten), "{url}");
        }
        for unchanged_url in
            ["http://example.com/a", "//example.com/a", "b", "../c", "", "#top", "mailto:a@b", "?a=//b"]
        {
            assert_eq!(url_rewriter.rewrite_url(unchanged_url), None, "{unchanged_url}");
        }
    }
}
