//! Asks the API whether it is ready, and what it knows about this node. This also finds faults that no part reports.

use std::time::Duration;

use anyhow::Result;
use api_client::node::node_condition;
use api_client::{ApiClient, ResourceApi};
use axum::body::Body;
use bramble_control_plane::peers::node_client::NodeClient;
use http::Request;
use k8s_openapi::api::core::v1::Node;
use problem_kinds::{FaultImpact, NodeFault, ProblemKind, Remedy, RemedyCommand};
use tokio::time::timeout;

/// Conditions of a Node that keep new pods away and evict running ones.
const PRESSURE_CONDITIONS: [&str; 3] = ["MemoryPressure", "DiskPressure", "PIDPressure"];

pub async fn probe_api(client: NodeClient, node_name: String, limit: Duration) -> Vec<NodeFault> {
    let probe = async { timeout(limit, send_requests(client, &node_name)).await? };
    probe.await.unwrap_or_else(|error| {
        let message = format!("the API does not answer this node ({error:#})");
        vec![NodeFault::with_log_remedy(ProblemKind::ApiUnreachable, FaultImpact::Api, message)]
    })
}

async fn send_requests(client: NodeClient, node_name: &str) -> Result<Vec<NodeFault>> {
    let request = Request::get("/readyz?exclude=pods").body(Body::empty())?;
    let status = client.send_request(request).await.map_err(|error| anyhow::anyhow!(error))?.status();
    if !status.is_success() {
        let remedy = Remedy::new()
            .inspect("See which check fails", "kubectl get --raw /readyz")
            .advise("The log of the leader has the details.");
        return Ok(vec![NodeFault::new(
            ProblemKind::ApiNotReady,
            FaultImpact::Api,
            "the API is not ready",
            remedy,
        )]);
    }
    let node = ResourceApi::<Node>::all(ApiClient::new(client)).get_opt(node_name).await?;
    Ok(condition_faults(node.as_ref()))
}

/// Returns why the scheduler gives a node no pods.
fn condition_faults(node: Option<&Node>) -> Vec<NodeFault> {
    let Some((node, ready)) = node.and_then(|node| Some((node, node_condition(node, "Ready")?))) else {
        let message = "this node has not reported its status yet";
        return vec![NodeFault::with_log_remedy(
            ProblemKind::OwnNodeNotReady,
            FaultImpact::Starting,
            message,
        )];
    };
    let mut faults = Vec::new();
    if ready.status != "True" {
        let message = format!("this node is not Ready ({})", ready.message.as_deref().unwrap_or_default());
        faults.push(NodeFault::with_log_remedy(ProblemKind::OwnNodeNotReady, FaultImpact::Pods, message));
    }
    let has_condition = |kind: &&str| node_condition(node, kind).is_some_and(|found| found.status == "True");
    let pressure: Vec<&str> = PRESSURE_CONDITIONS.into_iter().filter(has_condition).collect();
    if !pressure.is_empty() {
        let message =
            format!("this node has {}, so it evicts pods and refuses new ones", pressure.join(" and "));
        let describe = RemedyCommand::new("kubectl describe node")
            .arg(node.metadata.name.as_deref().unwrap_or_default());
        let remedy = Remedy::new().inspect("See what uses the resource", describe);
        faults.push(NodeFault::new(ProblemKind::OwnNodePressure, FaultImpact::Pods, message, remedy));
    }
    faults
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn messages(conditions: Value) -> Vec<String> {
        let node = serde_json::from_value(json!({"status": {"conditions": conditions}})).unwrap();
        condition_faults(Some(&node)).into_iter().map(|fault| fault.message).collect()
    }

    #[test]
    fn only_a_ready_node_without_pressure_has_no_fault() {
        let ready = json!({"type": "Ready", "status": "True"});
        assert_eq!(messages(json!([ready, {"type": "DiskPressure", "status": "False"}])), [""; 0]);
        assert_eq!(
            messages(json!([ready, {"type": "DiskPressure", "status": "True"}])),
            ["this node has DiskPressure, so it evicts pods and refuses new ones"]
        );
        assert_eq!(
            messages(json!([{"type": "Ready", "status": "Unknown", "message": "no heartbeat"}])),
            ["this node is not Ready (no heartbeat)"]
        );
        assert_eq!(messages(json!([])), ["this node has not reported its status yet"]);
        assert_eq!(condition_faults(None).len(), 1);
    }
}
