//! The nodes and their pods, as they are during one scheduling cycle.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use api_client::{
    node::node_condition,
    selector::{Labels, pod_spec_allows_node},
    taints::{NO_EXECUTE, NO_SCHEDULE, NOT_READY_TAINT, is_taint_tolerated, pod_tolerations},
};
use k8s_openapi::api::core::v1::{Node, Pod, Service, Taint};

use crate::rules::pod_resources::{
    HostPort, MilliResources, add_resources, default_requests, pod_host_ports, reserved_requests,
    to_milli_resources,
};

/// A node with its pods and the resources that they request.
#[derive(Clone, Debug)]
pub(crate) struct NodeInfo {
    pub(crate) name: String,
    pub(crate) labels: Labels,
    /// The node's taints. If it is not ready, they include the `not-ready` taint, which the node controller
    /// adds only later.
    pub(crate) taints: Vec<Taint>,
    pub(crate) unschedulable: bool,
    pub(crate) allocatable: MilliResources,
    pub(crate) requested: MilliResources,
    /// The sum of the pods' [`default_requests`].
    pub(crate) default_requests: MilliResources,
    pub(crate) used_host_ports: Vec<HostPort>,
    pub(crate) pods: Vec<Arc<Pod>>,
    /// Image sizes in bytes, by image name.
    pub(crate) image_sizes: HashMap<String, i64>,
}

/// The labels of all namespaces, by namespace.
pub(crate) type NamespaceLabels = BTreeMap<String, Labels>;

/// Which pods belong to a service.
#[derive(Clone, Debug)]
pub(crate) struct ServiceSelector {
    pub(crate) namespace: String,
    pub(crate) labels: Labels,
}

impl ServiceSelector {
    /// Returns `None` if the service has no selector.
    pub(crate) fn from_service(service: Service) -> Option<Self> {
        let labels = service.spec?.selector?;
        Some(Self { namespace: service.metadata.namespace.unwrap_or_default(), labels })
    }
}

/// The state of the cluster on which one scheduling cycle works.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterSnapshot {
    /// All nodes, sorted by name.
    pub(crate) nodes: Vec<Arc<NodeInfo>>,
    pub(crate) services: Vec<Arc<ServiceSelector>>,
    pub(crate) namespace_labels: Arc<NamespaceLabels>,
    /// Nodes that the volumes or images of the pod exclude, with the reason.
    pub(crate) excluded_nodes: Arc<BTreeMap<String, String>>,
}

impl ClusterSnapshot {
    /// Creates a snapshot from nodes and from pods with the names of their nodes. Pods on unknown nodes are
    /// ignored.
    pub(crate) fn new<'a>(
        nodes: impl Iterator<Item = &'a Node>,
        pods: impl Iterator<Item = (&'a str, Arc<Pod>)>,
        services: Vec<Arc<ServiceSelector>>,
    ) -> Self {
        let mut nodes: Vec<_> = nodes.map(NodeInfo::new).map(Arc::new).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let mut snapshot = Self { nodes, services, ..Self::default() };
        for (node, pod) in pods {
            snapshot.add_pod(node, pod);
        }
        snapshot
    }

    /// Returns a copy with further pods on their nodes.
    pub(crate) fn with_pods(&self, pods: Vec<(String, Arc<Pod>)>) -> Self {
        let mut snapshot = self.clone();
        pods.into_iter().for_each(|(node, pod)| snapshot.add_pod(&node, pod));
        snapshot
    }

    pub(crate) fn add_pod(&mut self, node: &str, pod: Arc<Pod>) {
        if let Ok(index) = self.nodes.binary_search_by(|n| n.name.as_str().cmp(node)) {
            Arc::make_mut(&mut self.nodes[index]).add_pod(pod);
        }
    }
}

impl NodeInfo {
    pub(crate) fn new(node: &Node) -> Self {
        let (spec, status) = (node.spec.as_ref(), node.status.as_ref());
        let mut taints = spec.and_then(|s| s.taints.clone()).unwrap_or_default();
        if is_not_ready(node) && !taints.iter().any(|t| t.key.starts_with("node.kubernetes.io/")) {
            taints.push(Taint {
                key: NOT_READY_TAINT.to_owned(),
                effect: NO_SCHEDULE.to_owned(),
                ..Taint::default()
            });
        }
        let images = status.and_then(|s| s.images.as_deref()).unwrap_or_default();
        let sizes = images.iter().flat_map(|image| {
            let size = image.size_bytes.unwrap_or(0);
            image.names.iter().flatten().map(move |name| (name.clone(), size))
        });
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints,
            unschedulable: spec.and_then(|s| s.unschedulable) == Some(true),
            allocatable: to_milli_resources(
                status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref())),
            ),
            requested: MilliResources::new(),
            default_requests: MilliResources::new(),
            used_host_ports: Vec::new(),
            pods: Vec::new(),
            image_sizes: sizes.collect(),
        }
    }

    /// Whether the node matches the pod's `nodeSelector` and its required node affinity.
    pub(crate) fn matches_node_affinity(&self, pod: &Pod) -> bool {
        pod.spec.as_ref().is_none_or(|spec| pod_spec_allows_node(spec, &self.name, &self.labels))
    }

    /// Returns a taint that keeps the pod off the node.
    pub(crate) fn find_untolerated_taint(&self, pod: &Pod) -> Option<&Taint> {
        let mut hard = self.taints.iter().filter(|t| matches!(t.effect.as_str(), NO_SCHEDULE | NO_EXECUTE));
        hard.find(|taint| !is_taint_tolerated(taint, pod_tolerations(pod)))
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<Pod>) {
        add_resources(&mut self.requested, &reserved_requests(&pod));
        add_resources(&mut self.default_requests, &default_requests(&pod));
        self.used_host_ports.extend(pod_host_ports(&pod));
        self.pods.push(pod);
    }

    /// Removes the pods for which `is_kept` returns false.
    pub(crate) fn retain_pods(&mut self, is_kept: impl Fn(&Pod) -> bool) {
        let pods = std::mem::take(&mut self.pods);
        self.requested.clear();
        self.default_requests.clear();
        self.used_host_ports.clear();
        pods.into_iter().filter(|pod| is_kept(pod)).for_each(|pod| self.add_pod(pod));
    }
}

/// Whether the node has a condition `Ready` with a status other than `True`. A node without this condition
/// counts as ready.
pub(crate) fn is_not_ready(node: &Node) -> bool {
    node_condition(node, "Ready").is_some_and(|condition| condition.status != "True")
}
