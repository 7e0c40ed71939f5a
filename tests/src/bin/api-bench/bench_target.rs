//! The measured API server: connections to it, and the CPU time of its processes.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, ACCEPT_ENCODING, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::{PODS_PATH, Result, USAGE};

/// The API server that is measured, and the client's TLS configuration.
pub struct BenchTarget {
    address: SocketAddr,
    tls_config: ClientConfig,
    pids: Vec<String>,
}

impl BenchTarget {
    pub fn new(arguments: &[String]) -> Result<Self> {
        let [address, ca, certificate, key, pids @ ..] = arguments else {
            return Err(USAGE.into());
        };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let chain =
            CertificateDer::pem_file_iter(certificate)?.collect::<std::result::Result<Vec<_>, _>>()?;
        let provider = tls_trust::crypto_provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
        Ok(Self { address: address.parse()?, tls_config: config, pids: pids.to_vec() })
    }

    pub async fn connect_tls(&self, alpn_protocol: &str) -> Result<TokioIo<TlsStream<TcpStream>>> {
        let mut config = self.tls_config.clone();
        config.alpn_protocols = vec![alpn_protocol.as_bytes().to_vec()];
        let tcp = TcpStream::connect(self.address).await?;
        tcp.set_nodelay(true)?;
        let name = ServerName::from(self.address.ip());
        Ok(TokioIo::new(TlsConnector::from(Arc::new(config)).connect(name, tcp).await?))
    }

    pub async fn connect_http1(&self) -> Result<Http1Client> {
        let (sender, connection) = http1::handshake(self.connect_tls("http/1.1").await?).await?;
        tokio::spawn(connection);
        Ok(Http1Client(sender))
    }

    /// CPU time that the server's threads have used, in microseconds. The source is `schedstat`, see
    /// proc_pid_schedstat(5).
    pub fn cpu_time_micros(&self) -> Result<f64> {
        let mut sum = 0.0;
        for pid in &self.pids {
            for task in fs::read_dir(format!("/proc/{pid}/task"))? {
                // The thread may have ended since the directory was read.
                let Ok(text) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
                sum +=
                    text.split(' ').next().ok_or("a thread's schedstat is empty")?.parse::<f64>()? / 1000.0;
            }
        }
        Ok(sum)
    }
}

pub fn build_request(method: Method, uri: &str, body: Option<&Value>) -> Result<Request<Full<Bytes>>> {
    let content_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = body.map(Value::to_string).unwrap_or_default();
    Ok(Request::builder()
        .method(method)
        .uri(uri)
        .header("host", "kubernetes")
        .header("content-type", content_type)
        .body(Full::from(body))?)
}

/// An HTTP/1.1 connection, which carries one request at a time.
pub struct Http1Client(http1::SendRequest<Full<Bytes>>);

impl Http1Client {
    pub async fn send_request(
        &mut self,
        method: Method,
        uri: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        self.send(build_request(method, uri, body)?).await
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        let uri = request.uri().clone();
        self.0.ready().await?;
        let response = self.0.send_request(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        Err(format!("{uri}: {status} {:?}", response.into_body().collect().await?.to_bytes()).into())
    }

    pub async fn fetch_body(&mut self, method: Method, uri: &str, body: Option<&Value>) -> Result<Bytes> {
        Ok(self.send_request(method, uri, body).await?.into_body().collect().await?.to_bytes())
    }

    /// Sends a GET request with these `Accept` and `Accept-Encoding` headers. Returns the encoded body.
    pub async fn fetch_encoded(&mut self, uri: &str, accept: &str, encoding: &str) -> Result<Bytes> {
        let mut request = build_request(Method::GET, uri, None)?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_bytes(accept.as_bytes())?);
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_bytes(encoding.as_bytes())?);
        Ok(self.send(request).await?.into_body().collect().await?.to_bytes())
    }

    /// The resource version of the list of pods, at which a watch can start.
    pub async fn pods_resource_version(&mut self) -> Result<String> {
        let list: Value = serde_json::from_slice(
            &self.fetch_body(Method::GET, &format!("{PODS_PATH}?limit=1"), None).await?,
        )?;
        Ok(list["metadata"]["resourceVersion"]
            .as_str()
            .ok_or("the list of pods has no resourceVersion")?
            .to_owned())
    }

    pub async fn annotate_pod(&mut self, name: &str, round: usize) -> Result<()> {
        // A patch that repeats one of an earlier process would change nothing, and cause no event.
        let annotations = json!({"round": round.to_string(), "client": std::process::id().to_string()});
        let patch = json!({"metadata": {"annotations": annotations}});
        self.fetch_body(Method::PATCH, &format!("{PODS_PATH}/{name}"), Some(&patch)).await.map(drop)
    }
}
