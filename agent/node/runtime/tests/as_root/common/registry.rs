//! Image registries for tests: a real one, and a mock server whose responses are defined by the test.

use std::collections::HashMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use runtime::{RegistryConfig, RegistryConfigs};
use tokio::net::TcpSocket;

use super::{TestImage, sha256_hex};

/// Binds a free port without listening, so connections to it are refused. While the socket is open, the kernel
/// assigns the port to no other test. A server that sets `SO_REUSEADDR` can still listen on it.
pub fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

/// A `docker-registry` process with its own data directory, in which tests can damage files.
pub struct RealRegistry {
    child: Child,
    pub host: String,
    _dir: tempfile::TempDir,
    root: PathBuf,
}

impl RealRegistry {
    pub async fn start() -> Self {
        Self::start_with_auth("").await
    }

    /// Starts a registry that requires the user `bramble` and the password `secret`.
    pub async fn start_private() -> Self {
        Self::start_with_auth("auth:\n  htpasswd:\n    realm: r\n    path: ").await
    }

    /// Starts a registry. `auth` is the authentication part of its configuration, to which the path of the
    /// password file is added.
    pub async fn start_with_auth(auth: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        let reserved_port = reserve_port();
        let address = reserved_port.local_addr().unwrap();
        let config = dir.path().join("config.yml");
        let text = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: {address}\n",
            root.display()
        );
        let users = dir.path().join("users");
        std::fs::write(&users, "bramble:$2b$04$6VqT9YZGjrdgb/ZUn.dunO9K61kIe0/vfaCjx.UDvL0tST1PlhVt2\n")
            .unwrap();
        let auth = if auth.is_empty() { String::new() } else { format!("{auth}{}\n", users.display()) };
        std::fs::write(&config, text + &auth).unwrap();
        let child = std::process::Command::new("docker-registry")
            .args(["serve".as_ref(), config.as_os_str()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("apt-get install docker-registry");
        super::wait_until("the registry listens", async || {
            tokio::net::TcpStream::connect(address).await.ok()
        })
        .await;
        Self { child, host: address.to_string(), _dir: dir, root }
    }

    /// Adds credentials to each request, because registries without authentication ignore them.
    pub fn authenticated_request(&self, method: &str, url: &str) -> reqwest::RequestBuilder {
        // The runtime does the same when it starts, which may be later.
        let _ = std::sync::Arc::unwrap_or_clone(tls_trust::crypto_provider()).install_default();
        let method = method.parse().unwrap();
        reqwest::Client::new().request(method, url).basic_auth("bramble", Some("secret"))
    }

    pub async fn put_content(&self, path: &str, media_type: &str, bytes: Vec<u8>) {
        let url = format!("http://{}/v2/{path}", self.host);
        let response = self
            .authenticated_request("PUT", &url)
            .header("content-type", media_type)
            .body(bytes)
            .send()
            .await
            .unwrap();
        assert!(response.status().is_success(), "{response:?}");
    }

    pub async fn put_blob(&self, repository: &str, bytes: Vec<u8>) {
        let url = format!("http://{}/v2/{repository}/blobs/uploads/", self.host);
        let response = self.authenticated_request("POST", &url).send().await.unwrap();
        let location = response.headers()["location"].to_str().unwrap().to_owned();
        let digest = format!("sha256:{}", sha256_hex(&bytes));
        let separator = if location.contains('?') { '&' } else { '?' };
        let response = self
            .authenticated_request("PUT", &format!("{location}{separator}digest={digest}"))
            .body(bytes)
            .send()
            .await
            .unwrap();
        assert!(response.status().is_success(), "{response:?}");
    }

    /// Pushes an image with compressed layers. Returns the digest of its manifest, and the hex digits of its
    /// last layer's digest.
    pub async fn push_image(&self, repository: &str, tag: &str, image: &TestImage) -> (String, String) {
        let config = image.config_json();
        let mut layers = Vec::new();
        let mut last_layer = String::new();
        for layer in &image.layers {
            let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gz.write_all(layer).unwrap();
            let gz = gz.finish().unwrap();
            last_layer = sha256_hex(&gz);
            layers.push(serde_json::json!({
                "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": format!("sha256:{last_layer}"), "size": gz.len(),
            }));
            self.put_blob(repository, gz).await;
        }
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = serde_json::json!({
            "schemaVersion": 2, "mediaType": media_type, "layers": layers,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": format!("sha256:{}", sha256_hex(&config)), "size": config.len(),
            },
        })
        .to_string()
        .into_bytes();
        self.put_blob(repository, config).await;
        let digest = format!("sha256:{}", sha256_hex(&manifest));
        self.put_content(&format!("{repository}/manifests/{tag}"), media_type, manifest).await;
        (digest, last_layer)
    }

