//! Client for servers outside this process: webhooks and aggregated API servers. Finds and verifies them, and
//! limits the time and size of a call.

pub(crate) mod health;
mod service_resolver;
mod tls;

pub(crate) use service_resolver::{ServiceObjects, service_addresses};
pub(crate) use tls::{TlsClientConfigs, TlsConfigError};

use crate::object::str_at;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use rustls::ClientConfig;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use serde_json::Value;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tcp_connections::{HttpFetchError, HttpResponseLimits, fetch_http_response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Maximum duration of an attempt to connect to one of several addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum duration of an attempt to connect to an aggregated API server.
const API_SERVICE_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ADDRESSES_TRIED: usize = 8;
/// Maximum number of bytes of an error response that an error message quotes.
const MAX_QUOTED_BODY_BYTES: usize = 256;

/// A connection that can be read and written, such as TCP or TLS.
pub trait BidirectionalStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> BidirectionalStream for T {}

/// Why a server outside this process could not be called. API clients see these messages, which are worded as
/// upstream's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutboundError {
    #[error("Post \"{url}\"")]
    Post {
        url: String,
        #[source]
        source: Box<Self>,
    },
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    #[error("invalid URL")]
    InvalidUrl(#[from] http::uri::InvalidUri),
    #[error(transparent)]
    InvalidServerName(#[from] InvalidDnsNameError),
    #[error("service {0:?} not found")]
    ServiceNotFound(String),
    #[error("no service port {port} found for service {service:?}")]
    ServicePortNotFound { service: String, port: String },
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    #[error("dial tcp: lookup {host}")]
    Lookup {
        host: String,
        #[source]
        source: io::Error,
    },
    #[error("the host has no address")]
    NoAddress,
    #[error("dial tcp {address}")]
    Dial {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("dial tcp: i/o timeout")]
    DialTimeout,
    #[error(transparent)]
    TlsConfig(#[from] TlsConfigError),
    #[error("tls")]
    Tls(#[source] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error("cannot read the response")]
    UnreadableResponse(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the response is longer than {0} bytes")]
    ResponseTooLong(usize),
    #[error("{0}")]
    ErrorResponse(ErrorResponse),
    #[error(transparent)]
    Encode(serde_json::Error),
    #[error("couldn't get version/kind; json parse error")]
    Decode(#[source] serde_json::Error),
}

/// How to reach a webhook or an aggregated API server.
pub(crate) struct Endpoint {
    /// `host:port`
    authority: String,
    path: String,
    tls_server_name: ServerName<'static>,
    addresses: Vec<SocketAddr>,
}

/// Calls webhooks.
pub(crate) struct WebhookClient {
    tls_configs: TlsClientConfigs,
    failed_calls: health::FailedCalls,
    /// The size limit of requests to this API. It also limits the responses of webhooks, which contain
    /// objects.
    max_body_bytes: usize,
}

impl WebhookClient {
    pub fn new(max_body_bytes: usize) -> Self {
        Self {
            tls_configs: TlsClientConfigs::default(),
            failed_calls: health::FailedCalls::default(),
            max_body_bytes,
        }
    }

    /// Posts a JSON request to the server in a webhook's `clientConfig`, and returns its JSON response.
    /// `query` is added to the URL.
    pub async fn post(
        &self,
        services: &dyn ServiceObjects,
        client_config: &Value,
        query: &str,
        body: &Value,
        timeout: Duration,
    ) -> Result<Value, OutboundError> {
        let mut url = webhook_url(client_config);
        url.extend((!query.is_empty()).then(|| format!("?{query}")));
        let call = async {
            let endpoint = resolve_endpoint(services, client_config, &url).await?;
            let bundle = STANDARD.decode(str_at(client_config, "/caBundle")).unwrap_or_default();
            let tls_config = self.tls_configs.for_ca_bundle(&bundle)?;
            post_json(&endpoint, tls_config, body, self.max_body_bytes).await
        };
        let result =
            tokio::time::timeout(timeout, call).await.unwrap_or(Err(OutboundError::DeadlineExceeded));
        self.failed_calls.record(client_config, result.as_ref().err());
        result.map_err(|source| OutboundError::Post { url, source: Box::new(source) })
    }
}

/// Connects to the service of an APIService. Returns the connection and the value for the `Host` header.
pub(crate) async fn connect_api_service(
    services: &dyn ServiceObjects,
    spec: &Value,
    tls_configs: &TlsClientConfigs,
) -> Result<(Box<dyn BidirectionalStream>, String), OutboundError> {
    let endpoint = resolve_endpoint(services, spec, &service_url(&spec["service"])).await?;
    let config = if spec["insecureSkipTLSVerify"] == true {
        tls_configs.insecure()
    } else {
        tls_configs.for_ca_bundle(&STANDARD.decode(str_at(spec, "/caBundle")).unwrap_or_default())?
    };
    let connection = tokio::time::timeout(
        API_SERVICE_CONNECT_TIMEOUT,
        connect_any_tls(&endpoint.addresses, config, endpoint.tls_server_name),
    )
    .await;
    Ok((connection.unwrap_or(Err(OutboundError::DialTimeout))?, endpoint.authority))
}

async fn resolve_endpoint(
    services: &dyn ServiceObjects,
    client_config: &Value,
    url: &str,
) -> Result<Endpoint, OutboundError> {
    let uri: Uri = url.parse()?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let port = uri.port_u16().unwrap_or(443);
    let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let addresses = if client_config["url"].is_string() {
        resolve_host(&host, port).await?
    } else {
        let service = &client_config["service"];
        let (namespace, name) = (str_at(service, "/namespace"), str_at(service, "/name"));
        service_addresses(services, namespace, name, &port.to_string()).await?
    };
    let tls_server_name = ServerName::try_from(host)?;
    let authority = uri.authority().map_or_else(String::new, ToString::to_string);
    Ok(Endpoint { authority, path, tls_server_name, addresses })
}

fn webhook_url(client_config: &Value) -> String {
    client_config["url"].as_str().map_or_else(|| service_url(&client_config["service"]), str::to_owned)
}

/// Returns the URL of a service. The server's certificate must be valid for its host.
fn service_url(service: &Value) -> String {
    let (namespace, name, path) =
        (str_at(service, "/namespace"), str_at(service, "/name"), str_at(service, "/path"));
    let port = service["port"].as_u64().unwrap_or(443);
    format!("https://{name}.{namespace}.svc:{port}/{}", path.trim_start_matches('/'))
}

async fn resolve_host(host: &str, port: u16) -> Result<Vec<SocketAddr>, OutboundError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    match tokio::net::lookup_host((host, port)).await {
        Ok(addresses) => Ok(addresses.collect()),
        Err(source) => Err(OutboundError::Lookup { host: host.to_owned(), source }),
    }
}

/// Connects to the first address that accepts a connection.
pub(crate) async fn connect_any(addresses: &[SocketAddr]) -> Result<TcpStream, OutboundError> {
    let mut last_error = OutboundError::NoAddress;
    for address in addresses.iter().take(MAX_ADDRESSES_TRIED) {
        let connection = TcpStream::connect(address);
        let connection = if addresses.len() > 1 {
            tokio::time::timeout(CONNECT_TIMEOUT, connection)
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        } else {
            connection.await
        };
        match connection {
            Ok(stream) => {
                let _ = stream.set_nodelay(true);
                return Ok(stream);
            }
            Err(source) => last_error = OutboundError::Dial { address: *address, source },
        }
    }
    Err(last_error)
}

/// Same as `connect_any`, with TLS.
pub(crate) async fn connect_any_tls(
    addresses: &[SocketAddr],
    tls_config: Arc<ClientConfig>,
    server_name: ServerName<'static>,
) -> Result<Box<dyn BidirectionalStream>, OutboundError> {
    let stream = connect_any(addresses).await?;
    let connector = tokio_rustls::TlsConnector::from(tls_config);
    let tls_stream = connector.connect(server_name, stream).await.map_err(OutboundError::Tls)?;
    Ok(Box::new(tls_stream))
}

async fn post_json(
    endpoint: &Endpoint,
    tls_config: Arc<ClientConfig>,
    value: &Value,
    limit: usize,
) -> Result<Value, OutboundError> {
    let stream = connect_any_tls(&endpoint.addresses, tls_config, endpoint.tls_server_name.clone()).await?;
    let body = serde_json::to_vec(value).map_err(OutboundError::Encode)?;
    // The response may contain the request, and more.
    let limit = limit.saturating_add(body.len()).saturating_mul(2);
    let request = Request::builder()
        .method(Method::POST)
        .uri(&endpoint.path)
        .header(header::HOST, &endpoint.authority)
        .header(header::ACCEPT, "application/json, */*")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, "kube-apiserver-admission")
        .body(Full::new(bytes::Bytes::from(body)))?;
    let limits = HttpResponseLimits { timeout: None, max_body_bytes: limit };
    let response = fetch_http_response(stream, request, limits).await.map_err(|error| match error {
        HttpFetchError::NoResponse(error) => OutboundError::Http(error),
        HttpFetchError::TimedOut(_) => OutboundError::DeadlineExceeded,
        HttpFetchError::BodyTooLong => OutboundError::ResponseTooLong(limit),
        HttpFetchError::UnreadableBody(error) => OutboundError::UnreadableResponse(error),
    })?;
    if !response.status().is_success() {
        return Err(OutboundError::ErrorResponse(ErrorResponse::new(response.status(), response.body())));
    }
    serde_json::from_slice(response.body()).map_err(OutboundError::Decode)
}

/// An error response of a webhook.
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    status: StatusCode,
    /// The beginning of the body.
    body: String,
}

impl ErrorResponse {
    fn new(status: StatusCode, body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(&body[..body.len().min(MAX_QUOTED_BODY_BYTES)]);
        Self { status, body: text.trim().to_owned() }
    }
}

impl std::fmt::Display for ErrorResponse {
    /// Describes the response in the words of upstream's client.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.status {
            StatusCode::NOT_FOUND => f.write_str("the server could not find the requested resource"),
            status if status.is_server_error() => {
                let body = if self.body.is_empty() { "unknown" } else { &self.body };
                write!(f, "an error on the server ({body:?}) has prevented the request from succeeding")
            }
            status => write!(
                f,
                "the server responded with the status code {} but did not return more information",
                status.as_u16()
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::describe_error;
    use serde_json::json;

    #[test]
    fn service_url_has_the_cluster_dns_name() {
        let service = json!({"name": "s", "namespace": "n", "port": 8443, "path": "/a/b"});
        assert_eq!(service_url(&service), "https://s.n.svc:8443/a/b");
        assert_eq!(service_url(&json!({"name": "s", "namespace": "n"})), "https://s.n.svc:443/");
    }

    #[test]
    fn error_responses_are_described_as_upstream() {
        let describe = |status, body| ErrorResponse::new(status, body).to_string();
        let message = describe(StatusCode::INTERNAL_SERVER_ERROR, b"no luck\n");
        assert_eq!(message, "an error on the server (\"no luck\") has prevented the request from succeeding");
        let message = describe(StatusCode::FOUND, b"");
        assert_eq!(
            message,
            "the server responded with the status code 302 but did not return more information"
        );
    }

    #[tokio::test]
    async fn connect_any_tries_the_next_address() {
        let closed_address =
            tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connect_any(&[closed_address, address]).await.unwrap().peer_addr().unwrap(), address);
        let message = describe_error(&connect_any(&[closed_address]).await.unwrap_err());
        assert!(message.starts_with(&format!("dial tcp {closed_address}: Connection refused")), "{message}");
    }
}
