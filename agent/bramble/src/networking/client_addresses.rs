//! Finds out which pods can see the addresses of clients. The service forwarder connects to all others with the address
//! of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use kubelet::PodNetworkError;
use network::ClientAddressNetworks;
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::networking::pod_network::NodePodNetwork;

/// How often the nodes are checked while all of them answer. A firewall can be enabled at any time, and the service
/// forwarder would get no replies from the pods behind it.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Delays before nodes that do not answer are checked again. Changes of Node objects cause a check, too.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A node that has answered before is probably overloaded if it fails fewer checks than this in a row.
const MAX_FAILED_CHECKS: u32 = 4;

/// Publishes the networks of these pods after the first check, and whenever they change.
pub async fn publish_client_address_networks(
    network: NodePodNetwork,
    are_peers_restored: watch::Receiver<bool>,
    node_changes: watch::Receiver<()>,
    probe_port: u16,
    networks: watch::Sender<BTreeSet<IpNet>>,
) {
    let check_networks = move || {
        let network = network.clone();
        async move { network.client_address_networks(probe_port).await }
    };
    publish_checked_networks(check_networks, are_peers_restored, node_changes, networks).await;
}

async fn publish_checked_networks<F>(
    check_networks: impl Fn() -> F,
    mut are_peers_restored: watch::Receiver<bool>,
    mut node_changes: watch::Receiver<()>,
    networks: watch::Sender<BTreeSet<IpNet>>,
) where
    F: Future<Output = Result<ClientAddressNetworks, PodNetworkError>>,
{
    // An earlier check would find only the pods of this node, and replace the complete networks of a forwarder that has
    // survived a restart. The wait has no timeout, because the service proxy can do nothing without the API either.
    if are_peers_restored.wait_for(|are_restored| *are_restored).await.is_err() {
        return;
    }
    let (mut answering_networks, mut published_networks) = (BTreeMap::new(), None);
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let Ok(current_networks) = check_networks().await else { return };
        record_answers(&mut answering_networks, &current_networks);
        let usable_networks: BTreeSet<IpNet> = answering_networks.keys().copied().collect();
        if published_networks.as_ref() != Some(&usable_networks) {
            tracing::debug!(networks = ?usable_networks, "pods of these networks see client addresses");
            networks.send_replace(usable_networks.clone());
            published_networks = Some(usable_networks);
        }
        let delay = if current_networks.unreachable.is_empty() {
            backoff.reset();
            CHECK_INTERVAL
        } else {
            backoff.next_delay()
        };
        tokio::select! {
            result = node_changes.changed() => {
                if result.is_err() {
                    return;
                }
                backoff.reset();
            }
            () = sleep(delay) => {}
        }
    }
}

/// Updates the networks whose nodes answer, with the number of checks that each has failed since its last answer.
fn record_answers(answering_networks: &mut BTreeMap<IpNet, u32>, current: &ClientAddressNetworks) {
    answering_networks.retain(|network, failed_checks| {
        *failed_checks += 1;
        current.unreachable.contains(network) && *failed_checks < MAX_FAILED_CHECKS
    });
    answering_networks.extend(current.usable.iter().map(|network| (*network, 0)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nothing_is_published_until_the_peers_are_restored() {
        let own: IpNet = "10.1.0.0/24".parse().unwrap();
        let check_networks = move || {
            std::future::ready(Ok(ClientAddressNetworks { usable: [own].into(), ..Default::default() }))
        };
        let (are_peers_restored, node_changes) = (watch::Sender::new(false), watch::Sender::new(()));
        let (sender, networks) = watch::channel(BTreeSet::new());
        let (restored, changes) = (are_peers_restored.subscribe(), node_changes.subscribe());
        tokio::spawn(publish_checked_networks(check_networks, restored, changes, sender));
        sleep(Duration::from_secs(3600)).await;
        assert!(!networks.has_changed().unwrap());
        // No change of a node is reported as long as the update of the pod network fails.
        are_peers_restored.send_replace(true);
        sleep(Duration::from_millis(1)).await;
        assert_eq!(*networks.borrow(), BTreeSet::from([own]));
    }

    #[test]
    fn network_is_removed_after_several_failed_checks() {
        let [own, other]: [IpNet; 2] = ["10.1.0.0/24", "10.1.1.0/24"].map(|text| text.parse().unwrap());
        let networks = |usable: &[IpNet], unreachable: &[IpNet]| ClientAddressNetworks {
            usable: usable.iter().copied().collect(),
            unreachable: unreachable.iter().copied().collect(),
        };
        let mut answering_networks = BTreeMap::new();
        record_answers(&mut answering_networks, &networks(&[own], &[other]));
        assert!(!answering_networks.contains_key(&other));
        record_answers(&mut answering_networks, &networks(&[own, other], &[]));
        for _ in 1..MAX_FAILED_CHECKS {
            record_answers(&mut answering_networks, &networks(&[own], &[other]));
            assert!(answering_networks.contains_key(&other));
        }
        record_answers(&mut answering_networks, &networks(&[own], &[other]));
        assert_eq!(answering_networks, BTreeMap::from([(own, 0)]));
        // A node that has left the cluster is removed at once.
        record_answers(&mut answering_networks, &networks(&[own, other], &[]));
        record_answers(&mut answering_networks, &networks(&[own], &[]));
        assert!(!answering_networks.contains_key(&other));
    }
}
