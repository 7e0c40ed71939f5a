//! The agent's part of `kube-config services`, and its answer to whether the node has caught up.

use std::time::Duration;

use agent_socket::{CatchUpReport, CatchUpRequest, ServiceEndpoint, ServiceListener};
use anyhow::{Context, Result};
use proxy::FrontendReport;

use super::NodeAgent;

impl NodeAgent {
    /// Executes `kube-config services`.
    pub async fn list_services(&self) -> Result<Vec<ServiceListener>> {
        let node = self.require_running_node()?;
        let report = node.proxy_metrics.read_report().await.context("the service proxy does not respond")?;
        Ok(report.frontends.iter().map(describe_frontend).collect())
    }

    pub async fn catch_up(&self, request: CatchUpRequest) -> Result<CatchUpReport> {
        let node = self.require_running_node()?;
        let progress = node.progress.clone();
        // The node must be able to stop during the wait.
        drop(node);
        let timeout = Duration::from_secs(request.timeout_seconds.into());
        progress.catch_up(timeout).await
    }
}

fn describe_frontend(report: &FrontendReport) -> ServiceListener {
    let FrontendReport { owner, frontend, traffic, endpoints, problem, .. } = report;
    let describe_endpoint = |endpoint: &forwarder::EndpointStatistics| ServiceEndpoint {
        address: endpoint.address,
        open_connections: endpoint.open_connections,
        failed: endpoint.has_failed,
    };
    ServiceListener {
        kind: owner.kind.to_owned(),
        namespace: owner.namespace.clone(),
        name: owner.name.clone(),
        protocol: proxy::protocol_name(frontend.protocol).to_owned(),
        address: frontend.address,
        open_connections: traffic.open_connections,
        connections: traffic.connections,
        refused_clients: traffic.rejected_clients + traffic.clients_without_endpoint,
        endpoint_failures: traffic.endpoint_failures,
        endpoints: endpoints.iter().map(describe_endpoint).collect(),
        problem: problem.clone(),
    }
}
