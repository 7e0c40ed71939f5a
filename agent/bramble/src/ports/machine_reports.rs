//! Exchanges the state of machines between nodes, for the status pages. A node requests the reports of the others from
//! their kubelets' ports, and only while a user views its pages or checks its health. Nothing is written to the cluster's state.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::keys::node_tls::NodeCredentials;
use bramble_control_plane::peers::node_request::get_from_node;
use bramble_control_plane::state::member_roster::MemberRoster;
use dashboard::MachineReportSource;
use machine_monitor::{MachineMonitor, MachineReport, NodeFault};
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// The path on the kubelet's port.
pub const MACHINE_REPORT_PATH: &str = "/machine";
/// A report with a complete history has about 12 KB, and one with the usage of 500 pods about 60 KB.
const MAX_REPORT_BYTES: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the report of this node. It is cheap to clone.
#[derive(Clone)]
pub struct OwnMachineReport {
    pub monitor: MachineMonitor,
    pub list_faults: Arc<dyn Fn() -> Vec<NodeFault> + Send + Sync>,
}

impl OwnMachineReport {
    async fn read(&self) -> MachineReport {
        let report = self.monitor.report().await;
        MachineReport { faults: (self.list_faults)(), ..report }
    }

    /// Serves the report.
    pub fn into_router(self) -> Router {
        let get_report = move || {
            let this = self.clone();
            async move { Json(this.read().await) }
        };
        Router::new().route(MACHINE_REPORT_PATH, get(get_report))
    }
}

/// Collects the reports of this and the other nodes.
pub struct MachineReportCollector {
    pub own_name: String,
    pub own_report: OwnMachineReport,
    pub roster: MemberRoster,
    /// The certificate of this node, which identifies it to the others.
    pub credentials: watch::Receiver<Arc<NodeCredentials>>,
    pub kubelet_port: u16,
}

#[async_trait::async_trait]
impl MachineReportSource for MachineReportCollector {
    fn node_names(&self) -> Vec<String> {
        self.roster.get().iter().map(|member| member.name.clone()).collect()
    }

    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport> {
        if node_name == self.own_name {
            return Some(self.own_report.read().await);
        }
        match self.request_report(node_name).await {
            Ok(report) => Some(report),
            Err(error) => {
                tracing::debug!(
                    node = node_name,
                    error = format_args!("{error:#}"),
                    "cannot fetch machine report"
                );
                None
            }
        }
    }
}

impl MachineReportCollector {
    async fn request_report(&self, node_name: &str) -> Result<MachineReport> {
        self.request_json(node_name, MACHINE_REPORT_PATH).await
    }

    /// Sends a GET request to the kubelet's port of another node.
    pub async fn request_json<T: DeserializeOwned>(&self, node_name: &str, path: &str) -> Result<T> {
        let member = self.roster.find_by_name(node_name).context("the node is no longer a member")?;
        let address = *member.addresses.first().context("the node has no address")?;
        let tls = self.credentials.borrow().client_config(b"http/1.1")?;
        let address = SocketAddr::new(address, self.kubelet_port);
        let result =
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(std::io::Error::from);
        let stream = result.flatten().with_context(|| format!("{address} does not answer"))?;
        let response = get_from_node(stream, tls, node_name, path, MAX_REPORT_BYTES).await?;
        let status = response.status();
        // An agent asks for a token at paths that it does not serve to nodes.
        ensure!(status != http::StatusCode::UNAUTHORIZED, "its agent has an earlier version");
        ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(response.body()));
        Ok(serde_json::from_slice(response.body())?)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use api_client::ApiClient;
    use bytes::Bytes;
    use cluster::key_sync::NodeCertificates;
    use cluster::members::ClusterMember;
    use cluster::pki::{self, CertificateAuthority};
    use http::{Request, Response};
    use http_body_util::Full;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::ports::kubelet_port::{KubeletAuthorizer, serve_kubelet_port};
    use bramble_control_plane::keys::node_tls::NodeTls;

    fn credentials_of_node(authority: &CertificateAuthority, name: &str) -> NodeCredentials {
        let key = pki::generate_private_key().unwrap();
        let request = pki::create_signing_request(&key).unwrap();
        let (node, _) = authority.sign_node_certificate(&request, name).unwrap();
        let (kubelet, _) = authority.sign_kubelet_serving_certificate(&request, name, &[]).unwrap();
        let trusted_cas = authority.certificate_and_key().certificate.clone();
        NodeCredentials { key, certificates: NodeCertificates { node, kubelet }, trusted_cas }
    }

    #[tokio::test]
    async fn node_reads_the_report_of_another_node() {
        let authority = CertificateAuthority::create("test").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let kubelet_port = listener.local_addr().unwrap().port();
        let server_tls = NodeTls::new(credentials_of_node(&authority, "node1"), Arc::default()).unwrap();
        let state_dir = tempfile::tempdir().unwrap();
        let fault =
            || NodeFault::with_log_remedy("dns", machine_monitor::FaultImpact::Pods, "it has stopped");
        let own_report = OwnMachineReport {
            monitor: MachineMonitor::new(state_dir.path()),
            list_faults: Arc::new(move || vec![fault()]),
        };
        // Reports need no permission from the API, so they are available without a leader.
        let client = ApiClient::new(tower::service_fn(|_: Request<Full<Bytes>>| async {
            Err::<Response<Full<Bytes>>, tower::BoxError>("no leader".into())
        }));
        tokio::spawn(serve_kubelet_port(
            listener,
            server_tls.kubelet_server.subscribe(),
            Router::new(),
            own_report.clone().into_router(),
            KubeletAuthorizer { client, node_name: "node1".into() },
            CancellationToken::new(),
        ));
        let node1 = ClusterMember {
            name: "node1".into(),
            id: 1,
            addresses: vec![Ipv4Addr::LOCALHOST.into()],
            port: 0,
            vote: true,
            key: String::new(),
            format: 0,
        };
        let reports = MachineReportCollector {
            own_name: "node2".into(),
            own_report,
            roster: MemberRoster::new(vec![node1], 0),
            credentials: watch::channel(Arc::new(credentials_of_node(&authority, "node2"))).1,
            kubelet_port,
        };
        let report = reports.request_report("node1").await.unwrap();
        assert!(report.amounts.disk_bytes > Some(0));
        assert_eq!(report.faults, [fault()]);
        assert_eq!(reports.node_names(), ["node1"]);
        assert_eq!(reports.fetch_report("node3").await, None);
    }
}
