//! Finds out which pods can see the addresses of clients. The service forwarder connects to all others with the address
//! of this node.
//!
//! The pods of a node see clients until a check shows that the node does not return their replies. Only checks of a Ready
//! node count. So pods see their clients from the first connection after their node has joined or returned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use pod_network::TunnelNetworks;
use sys::Backoff;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// Delays before nodes that do not answer are checked again. Changes of Node objects cause a check, too.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The minimum time between the starts of two checks, for each network. A check connects to every node, and all nodes
/// check after each change of a Node.
const MIN_CHECK_INTERVAL_PER_NETWORK: Duration = Duration::from_millis(150);
/// A node that has answered before is probably overloaded if it fails fewer checks than this in a row.
const MAX_FAILED_CHECKS: u32 = 4;

#[derive(Clone, Copy, Debug, Default)]
struct CheckHistory {
    is_node_ready: bool,
    has_answered: bool,
    /// The checks that the node has failed in a row while it was Ready.
    failed_checks: u32,
}

#[derive(Debug, Default)]
struct NetworkChecks(BTreeMap<IpNet, CheckHistory>);

impl NetworkChecks {
    fn set_networks(&mut self, networks: &TunnelNetworks) {
        self.0.retain(|network, _| networks.contains_key(network));
        for (network, is_node_ready) in networks {
            let history = self.0.entry(*network).or_default();
            history.is_node_ready = *is_node_ready;
            if !is_node_ready {
                history.failed_checks = 0;
            }
        }
    }

    fn record_answers(&mut self, answering_networks: &BTreeSet<IpNet>) {
        for history in self.0.values_mut().filter(|history| history.is_node_ready) {
            history.failed_checks = history.failed_checks.saturating_add(1);
        }
        for network in answering_networks {
            // A network is unknown if its tunnel was repaired after the last change of a Node object.
            let history = self.0.entry(*network).or_default();
            (history.has_answered, history.failed_checks) = (true, 0);
        }
    }

    fn usable_networks(&self) -> BTreeSet<IpNet> {
        let is_usable = |history: &CheckHistory| {
            history.failed_checks < if history.has_answered { MAX_FAILED_CHECKS } else { 1 }
        };
        self.0.iter().filter(|(_, history)| is_usable(history)).map(|(network, _)| *network).collect()
    }

    fn has_failures(&self) -> bool {
        self.0.values().any(|history| history.failed_checks > 0)
    }
}

