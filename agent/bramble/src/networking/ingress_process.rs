//! The process `bramble ingress`, which serves Ingresses and Gateways on this node.
//!
//! It connects to the API port of this node like any other client, with the node's certificate. It reads the
//! certificate again for each connection, because the agent renews it. Without a certificate, the node has left its
//! cluster, and the process ends.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use api_client::ApiClient;
use axum::body::Body;
use bramble_control_plane::peers::node_client::{Http2Client, HyperTlsStream};
use bramble_control_plane::state::node_files::NodeFiles;
use bytes::Bytes;
use cluster::pki;
use http::{Request, Uri};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use ingress::{IngressPorts, IngressProxyConfig};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower::BoxError;

use crate::process;

/// The hidden subcommand of `bramble`. Its argument are the settings in JSON.
pub const INGRESS_SUBCOMMAND: &str = "ingress";
/// The process writes this line to standard output when it serves all ports.
pub const READY_LINE: &str = "ready\n";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// If memory runs out, this process ends before the agent, but after all pods. The agent starts it again.
const OOM_SCORE_ADJ: &str = "-998";

/// The table `[ingress]` of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IngressSettings {
    pub http_port: u16,
    pub https_port: u16,
    /// Networks of proxies in front of the nodes, whose headers about the client are believed.
    pub trusted_proxies: Vec<ipnet::IpNet>,
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self { http_port: 80, https_port: 443, trusted_proxies: Vec::new() }
    }
}

impl IngressSettings {
    pub fn ports(&self) -> IngressPorts {
        IngressPorts { http: self.http_port, https: self.https_port }
    }
}

/// What the process needs to know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IngressProcessSettings {
    pub node_name: String,
    pub data_dir: PathBuf,
    pub control_socket: PathBuf,
    pub api_port: u16,
    pub cluster_cidr: ipnet::Ipv4Net,
    pub reserved_ports: Vec<u16>,
    pub ingress: IngressSettings,
}

/// Identifies this program and the settings of the process. If either changes, a new process has to take over.
pub fn describe_process(settings: &str) -> io::Result<String> {
    let program = std::fs::metadata("/proc/self/exe")?;
    Ok(format!("{}:{}:{}.{} {settings}", program.dev(), program.ino(), program.mtime(), program.mtime_nsec()))
}

/// Runs the process if the command line is for it.
pub fn run_ingress_subcommand(args: &[OsString]) -> Option<Result<()>> {
    (args.get(1)? == INGRESS_SUBCOMMAND).then(|| {
        let text =
            args.get(2).and_then(|text| text.to_str()).context("bramble ingress is started by the agent")?;
        process::run_main_task(serve_ingresses(text))
    })
}

async fn serve_ingresses(text: &str) -> Result<()> {
    let settings: IngressProcessSettings = serde_json::from_str(text).context("invalid settings")?;
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "cannot set the OOM score");
    }
    let has_left_cluster = Arc::new(Notify::new());
    let client =
        local_api_client(NodeFiles::new(&settings.data_dir), settings.api_port, has_left_cluster.clone());
    let config = IngressProxyConfig {
        node_name: settings.node_name,
        ports: settings.ingress.ports(),
        cluster_cidr: settings.cluster_cidr,
        socket_mark: Some(network::INGRESS_MARK),
        reserved_ports: settings.reserved_ports,
        trusted_proxies: settings.ingress.trusted_proxies,
        control_socket: settings.control_socket,
        failing_sites_file: settings.data_dir.join("failing-sites.json"),
        description: describe_process(text).context("cannot read /proc/self/exe")?,
    };
    let stop = async {
        tokio::select! {
            () = has_left_cluster.notified() => {}
            _ = process::wait_for_stop_signal() => {}
        }
    };
    Ok(ingress::run_ingress_proxy(config, client, stop, report_ready).await?)
}

/// Tells the agent that the process serves all ports. The agent may have ended, so errors do not matter.
fn report_ready() {
    let _ = io::stdout().write_all(READY_LINE.as_bytes()).and_then(|()| io::stdout().flush());
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(null);
    }
}

/// Returns a client of the API port of this node, which forwards connections to the leader.
fn local_api_client(files: NodeFiles, api_port: u16, has_left_cluster: Arc<Notify>) -> ApiClient {
    let connect = move |_: Uri| -> Pin<Box<dyn Future<Output = Result<HyperTlsStream, BoxError>> + Send>> {
        Box::pin(connect_to_local_api(files.clone(), api_port, has_left_cluster.clone()))
    };
    let client = Http2Client::new(tower::service_fn(connect));
    ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
        let client = client.clone();
        async move { client.send_request(request.map(Body::new)).await }
    }))
}

async fn connect_to_local_api(
    files: NodeFiles,
    api_port: u16,
    has_left_cluster: Arc<Notify>,
) -> Result<HyperTlsStream, BoxError> {
    let (certificate, cas) = sys::run_blocking(move || files.load_pki()).await.inspect_err(|error| {
        let cause = error.root_cause().downcast_ref::<io::Error>();
        if cause.is_some_and(|cause| cause.kind() == ErrorKind::NotFound) {
            has_left_cluster.notify_one();
        }
    })?;
    let tls = pki::tls_client_config(&cas, &certificate, &[b"h2"])?;
    let connect = async {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, api_port)).await?;
        TlsConnector::from(tls)
            .connect(ServerName::try_from(pki::API_SERVER_DNS_NAME)?, stream)
            .await
            .map_err(BoxError::from)
    };
    Ok(HyperTlsStream(TokioIo::new(timeout(CONNECT_TIMEOUT, connect).await??)))
}