    pub fn blob_path(&self, hex: &str) -> PathBuf {
        self.root.join("docker/registry/v2/blobs/sha256").join(&hex[..2]).join(hex).join("data")
    }

    pub fn registry_configs(&self) -> RegistryConfigs {
        let mut registries = RegistryConfigs::default();
        registries
            .hosts
            .insert(self.host.clone(), RegistryConfig { use_plain_http: true, ..Default::default() });
        let mirrors = Some(vec![format!("http://{}", self.host)]);
        registries.hosts.insert("docker.io".into(), RegistryConfig { mirrors, ..Default::default() });
        registries
    }
}

impl Drop for RealRegistry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A request that a [`MockServer`] has received.
pub struct ReceivedRequest {
    pub method: Method,
    /// The path and query of the URL.
    pub path: String,
    pub headers: HeaderMap,
    pub body: String,
}

impl ReceivedRequest {
    pub fn authorization(&self) -> &str {
        self.headers.get("authorization").map_or("", |value| value.to_str().unwrap())
    }
}

/// An HTTP server on a loopback address. A function of the test returns its responses.
pub struct MockServer {
    pub host: String,
    request_log: Arc<Mutex<Vec<String>>>,
    task: tokio::task::JoinHandle<()>,
}

impl MockServer {
    /// `respond` gets the server's own host and port, and the request.
    pub async fn start<F>(respond: F) -> Self
    where
        F: Fn(&str, &ReceivedRequest) -> Response<Vec<u8>> + Send + Sync + 'static,
    {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let log: Arc<Mutex<Vec<String>>> = Arc::default();
        let (respond, own_host, own_log) = (Arc::new(respond), host.clone(), log.clone());
        let handler = move |request: Request<Body>| {
            let (respond, host, log) = (respond.clone(), own_host.clone(), own_log.clone());
            async move {
                let (parts, body) = request.into_parts();
                let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
                let received_request = ReceivedRequest {
                    path: parts.uri.path_and_query().unwrap().to_string(),
                    method: parts.method,
                    headers: parts.headers,
                    body: String::from_utf8(body.to_vec()).unwrap(),
                };
                log.lock().push(format!("{} {}", received_request.method, received_request.path));
                respond(&host, &received_request).map(|body| Body::from(Bytes::from(body)))
            }
        };
        let router = axum::Router::new().fallback(handler);
        let task = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { host, request_log: log, task }
    }

    /// Returns the method and path of each request since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.request_log.lock())
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub fn http_response(status: u16, headers: &[(&str, &str)], body: &[u8]) -> Response<Vec<u8>> {
    let mut response = Response::builder().status(StatusCode::from_u16(status).unwrap());
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(body.to_vec()).unwrap()
}

/// The manifests and blobs of one image, by their path in the registry's API.
pub struct ImageFiles(HashMap<String, (&'static str, Vec<u8>)>);

impl ImageFiles {
    pub fn new(repository: &str, tag: &str, image: &TestImage) -> Self {
        let (config, layers) = (image.config_json(), image.layers.clone());
        let descriptor = |media_type: &str, bytes: &[u8]| serde_json::json!({ "mediaType": media_type, "digest": format!("sha256:{}", sha256_hex(bytes)), "size": bytes.len() });
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": layers.iter().map(|l| descriptor("application/vnd.oci.image.layer.v1.tar", l)).collect::<Vec<_>>(),
        })
        .to_string()
        .into_bytes();
        let mut files = HashMap::new();
        for blob in layers.into_iter().chain([config]) {
            let path = format!("/v2/{repository}/blobs/sha256:{}", sha256_hex(&blob));
            files.insert(path, ("application/octet-stream", blob));
        }
        for name in [tag.to_owned(), format!("sha256:{}", sha256_hex(&manifest))] {
            let media_type = "application/vnd.oci.image.manifest.v1+json";
            files.insert(format!("/v2/{repository}/manifests/{name}"), (media_type, manifest.clone()));
        }
        Self(files)
    }

    pub fn respond(&self, request: &ReceivedRequest) -> Response<Vec<u8>> {
        let Some((media_type, bytes)) = self.0.get(request.path.split('?').next().unwrap()) else {
            return http_response(404, &[], b"{}");
        };
        let digest = format!("sha256:{}", sha256_hex(bytes));
        let headers = [("content-type", *media_type), ("docker-content-digest", &digest)];
        http_response(200, &headers, if request.method == Method::HEAD { b"" } else { bytes })
    }
}
