//! The agent's part of `kube-config services`, and its answer to whether the node has caught up.

use std::time::Duration;

use agent_socket::{CatchUpRequest, ServiceEndpoint, ServiceListener};
use anyhow::{Context, Result};
use proxy::FrontendReport;
use serde_json::Value;

use super::NodeAgent;

impl NodeAgent {
    /// Executes `kube-config services`.
    pub async fn list_services(&self) -> Result<Value> {
        let node = self.running_node().context("this node is not running in a cluster")?;
        let report = node.proxy_metrics.read_report().await.context("the service proxy does not respond")?;
        let listeners: Vec<ServiceListener> = report.frontends.iter().map(describe_frontend).collect();
        Ok(serde_json::to_value(listeners)?)
    }

    pub async fn catch_up(&self, request: CatchUpRequest) -> Result<Value> {
        let node = self.running_node().context("this node is not running in a cluster")?;
        let progress = node.progress.clone();
        // The node must be able to stop during the wait.
        drop(node);
        let timeout = Duration::from_secs(request.timeout_seconds.into());
        Ok(serde_json::to_value(progress.catch_up(timeout).await?)?)
    }
}

fn describe_frontend(report: &FrontendReport) -> ServiceListener {
    let FrontendReport { owner, frontend, traffic, endpoints, problem } = report;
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
