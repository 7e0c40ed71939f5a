//! The HTTP/2 connections of a test to the API. Each starts inside a node, so it sees what kubectl on that node sees.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tower::BoxError;

const API_PORT: u16 = 6443;
/// A frozen agent accepts connections and never answers. After this time, the wait tries again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// One connection to each node that the test has asked.
#[derive(Debug)]
pub(crate) struct ApiConnections {
    cluster_name: String,
    cluster_directory: PathBuf,
    runtime: Runtime,
    clients: Mutex<BTreeMap<usize, ApiClient>>,
}

impl ApiConnections {
    pub fn new(cluster_name: &str, cluster_directory: &Path) -> Self {
        // The worker answers the server's pings while the test does something else.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Self {
            cluster_name: cluster_name.to_owned(),
            cluster_directory: cluster_directory.to_owned(),
            runtime: runtime.expect("a thread can be started"),
            clients: Mutex::default(),
        }
    }

    /// Returns `None` if the future is not ready in time.
    pub fn run_with_timeout<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
        self.runtime.block_on(async { tokio::time::timeout(timeout, future).await.ok() })
    }

    /// Runs one request to an agent. The error is text for the message of a wait that hangs.
    pub fn run_request<T, E: Into<BoxError>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, String> {
        let result = self.run_with_timeout(REQUEST_TIMEOUT, request).ok_or("the agent does not answer")?;
        result.map_err(|error| sys::format_error_chain(&*error.into()))
    }

    /// Runs one request to the API through a node. After an error, the next request connects again and reads the
    /// kubeconfig again, because the test may have restarted the node or replaced the CA.
    pub fn request<T, F: Future<Output = Result<T, api_client::ApiError>>>(
        &self,
        node: usize,
        send: impl FnOnce(ApiClient) -> F,
    ) -> Result<T, String> {
        let open_client = self.clients.lock().get(&node).cloned();
        let client = match open_client {
            Some(client) => client,
            None => self.run_request(self.connect(node))?,
        };
        let result = self.run_request(send(client.clone()));
        let mut clients = self.clients.lock();
        match result {
            Ok(_) => clients.insert(node, client),
            Err(_) => clients.remove(&node),
        };
        result
    }

    /// An open socket would keep the network namespace of its node in the kernel.
    pub fn close_all(&self) {
        self.clients.lock().clear();
    }

    async fn connect(&self, node: usize) -> Result<ApiClient, BoxError> {
        let mut config = tls_config_from_kubeconfig(&self.read_kubeconfig(node)?)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        let namespace = File::open(format!("/run/netns/{}-n{node}", self.cluster_name))
            .map_err(|error| format!("node {node} is switched off: {error}"))?;
        let tcp = tokio::net::TcpStream::from_std(connect_in_namespace(namespace)?)?;
        let connector = TlsConnector::from(Arc::new(config));
        let tls = connector.connect(ServerName::from(Ipv4Addr::LOCALHOST), tcp).await?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(tls)).await?;
        tokio::spawn(connection);
        Ok(ApiClient::new(tower::service_fn(move |mut request: Request<Full<Bytes>>| {
            let mut sender = sender.clone();
            async move {
                *request.uri_mut() = format!("https://127.0.0.1:{API_PORT}{}", request.uri()).parse()?;
                Ok::<_, BoxError>(sender.send_request(request).await?)
            }
        })))
    }

    /// A node without a vote has no kubeconfig, so it uses the kubeconfig of node 1.
    fn read_kubeconfig(&self, node: usize) -> Result<String, BoxError> {
        let read = |node| {
            let path = self.cluster_directory.join(format!("n{node}/disk/var/lib/bramble/kubeconfig"));
            std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))
        };
        Ok(read(node).or_else(|_| read(1))?)
    }
}

/// Connects to the API port on the loopback address of a network namespace. A socket stays in the namespace of the
/// thread that created it.
fn connect_in_namespace(namespace: File) -> std::io::Result<TcpStream> {
    let connect = move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        let stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, API_PORT).into(), REQUEST_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(stream)
    };
    std::thread::spawn(connect).join().expect("the thread does not panic")
}

/// The CAs of the first cluster of a kubeconfig, and the certificate of its first user.
pub fn tls_config_from_kubeconfig(text: &str) -> Result<ClientConfig, BoxError> {
    let kubeconfig = resources::encoding::yaml::read_document(text).map_err(|error| error.to_string())?.value;
    let read_pem = |pointer: &str| -> Result<Vec<u8>, BoxError> {
        let text = kubeconfig.pointer(pointer).and_then(Value::as_str);
        Ok(BASE64_STANDARD.decode(text.ok_or_else(|| format!("the kubeconfig has no {pointer}"))?)?)
    };
    let mut roots = RootCertStore::empty();
    for ca in CertificateDer::pem_slice_iter(&read_pem("/clusters/0/cluster/certificate-authority-data")?) {
        roots.add(ca?)?;
    }
    let certificate = read_pem("/users/0/user/client-certificate-data")?;
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem("/users/0/user/client-key-data")?)?;
    Ok(ClientConfig::builder_with_provider(tls_trust::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?)
}
