//! Starts the tasks that report what does not work on this node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use detectors::{
    report_agent_restarts, report_api_faults, report_card_wear, report_disk_space, report_mounts,
    report_outside_names, report_process_restarts, report_stalled_listeners, report_volume_space,
};
use dns::node::resolv_conf;
use ipnet::IpNet;
use kubelet::Kubelet;
use peer_probes::{PodPathProber, ProbeRound};
use pod_network::{NodePodNetwork, PodNetworkController};
use store::run_while_leading;
use tokio::sync::{Notify, watch};

use super::NodeStarter;

/// The networks whose pods see the addresses of clients.
pub(super) type ClientAddressNetworks = watch::Receiver<BTreeSet<IpNet>>;

impl NodeStarter<'_> {
    pub(super) fn start_detectors(&self, kubelet: &Arc<Kubelet>) {
        let (spawner, config) = (&self.spawner, self.config);
        let (node, faults) = (|| self.state.member.name.clone(), || spawner.faults.clone());
        spawner.spawn_until_shutdown(report_disk_space(node(), config.data_dir.clone(), faults()));
        spawner.spawn_until_shutdown(report_volume_space(kubelet.clone(), config.data_dir.clone(), faults()));
        let card_wear = report_card_wear(node(), kubelet.clone(), config.data_dir.clone(), faults());
        spawner.spawn_until_shutdown(card_wear);
        spawner.spawn_until_shutdown(report_stalled_listeners(kubelet.clone(), faults()));
        spawner.spawn_until_shutdown(report_mounts(
            node(),
            kubelet.clone(),
            config.data_dir.clone(),
            faults(),
        ));
        let dns_address = SocketAddr::new(self.state.settings.dns_service_ip().into(), 53);
        let configured_servers = config.upstream_dns.clone();
        let list_servers = move || {
            let mut servers = configured_servers.clone();
            if servers.is_empty() {
                servers = resolv_conf::nameserver_addresses();
            }
            servers.retain(|server| *server != dns_address);
            servers
        };
        let names = report_outside_names(
            node(),
            config.file.clone(),
            config.data_dir.clone(),
            list_servers,
            self.metrics.dns.clone(),
            faults(),
        );
        spawner.spawn_until_shutdown(names);
        spawner.spawn_until_shutdown(report_agent_restarts(node(), faults()));
        let (proxy, ingress) = (self.metrics.proxy.clone(), self.progress.ingress.clone());
        spawner.spawn_until_shutdown(ingress.clone().report_faults(faults()));
        let crashes = move || proxy.forwarder_crashes.get();
        spawner.spawn_until_shutdown(report_process_restarts(node(), "forwarder", crashes, faults()));
        let crashes = move || ingress.crashes.get();
        spawner.spawn_until_shutdown(report_process_restarts(node(), "ingress process", crashes, faults()));
        let (api_server, store, registry) =
            (self.plane.api_server.clone(), self.plane.store.clone(), faults());
        let kv = Arc::new(self.plane.cluster_keys.kv.clone());
        spawner.spawn_until_shutdown(run_while_leading(store.status(), move || {
            report_api_faults(api_server.clone(), store.clone(), kv.clone(), registry.clone())
        }));
    }

    pub(super) fn start_peer_probes(
        &self,
        pod_network: &NodePodNetwork,
        controller: &PodNetworkController,
    ) -> (ClientAddressNetworks, Arc<PodPathProber>) {
        let (client_address_networks, receiver) = watch::channel(BTreeSet::new());
        let (network, port) = (pod_network.clone(), self.config.kubelet_port);
        let check_networks = move || {
            let network = network.clone();
            async move { Some(network.wait_until_up().await.ok()?.client_address_networks(port).await) }
        };
        let client_address_check = Arc::new(Notify::new());
        self.spawner.spawn_until_shutdown(peer_probes::publish_client_address_networks(
            check_networks,
            controller.subscribe_to_tunnel_networks(),
            controller.subscribe_to_node_changes(),
            client_address_check.clone(),
            client_address_networks,
        ));
        let network = pod_network.clone();
        self.spawner.spawn_until_shutdown(peer_probes::publish_unreachable_networks(
            move |peer| peer_probes::check_node(network.current_network(), peer, port),
            controller.subscribe_to_other_nodes(),
            self.raft_status.clone(),
            self.unreachable_networks.clone(),
        ));
        let prober = PodPathProber::new(pod_network.network.clone(), self.plane.members.clone());
        let round = ProbeRound {
            prober: prober.clone(),
            other_nodes: controller.subscribe_to_other_nodes(),
            raft_status: self.raft_status.clone(),
            client_address_check,
        };
        self.spawner.spawn_until_shutdown(round.run(self.spawner.faults.clone()));
        (receiver, prober)
    }
}
