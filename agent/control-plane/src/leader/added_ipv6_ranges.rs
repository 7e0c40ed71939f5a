//! Adds IPv6 to a cluster that was created without. Each node takes the ranges from its configuration when its agent
//! starts, and the leader stores them for new nodes and backups.

use anyhow::{Context, Result};
use cluster::address_ranges::Ipv6Ranges;
use cluster::join::ClusterNetworks;
use store::{Kv, KvWrite, Precondition, Txn};

use cluster::member_roster::CLUSTER_SETTINGS_KEY;
use cluster::node_files::{NodeFiles, NodeMembershipState};

/// Returns the state of this node with the IPv6 ranges in its configuration. If the cluster already has IPv6 ranges, they
/// stay. A mistake in an earlier configuration is corrected.
pub fn add_configured_ipv6_ranges(
    configured: &ClusterNetworks,
    files: &NodeFiles,
    state: NodeMembershipState,
) -> Result<NodeMembershipState> {
    let Some(ranges) = configured.ipv6.filter(|ranges| are_ranges_missing(&state, ranges)) else {
        return Ok(state);
    };
    let new_state = files.update_state(|state| state.settings.ipv6 = Some(ranges))?;
    let (pods, services) = (ranges.cluster_cidr, ranges.service_cidr);
    tracing::info!(%pods, %services, "added IPv6 ranges to cluster settings of this node");
    new_state.context("node.json no longer exists")
}

/// Whether a node has no IPv6 ranges yet, or others than the cluster. The node's pod range shows those of the cluster.
fn are_ranges_missing(state: &NodeMembershipState, configured: &Ipv6Ranges) -> bool {
    let contains_pods =
        |ranges: &Ipv6Ranges| state.ipv6_pod_cidr.is_some_and(|pods| ranges.cluster_cidr.contains(&pods));
    state.settings.ipv6.is_none_or(|current| !contains_pods(&current) && contains_pods(configured))
}

/// Stores the IPv6 ranges of the leader if the cluster's stored settings have none.
pub async fn store_ipv6_ranges(kv: &dyn Kv, settings: &ClusterNetworks) -> Result<()> {
    let Some(record) = kv.get(CLUSTER_SETTINGS_KEY).filter(|_| settings.ipv6.is_some()) else {
        return Ok(());
    };
    let (cluster_id, mut stored_settings): (String, ClusterNetworks) = serde_json::from_slice(&record.value)?;
    if stored_settings.ipv6.is_some() {
        return Ok(());
    }
    stored_settings.ipv6 = settings.ipv6;
    let write = KvWrite {
        key: CLUSTER_SETTINGS_KEY.to_owned(),
        precondition: Precondition::ModRevision(record.mod_revision),
        value: Some(serde_json::to_vec(&(cluster_id, stored_settings))?.into()),
    };
    kv.commit(Txn { writes: vec![write] }).await.context("cannot store the cluster's IPv6 ranges")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster::members::ClusterMember;
    use store::InMemoryKv;

    use super::*;

    fn config_with_ipv6(number: u8) -> ClusterNetworks {
        let pods = format!("10.9.0.0/16,fd0{number}:1::/56").parse().unwrap();
        let services = format!("10.8.0.0/24,fd0{number}:2::/112").parse().unwrap();
        ClusterNetworks::new(pods, services, ClusterNetworks::default().domain).unwrap()
    }

    fn ipv4_state() -> NodeMembershipState {
        let member = ClusterMember {
            name: "a".into(),
            id: 1,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: String::new(),
            format: 1,
        };
        NodeMembershipState {
            cluster_id: "c".into(),
            members: vec![member.clone()],
            member,
            settings: ClusterNetworks::default(),
            pod_cidr: None,
            ipv6_pod_cidr: None,
            first: true,
            incarnation: 0,
            is_only_voter: None,
            has_checked_member_versions: true,
            fixed_address: None,
        }
    }

    #[test]
    fn ranges_that_are_not_those_of_the_cluster_can_be_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        let mut state = ipv4_state();
        files.save_state(&state).unwrap();
        state = add_configured_ipv6_ranges(&config_with_ipv6(1), &files, state).unwrap();
        state.ipv6_pod_cidr = Some("fd02:1:0:7::/64".parse().unwrap());
        files.save_state(&state).unwrap();
        for (configured, expected) in [(3, "fd01:1::/56"), (2, "fd02:1::/56"), (1, "fd02:1::/56")] {
            state = add_configured_ipv6_ranges(&config_with_ipv6(configured), &files, state).unwrap();
            assert_eq!(state.settings.ipv6.unwrap().cluster_cidr, expected.parse().unwrap());
        }
    }

    #[tokio::test]
    async fn ipv6_ranges_are_added_once() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        let state = ipv4_state();
        files.save_state(&state).unwrap();
        let unchanged =
            add_configured_ipv6_ranges(&ClusterNetworks::default(), &files, state.clone()).unwrap();
        assert_eq!(unchanged, state);

        let kv = InMemoryKv::new(16);
        let value = Some(serde_json::to_vec(&("c", &state.settings)).unwrap().into());
        let write =
            KvWrite { key: CLUSTER_SETTINGS_KEY.to_owned(), precondition: Precondition::Absent, value };
        kv.commit(Txn { writes: vec![write] }).await.unwrap();
        let mut state = state;
        for number in [1, 2] {
            state = add_configured_ipv6_ranges(&config_with_ipv6(number), &files, state).unwrap();
            assert_eq!(files.load_state().unwrap().as_ref(), Some(&state));
            assert_eq!(state.settings.cluster_cidr, ClusterNetworks::default().cluster_cidr);
            store_ipv6_ranges(&kv, &state.settings).await.unwrap();
            let (_, stored_settings): (String, ClusterNetworks) =
                serde_json::from_slice(&kv.get(CLUSTER_SETTINGS_KEY).unwrap().value).unwrap();
            assert_eq!(stored_settings, state.settings);
            assert_eq!(stored_settings.ipv6.unwrap().cluster_cidr, "fd01:1::/56".parse().unwrap());
        }
    }
}
