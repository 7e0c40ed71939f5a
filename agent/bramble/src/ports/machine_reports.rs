//! Exchanges the state of machines between nodes, for the status pages. A node requests the reports of the others from
//! their kubelets' ports, and only while it leads, or while a user views its pages or checks its health.

use std::sync::Arc;

use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::peers::member_client::MemberClient;
use futures::future::BoxFuture;
use machine_monitor::{MachineMonitor, MachineReport};
use problem_finder::MachineReportSource;
use problem_kinds::{FaultRegistry, NodeFault, PageSighting};
use problem_ledger::LedgerReport;
use tokio::sync::watch;

use detectors::AgentRun;

/// The path on the kubelet's port.
pub const MACHINE_REPORT_PATH: &str = "/machine";

/// Creates the report of this node. It is cheap to clone.
#[derive(Clone)]
pub struct OwnMachineReport {
    pub monitor: MachineMonitor,
    pub list_faults: Arc<dyn Fn() -> Vec<NodeFault> + Send + Sync>,
    pub object_faults: FaultRegistry,
    pub served_pages: watch::Receiver<Vec<PageSighting>>,
}

impl OwnMachineReport {
    async fn read(&self) -> MachineReport {
        let report = MachineReport {
            unjudged_reasons: self.object_faults.list_unjudged_reasons(),
            agent_uptime_seconds: AgentRun::current().map(|run| run.started_at.elapsed().as_secs()),
            unclean_boot_id: AgentRun::current().and_then(|run| run.unclean_boot_id.clone()),
            ..self.monitor.report().await
        };
        let registry = self.object_faults.clone();
        let object_faults = sys::run_blocking(move || registry.list()).await;
        let served_pages = self.served_pages.borrow().clone();
        MachineReport { faults: (self.list_faults)(), object_faults, served_pages, ..report }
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
    pub own_report: OwnMachineReport,
    pub members: MemberClient,
    pub fetch_ledger: Box<dyn Fn() -> BoxFuture<'static, LedgerReport> + Send + Sync>,
}

#[async_trait::async_trait]
impl MachineReportSource for MachineReportCollector {
    fn node_names(&self) -> Vec<String> {
        self.members.roster.get().iter().map(|member| member.name.clone()).collect()
    }

    async fn fetch_ledger(&self) -> LedgerReport {
        (self.fetch_ledger)().await
    }

    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport> {
        if node_name == self.members.own_name {
            return Some(self.own_report.read().await);
        }
        match self.members.get_report(node_name, MACHINE_REPORT_PATH).await {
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use api_client::ApiClient;
    use bramble_control_plane::keys::node_tls::{NodeCredentials, NodeTls};
    use bytes::Bytes;
    use cluster::key_sync::NodeCertificates;
    use cluster::member_roster::MemberRoster;
    use cluster::members::ClusterMember;
    use cluster::pki::{self, CertificateAuthority};
    use http::{Request, Response};
    use http_body_util::Full;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::ports::kubelet_port::{KubeletAuthorizer, serve_kubelet_port};

    /// Nothing listens at the node's first address.
    fn new_node(authority: &CertificateAuthority, name: &str) -> (ClusterMember, NodeTls) {
        let key = pki::generate_private_key().unwrap();
        let request = pki::create_signing_request(&key).unwrap();
        let (node, fingerprint) = authority.sign_node_certificate(&request, name).unwrap();
        let (kubelet, _) = authority.sign_kubelet_serving_certificate(&request, name, &[], true).unwrap();
        let trusted_cas = authority.certificate_and_key().certificate.clone();
        let credentials =
            NodeCredentials { key, certificates: NodeCertificates { node, kubelet }, trusted_cas };
        let member = ClusterMember {
            name: name.into(),
            id: 1,
            addresses: vec![Ipv4Addr::new(127, 0, 0, 2).into(), Ipv4Addr::LOCALHOST.into()],
            port: 0,
            vote: true,
            key: fingerprint,
            format: 0,
        };
        (member, NodeTls::new(credentials, Arc::default()).unwrap())
    }

    #[tokio::test]
    async fn node_reads_the_report_of_another_node_until_it_is_revoked() {
        let authority = CertificateAuthority::create("test").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let kubelet_port = listener.local_addr().unwrap().port();
        let (node1, server_tls) = new_node(&authority, "node1");
        let (node2, client_tls) = new_node(&authority, "node2");
        let roster = MemberRoster::new(vec![node1.clone(), node2], 0);
        let state_dir = tempfile::tempdir().unwrap();
        let fault = || NodeFault::of_stopped_component("dns", "it has stopped");
        let own_report = OwnMachineReport {
            monitor: MachineMonitor::new(state_dir.path()),
            list_faults: Arc::new(move || vec![fault()]),
            object_faults: FaultRegistry::default(),
            served_pages: watch::channel(Vec::new()).1,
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
            KubeletAuthorizer { client, node_name: "node1".into(), roster: roster.clone() },
            CancellationToken::new(),
        ));
        let members = MemberClient {
            own_name: "node2".into(),
            roster: roster.clone(),
            tls: Arc::new(client_tls),
            kubelet_port,
        };
        let reports = MachineReportCollector {
            own_report,
            members,
            fetch_ledger: Box::new(|| Box::pin(std::future::pending())),
        };
        let report = reports.fetch_report("node1").await.unwrap();
        assert!(report.amounts.disk_bytes > Some(0));
        assert_eq!(report.faults, [fault()]);
        assert_eq!(reports.node_names(), ["node1", "node2"]);
        assert_eq!(reports.fetch_report("node3").await, None);

        roster.update(vec![node1]);
        let error =
            reports.members.get_report::<MachineReport>("node1", MACHINE_REPORT_PATH).await.unwrap_err();
        assert!(error.to_string().starts_with("403 Forbidden"), "{error}");
    }
}
