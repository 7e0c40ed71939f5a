//! Starts the tasks that report what does not work on this node.

use std::net::SocketAddr;
use std::sync::Arc;

use cluster::raft_status::RaftStatus;
use kubelet::Kubelet;
use tokio::sync::watch;

use super::NodeStarter;
use crate::networking::pod_network::NodePodNetwork;
use crate::networking::pod_paths::PodPathProber;
use crate::networking::unreachable_nodes::MonitoredNode;
use crate::outcomes::card_writes::report_card_wear;
use crate::outcomes::error_logs::report_error_logs;
use crate::outcomes::flows::FlowReporter;
use crate::outcomes::free_space::{report_disk_space, report_volume_space};
use crate::outcomes::mounts::report_mounts;
use crate::outcomes::outside_names::report_outside_names;
use crate::outcomes::packet_loss::report_packet_loss;
use crate::outcomes::pod_reachability::PodReachability;
use crate::outcomes::restarts::{report_agent_restarts, report_process_restarts};
use crate::outcomes::slow_links::report_slow_links;
use crate::ports::status_pages::NodeMetrics;

impl NodeStarter<'_> {
    pub(super) fn start_outcome_reports(
        &self,
        kubelet: &Arc<Kubelet>,
        network: &NodePodNetwork,
        metrics: &NodeMetrics,
    ) {
        let (spawner, config) = (&self.spawner, self.config);
        let (node, faults) = (|| self.state.member.name.clone(), || spawner.faults.objects.clone());
        spawner.spawn_until_shutdown(report_disk_space(node(), config.data_dir.clone(), faults()));
        spawner.spawn_until_shutdown(report_volume_space(kubelet.clone(), config.data_dir.clone(), faults()));
        let card_wear = report_card_wear(node(), kubelet.clone(), config.data_dir.clone(), faults());
        spawner.spawn_until_shutdown(card_wear);
        let flows = FlowReporter {
            node_name: node(),
            settings: self.state.settings.clone(),
            kubelet: kubelet.clone(),
            network: network.clone(),
            agent_ports: [config.api_port, config.kubelet_port],
            site_ports: self.progress.ingress.subscribe_to_ports(),
            proxy: metrics.proxy.clone(),
        };
        spawner.spawn_until_shutdown(flows.run(faults()));
        spawner.spawn_until_shutdown(report_error_logs(kubelet.clone(), faults()));
        spawner.spawn_until_shutdown(report_mounts(
            node(),
            kubelet.clone(),
            config.data_dir.clone(),
            faults(),
        ));
        let dns_address = SocketAddr::new(self.state.settings.dns_service_ip().into(), 53);
        let names = report_outside_names(node(), config.clone(), dns_address, metrics.dns.clone(), faults());
        spawner.spawn_until_shutdown(names);
        spawner.spawn_until_shutdown(report_agent_restarts(node(), faults()));
        let (proxy, ingress) = (metrics.proxy.clone(), self.progress.ingress.clone());
        spawner.spawn_until_shutdown(ingress.clone().report_faults(faults()));
        let crashes = move || proxy.forwarder_crashes.get();
        spawner.spawn_until_shutdown(report_process_restarts(node(), "forwarder", crashes, faults()));
        let crashes = move || ingress.crashes.get();
        spawner.spawn_until_shutdown(report_process_restarts(node(), "ingress process", crashes, faults()));
    }

    pub(super) fn start_pod_path_prober(
        &self,
        network: &NodePodNetwork,
        other_nodes: watch::Receiver<Vec<MonitoredNode>>,
        raft_status: &watch::Receiver<RaftStatus>,
    ) -> Arc<PodPathProber> {
        let (node, faults) = (self.state.member.name.clone(), self.spawner.faults.objects.clone());
        let port = self.config.kubelet_port;
        let packet_loss = report_packet_loss(node.clone(), other_nodes.clone(), port, faults.clone());
        self.spawner.spawn_until_shutdown(packet_loss);
        let prober = PodPathProber::new(network.clone(), self.plane.members.clone());
        let slow_links = report_slow_links(node, other_nodes.clone(), prober.clone(), port, faults);
        self.spawner.spawn_until_shutdown(slow_links);
        let reachability = PodReachability {
            node_name: self.state.member.name.clone(),
            network: network.clone(),
            prober: prober.clone(),
            other_nodes,
            raft_status: raft_status.clone(),
            kubelet_port: self.config.kubelet_port,
        };
        self.spawner.spawn_until_shutdown(reachability.run(self.spawner.faults.objects.clone()));
        prober
    }
}
