//! Allocates a /24 of the cluster's network to each node, for its pods, and a /64 of the IPv6 network.

use std::collections::BTreeSet;

use api_client::ApiEvent;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::framework::controller::{Controller, ObjectName, Watch};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};

/// Allocates the CIDRs of all nodes. The nodes share one reconcile key, so that no two allocations run at the
/// same time.
pub(crate) static NODE_IPAM_CONTROLLER: Controller = Controller {
    name: "node-ipam-controller",
    reconcile: |_, _, cx| reconcile_node_cidrs(cx),
    kind: None,
    owns: &[],
    watches: &[&Watch::<Node>(|_| vec![ObjectName::default()])],
};

/// Gives the lowest free CIDR of each IP family to every node without one. A requested CIDR stays with its node, even if
/// the response to the write is lost.
fn reconcile_node_cidrs(cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let requested_cidrs = cx.cluster.cidr_allocations.values().flatten().copied();
    let mut allocated_cidrs: BTreeSet<IpNet> =
        cx.cluster.nodes.all().flat_map(node_cidrs).chain(requested_cidrs).collect();
    let mut outcome = ReconcileOutcome::default();
    for node in cx.cluster.nodes.all().filter(|n| n.metadata.deletion_timestamp.is_none()) {
        let name = node.metadata.name.clone().unwrap_or_default();
        let requested_cidrs = cx.cluster.cidr_allocations.get(&name).map(Vec::as_slice).unwrap_or_default();
        let old_cidrs = node_cidrs(node);
        let mut cidrs = old_cidrs.clone();
        for cluster_cidr in &cx.config.cluster_cidrs {
            let is_same_family = |cidr: &&IpNet| cidr.addr().is_ipv4() == cluster_cidr.addr().is_ipv4();
            if cidrs.iter().any(|cidr| is_same_family(&cidr)) {
                continue;
            }
            let requested_cidr = requested_cidrs.iter().find(is_same_family).copied();
            let Some(cidr) = requested_cidr.or_else(|| lowest_free_cidr(cluster_cidr, &allocated_cidrs))
            else {
                let message = format!("Node {name} status is now: CIDRNotAvailable");
                outcome.writes.push(ApiWrite::RecordEvent(ApiEvent::normal(
                    "cidrAllocator",
                    node,
                    "CIDRNotAvailable",
                    message,
                )));
                // The other family is only useful in addition to this one.
                break;
            };
            allocated_cidrs.insert(cidr);
            cidrs.push(cidr);
        }
        if cidrs == old_cidrs {
            continue;
        }
        let patch = json!({
            "metadata": { "resourceVersion": node.metadata.resource_version },
            "spec": { "podCIDR": cidrs[0].to_string(), "podCIDRs": cidrs },
        });
        outcome.cidr_allocations.push((name, cidrs));
        outcome.writes.push(ApiWrite::Patch {
            target: TargetObject::from_object(node),
            patch,
            success_event: None,
        });
    }
    outcome
}

fn node_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let all_cidrs = spec.pod_cidrs.as_deref().filter(|cidrs| !cidrs.is_empty());
    let cidrs = all_cidrs.unwrap_or(spec.pod_cidr.as_slice());
    cidrs.iter().filter_map(|cidr| cidr.parse().ok()).collect()
}

/// Returns the lowest network for a node that overlaps with none in `allocated_cidrs`.
fn lowest_free_cidr(cluster: &IpNet, allocated_cidrs: &BTreeSet<IpNet>) -> Option<IpNet> {
    let overlaps = |net: &IpNet, other: &IpNet| net.contains(other) || other.contains(net);
    cluster
        .subnets(node_prefix_length(cluster))
        .ok()?
        .find(|net| !allocated_cidrs.iter().any(|t| overlaps(net, t)))
}

/// The prefix length of the network that each node gets.
pub(crate) fn node_prefix_length(cluster: &IpNet) -> u8 {
    if cluster.addr().is_ipv4() { 24 } else { 64 }
}

#[cfg(test)]
mod tests;
