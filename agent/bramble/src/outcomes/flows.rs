//! Reports the connections and DNS lookups that keep failing on this node. The crate `flow-monitor` has the rules.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::join::ClusterSettings;
use flow_monitor::{ClientPod, FlowCapture, FlowHistory, FlowOwner, NodeTopology, ServedPort};
use k8s_openapi::api::core::v1::Pod;
use kubelet::Kubelet;
use machine_monitor::{ObjectFaultRegistry, ProblemKind, scale_problem_delay};
use problems::rows::PodOwner;
use proxy::{FrontendReport, Protocol, ProxyMetrics};

use crate::networking::pod_network::NodePodNetwork;

const ROUND_INTERVAL: Duration = Duration::from_secs(30);

pub struct FlowReporter {
    pub node_name: String,
    pub settings: ClusterSettings,
    pub kubelet: Arc<Kubelet>,
    pub network: NodePodNetwork,
    pub proxy: Arc<ProxyMetrics>,
    /// The ports of the ingress and of the agent, which a firewall must not block.
    pub node_ports: [u16; 4],
}

impl FlowReporter {
    /// Runs until the future is dropped.
    pub async fn run(self, registry: ObjectFaultRegistry) {
        let reporter = registry
            .add_reporter(Duration::ZERO)
            .judging(&[ProblemKind::ConnectionsFail, ProblemKind::LookupsFail]);
        let mut capture = match FlowCapture::open() {
            Ok(capture) => capture,
            Err(error) => return tracing::warn!(%error, "cannot observe connections and lookups"),
        };
        let (mut history, mut has_verdict) = (FlowHistory::default(), false);
        for round in 0_u32.. {
            let attempts = capture.observe_round(scale_problem_delay(ROUND_INTERVAL)).await;
            let Some(topology) = self.read_topology().await else { continue };
            if history.note_silent_paths(&attempts, &topology) {
                self.network.has_silent_path.store(true, Ordering::Relaxed);
            }
            let faults = history.add_round(&attempts, &topology);
            has_verdict |= round >= FlowHistory::MAX_IDLE_ROUNDS || !faults.is_empty();
            if has_verdict {
                reporter.set(faults);
            }
        }
    }

    /// Returns `None` while the node does not know the Services.
    async fn read_topology(&self) -> Option<NodeTopology> {
        let network = self.network.current_network()?;
        let report = self.proxy.read_report().await.filter(|report| !report.frontends.is_empty())?;
        let mut addresses = BTreeMap::from_iter(network.addresses_of_pods());
        let pods = Vec::from_iter(self.kubelet.active_pods().into_iter().filter_map(|pod| {
            let addresses = addresses.remove(pod.metadata.uid.as_ref()?).unwrap_or_default();
            Some(ClientPod { workload: find_workload(&pod)?, addresses, pod })
        }));
        let machine_addresses = network::list_machine_addresses().await.ok()?;
        let has_firewall = network.has_firewall().await;
        let node_ports = self.node_ports.iter().filter(|_| has_firewall).map(|port| ServedPort {
            owner: FlowOwner {
                kind: "Node".to_owned(),
                namespace: String::new(),
                name: self.node_name.clone(),
            },
            address: (Ipv4Addr::UNSPECIFIED, *port).into(),
            is_udp: false,
            endpoints: Vec::new(),
            has_open_connections: false,
        });
        Some(NodeTopology {
            has_firewall,
            node_name: self.node_name.clone(),
            node_addresses: machine_addresses.iter().map(|own| own.address).collect(),
            cluster_domain: self.settings.domain.clone(),
            cluster_dns: self.settings.dns_service_ip().into(),
            pod_cidrs: self.settings.cluster_cidrs(),
            service_cidrs: self.settings.service_cidrs(),
            pods,
            ports: report.frontends.iter().filter_map(to_served_port).chain(node_ports).collect(),
        })
    }
}

/// Returns `None` for the pod of a Job, which is judged by its result.
fn find_workload(pod: &Pod) -> Option<FlowOwner> {
    let (kind, name) = match PodOwner::new(pod) {
        None => ("Pod".to_owned(), pod.metadata.name.clone()?),
        Some(owner) if owner.kind == "Job" => return None,
        Some(PodOwner { deployment_name: Some(name), .. }) => ("Deployment".to_owned(), name),
        Some(owner) => (owner.kind, owner.name),
    };
    Some(FlowOwner { kind, namespace: pod.metadata.namespace.clone()?, name })
}

fn to_served_port(report: &FrontendReport) -> Option<ServedPort> {
    let FrontendReport { owner, frontend, traffic, endpoints, .. } = report;
    (!report.is_taken).then(|| ServedPort {
        owner: FlowOwner {
            kind: owner.kind.to_owned(),
            namespace: owner.namespace.clone(),
            name: owner.name.clone(),
        },
        address: frontend.address,
        is_udp: frontend.protocol == Protocol::Udp,
        endpoints: endpoints.iter().map(|endpoint| endpoint.address).collect(),
        has_open_connections: traffic.open_connections > 0,
    })
}
