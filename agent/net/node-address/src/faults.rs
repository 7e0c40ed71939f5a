//! Finds what is wrong with this node's address: it is missing, another machine uses it, or its network overlaps the
//! address ranges of the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use cluster::join::{ClusterNetworks, NetworkOverlap};
use cluster::member_roster::MemberRoster;
use cluster::node_files::NodeMembershipState;
use floating_address::{AddressError, MacAddress};
use ipnet::Ipv4Net;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ObjectFault, PhysicalTask, ProblemKind, Remedy};

use super::{ROUTE_PROBE_ADDRESS, is_assigned_to_this_machine, list_addresses_or_warn, source_address_for};

/// A new address restarts the node and this check. The interval only finds a new prefix length.
const OVERLAP_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Returns a fault while no interface has the node's address.
pub fn missing_address_fault(address: IpAddr) -> Option<NodeFault> {
    (!is_assigned_to_this_machine(address)).then(|| {
        let message = format!("no interface has this node's address {address}");
        let remedy = Remedy::new()
            .physical("Bring its interface or tunnel up", PhysicalTask::CheckNetwork)
            .correct_file(
                "Or set another `address` in /etc/bramble/config.toml, and restart the agent",
                "/etc/bramble/config.toml",
            );
        NodeFault::new(ProblemKind::NodeAddressMissing, FaultImpact::Pods, message, remedy)
    })
}

/// A node with a fixed address can have another address from a new router instead.
fn reachable_address(node_address: IpAddr) -> IpAddr {
    if is_assigned_to_this_machine(node_address) {
        return node_address;
    }
    source_address_for(ROUTE_PROBE_ADDRESS).unwrap_or(node_address)
}

/// A node whose address is in the cluster's ranges runs without a pod network, whose routes would hide its neighbours.
pub fn is_address_in_ranges(state: &NodeMembershipState) -> bool {
    let Ok(IpAddr::V4(address)) = state.address().map(reachable_address) else { return false };
    state.settings.check_no_overlap(&[address.into()]).is_err()
}

pub async fn report_range_overlap(node_address: IpAddr, settings: ClusterNetworks, faults: FaultRegistry) {
    loop {
        if let IpAddr::V4(address) = reachable_address(node_address) {
            let addresses = list_addresses_or_warn().await.unwrap_or_default();
            let known = addresses.iter().find(|known| known.address == address);
            let own = known
                .map_or(address.into(), |known| Ipv4Net::new_assert(address, known.network.prefix_len()));
            faults.set(ProblemKind::RangeOverlap, find_overlap_fault(own, &settings));
        }
        tokio::time::sleep(OVERLAP_CHECK_INTERVAL).await;
    }
}

/// `own` is the node's address with the prefix length of its network.
fn find_overlap_fault(own: Ipv4Net, settings: &ClusterNetworks) -> Option<NodeFault> {
    let (NetworkOverlap { range, .. }, impact, effect) = match settings.check_no_overlap(&[own.addr().into()])
    {
        Err(overlap) => (overlap, FaultImpact::Pods, "Pods have no network"),
        Ok(()) => (
            settings.check_no_overlap(&[own]).err()?,
            FaultImpact::Warning,
            "The cluster cannot reach the machines in that range",
        ),
    };
    let users = if range == settings.service_cidr { "services" } else { "pods" };
    let message = format!(
        "the local network {} overlaps the cluster's range {range} for {users}. {effect}",
        own.trunc()
    );
    let remedy = Remedy::new()
        .run(
            "Give the cluster other ranges, which restarts all pods and keeps all objects and volumes",
            "kube-config change-ranges",
        )
        .physical("Or choose another network in the settings of the router", PhysicalTask::ConfigureRouter);
    Some(NodeFault::new(ProblemKind::RangeOverlap, impact, message, remedy))
}

pub async fn report_duplicate_addresses(address: IpAddr, roster: MemberRoster, faults: FaultRegistry) {
    // For IPv6, the kernel of the other machine detects the duplicate, and does not use the address.
    let IpAddr::V4(own) = address else { return };
    let reporter = faults.add_reporter(Duration::ZERO);
    let report = |duplicates: BTreeMap<IpAddr, MacAddress>| {
        reporter.set(roster.get().iter().filter_map(|member| {
            let (address, mac) = duplicates.get_key_value(member.addresses.first()?)?;
            Some(duplicate_address_fault(&member.name, *address, *mac))
        }));
    };
    loop {
        let Err(error) = floating_address::defend_node_address(own, &report).await;
        if matches!(error, AddressError::NotEthernet(_)) {
            return;
        }
        report(BTreeMap::new());
        tracing::debug!(%error, "cannot look for duplicates of node address");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn duplicate_address_fault(node: &str, address: IpAddr, mac: MacAddress) -> ObjectFault {
    let explanation = format!(
        "Another machine uses the address {address} of {node}. That machine has the MAC address {mac}."
    );
    let remedy = Remedy::new().physical(
        format!("Give that machine another address, and reserve {address} for {node} in the router"),
        PhysicalTask::ConfigureRouter,
    );
    ObjectFault::new(ProblemKind::DuplicateNodeAddress, "Node", "", node)
        .with_explanation(explanation)
        .with_remedy(remedy)
        .blocking_updates()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_stops_pods_only_if_it_includes_the_node() {
        let impact =
            |own: &str| Some(find_overlap_fault(own.parse().unwrap(), &ClusterNetworks::default())?.impact);
        assert_eq!(impact("192.168.1.7/24"), None);
        assert_eq!(impact("10.0.0.7/24"), Some(FaultImpact::Pods));
        assert_eq!(impact("10.1.10.7/8"), Some(FaultImpact::Pods));
        assert_eq!(impact("10.0.5.7/16"), Some(FaultImpact::Warning));
    }
}
