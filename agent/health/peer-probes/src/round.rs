//! The one schedule of the probes between nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::raft_status::RaftStatus;
use pod_network::MonitoredNode;
use problem_kinds::{FaultRegistry, ProblemKind, scale_problem_delay};
use tokio::sync::{Notify, watch};

use crate::packet_loss::{self, LinkHistory};
use crate::pod_paths::PodPathProber;
use crate::pod_reachability::{self, PeerState};

const ROUND_INTERVAL: Duration = Duration::from_secs(30);
const UNREACHABLE_PODS_DELAY: Duration = Duration::from_secs(75);

pub struct ProbeRound {
    pub prober: Arc<PodPathProber>,
    pub other_nodes: watch::Receiver<Vec<MonitoredNode>>,
    pub raft_status: watch::Receiver<RaftStatus>,
    /// Wakes [`crate::publish_client_address_networks`].
    pub client_address_check: Arc<Notify>,
}

impl ProbeRound {
    /// Runs until the future is dropped. The nodes take turns, but a new or suspect node is probed in each round.
    pub async fn run(self, registry: FaultRegistry) {
        let (own_name, port) = (&self.prober.nodes.own_name, self.prober.nodes.kubelet_port);
        let lossy_links = registry.add_reporter(Duration::ZERO).judging(&[ProblemKind::PacketLoss]);
        let broken_paths =
            registry.add_reporter(UNREACHABLE_PODS_DELAY).judging(&[ProblemKind::PodsUnreachable]);
        let (mut links, mut paths) =
            (BTreeMap::<String, LinkHistory>::new(), BTreeMap::<String, PeerState>::new());
        let mut had_firewall = None;
        let mut round = 0_usize;
        loop {
            round = round.wrapping_add(1);
            tokio::time::sleep(scale_problem_delay(ROUND_INTERVAL)).await;
            if round.is_multiple_of(2) {
                self.client_address_check.notify_one();
            }
            let (mut earlier_links, mut earlier_paths) =
                (std::mem::take(&mut links), std::mem::take(&mut paths));
            // Without a leader, lost nodes stay ready.
            if self.raft_status.borrow().leader.is_none() || self.prober.network.borrow().is_none() {
                links = earlier_links;
                continue;
            }
            let has_firewall = self.prober.has_firewall().await;
            let has_new_firewall = had_firewall.replace(has_firewall) == Some(false) && has_firewall;
            let nodes = self.other_nodes.borrow().clone();
            for (index, MonitoredNode { peer, .. }) in
                nodes.iter().enumerate().filter(|(_, node)| node.is_ready)
            {
                let (link, path) = (earlier_links.remove(&peer.name), earlier_paths.remove(&peer.name));
                let has_turn = index == round % nodes.len();
                let link = match link {
                    Some(link) if !has_turn && !link.is_suspect() => link,
                    _ => link.unwrap_or_default().probe(SocketAddr::new(peer.address, port)).await,
                };
                let path = match path {
                    Some(path) if !has_new_firewall && !path.is_due(has_turn) => path,
                    _ => self.prober.check_peer(peer, path, has_new_firewall).await,
                };
                links.insert(peer.name.clone(), link);
                paths.insert(peer.name.clone(), path);
            }
            broken_paths.set(pod_reachability::describe_fault(own_name, port, &paths));
            if round > packet_loss::FAULT_SCORE as usize {
                lossy_links.set(packet_loss::describe_fault(own_name, &links));
            }
        }
    }
}