/// Publishes the networks of these pods after the first check, and whenever they change. `check_networks` returns the
/// networks whose nodes answer, or `None` when this node stops. `routine_check` repeats the check, because a firewall can be
/// enabled at any time, and the service forwarder would get no replies from the pods behind it.
pub async fn publish_client_address_networks<F>(
    check_networks: impl Fn() -> F,
    mut tunnel_networks: watch::Receiver<Option<TunnelNetworks>>,
    mut node_changes: watch::Receiver<()>,
    routine_check: Arc<Notify>,
    networks: watch::Sender<BTreeSet<IpNet>>,
) where
    F: Future<Output = Option<BTreeSet<IpNet>>>,
{
    // An earlier check would find only the pods of this node, and replace the complete networks of a forwarder that has
    // survived a restart. The wait has no timeout, because the service proxy can do nothing without the API either.
    if tunnel_networks.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let publish_changes = |checks: &NetworkChecks| {
        let usable_networks = checks.usable_networks();
        if *networks.borrow() != usable_networks {
            tracing::debug!(networks = ?usable_networks, "pods of these networks see client addresses");
            networks.send_replace(usable_networks);
        }
    };
    let (mut checks, mut is_published) = (NetworkChecks::default(), false);
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut earliest_check = Instant::now();
    loop {
        tunnel_networks.borrow_and_update().iter().for_each(|networks| checks.set_networks(networks));
        if is_published {
            publish_changes(&checks);
        }
        tokio::select! {
            () = sleep_until(earliest_check) => {}
            Ok(()) = tunnel_networks.changed() => continue,
        }
        earliest_check = Instant::now() + MIN_CHECK_INTERVAL_PER_NETWORK * checks.0.len() as u32;
        // A check takes seconds if a node is off, and a new node must not wait for its end.
        tokio::select! {
            answers = check_networks() => match answers {
                Some(answering_networks) => checks.record_answers(&answering_networks),
                None => return,
            },
            Ok(()) = tunnel_networks.changed(), if is_published => continue,
        }
        publish_changes(&checks);
        if !std::mem::replace(&mut is_published, true) {
            // The service proxy waits for the first value, even if it is empty.
            networks.send_modify(|_| {});
        }
        let (has_failures, retry_delay) = (checks.has_failures(), backoff.next_delay());
        if !has_failures {
            backoff.reset();
        }
        tokio::select! {
            Ok(()) = tunnel_networks.changed() => backoff.reset(),
            result = node_changes.changed() => {
                if result.is_err() {
                    return;
                }
                backoff.reset();
            }
            () = sleep(retry_delay), if has_failures => {}
            () = routine_check.notified(), if !has_failures => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_networks() -> [IpNet; 2] {
        ["10.1.0.0/24", "10.1.1.0/24"].map(|text| text.parse().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn new_node_is_published_without_a_check() {
        let [own, other] = test_networks();
        let check_networks = move || async move {
            sleep(Duration::from_secs(2)).await;
            Some([own].into())
        };
        let (tunnel_networks, node_changes) = (watch::Sender::new(None), watch::Sender::new(()));
        let (sender, networks) = watch::channel(BTreeSet::new());
        let (tunnel_receiver, changes) = (tunnel_networks.subscribe(), node_changes.subscribe());
        tokio::spawn(publish_client_address_networks(
            check_networks,
            tunnel_receiver,
            changes,
            Arc::default(),
            sender,
        ));
        sleep(Duration::from_secs(3600)).await;
        assert!(!networks.has_changed().unwrap(), "the other nodes are not known yet");
        // No change of a node is reported as long as the update of the pod network fails.
        tunnel_networks.send_replace(Some([(own, true)].into()));
        sleep(Duration::from_secs(3)).await;
        assert_eq!(*networks.borrow(), [own].into());
        node_changes.send_replace(());
        sleep(Duration::from_secs(1)).await;
        tunnel_networks.send_replace(Some([(own, true), (other, true)].into()));
        sleep(Duration::from_millis(1)).await;
        assert_eq!(*networks.borrow(), [own, other].into());
        sleep(Duration::from_secs(3)).await;
        assert_eq!(*networks.borrow(), [own].into(), "the node is Ready, and does not answer");
    }

    #[test]
    fn network_is_removed_after_several_failed_checks() {
        let [own, other] = test_networks();
        let mut checks = NetworkChecks::default();
        checks.set_networks(&[(own, true), (other, true)].into());
        checks.record_answers(&[own, other].into());
        for _ in 0..MAX_FAILED_CHECKS {
            assert_eq!(checks.usable_networks(), [own, other].into());
            checks.record_answers(&[own].into());
        }
        assert_eq!(checks.usable_networks(), [own].into());
        // The pods of a node that was off see their clients as soon as it returns.
        checks.set_networks(&[(own, true), (other, false)].into());
        for _ in 0..MAX_FAILED_CHECKS {
            checks.record_answers(&[own].into());
        }
        checks.set_networks(&[(own, true), (other, true)].into());
        assert_eq!(checks.usable_networks(), [own, other].into());
        // A node that has left the cluster is removed at once.
        checks.set_networks(&[(own, true)].into());
        assert_eq!(checks.usable_networks(), [own].into());
    }

    #[tokio::test(start_paused = true)]
    async fn changes_of_many_nodes_cause_few_checks() {
        let all_networks = || (0..90).map(|i| format!("10.1.{i}.0/24").parse::<IpNet>().unwrap());
        let (counter, check_count) = watch::channel(0);
        let check_networks = move || {
            counter.send_modify(|count| *count += 1);
            std::future::ready(Some(all_networks().collect::<BTreeSet<_>>()))
        };
        let tunnel_networks: TunnelNetworks = all_networks().map(|network| (network, true)).collect();
        let (_tunnel_sender, tunnel_receiver) = watch::channel(Some(tunnel_networks));
        let (node_changes, changes) = watch::channel(());
        let networks = watch::Sender::default();
        tokio::spawn(publish_client_address_networks(
            check_networks,
            tunnel_receiver,
            changes,
            Arc::default(),
            networks,
        ));
        for _ in 0..200 {
            sleep(Duration::from_millis(100)).await;
            node_changes.send_replace(());
        }
        assert_eq!(*check_count.borrow(), 2);
    }
}
