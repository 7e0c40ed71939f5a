//! The ingress as a peer of policies. It is a process on each node, but policies select it like a pod: by its own labels,
//! or by those of the controllers that it replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use api_client::selector::Labels;
use k8s_openapi::api::core::v1::{Namespace, Node};
use network::network_address_of_gateway;
use resources::rules::floating_addresses::{FloatingAddressSettings, SETTINGS_NAMESPACE};
use resources::rules::ingress_service::{INGRESS_LABEL, INGRESS_NAMESPACE};
use resources::rules::pod_gateways::pod_gateway_addresses;

/// The TCP ports of the ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SitePorts {
    pub http: u16,
    pub https: u16,
    /// The ports that Ingresses and Gateways use now, and the node ports of the ingress's Service.
    pub served: BTreeSet<u16>,
}

/// The pod of an ingress controller as its chart creates it.
#[derive(Debug)]
pub(crate) struct ControllerPod {
    pub(crate) namespace: &'static str,
    labels: &'static [(&'static str, &'static str)],
    /// The name and the number of a container's port.
    pub(crate) http_port: (&'static str, u16),
    pub(crate) https_port: (&'static str, u16),
}

const NAME_LABEL: &str = "app.kubernetes.io/name";
const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";
const OWN_POD: ControllerPod = ControllerPod {
    namespace: INGRESS_NAMESPACE,
    labels: &[INGRESS_LABEL],
    http_port: ("http", 80),
    https_port: ("https", 443),
};
const TRAEFIK_OF_K3S: ControllerPod = ControllerPod {
    namespace: "kube-system",
    labels: &[(NAME_LABEL, "traefik"), (INSTANCE_LABEL, "traefik-kube-system")],
    http_port: ("web", 8000),
    https_port: ("websecure", 8443),
};

/// The first pod that a selector matches gives the ports their names and numbers.
pub(crate) static CONTROLLER_PODS: [ControllerPod; 4] = [
    OWN_POD,
    TRAEFIK_OF_K3S,
    ControllerPod {
        namespace: "traefik",
        labels: &[(NAME_LABEL, "traefik"), (INSTANCE_LABEL, "traefik-traefik")],
        ..TRAEFIK_OF_K3S
    },
    ControllerPod {
        namespace: "ingress-nginx",
        labels: &[
            (NAME_LABEL, "ingress-nginx"),
            (INSTANCE_LABEL, "ingress-nginx"),
            ("app.kubernetes.io/component", "controller"),
        ],
        ..OWN_POD
    },
];

impl ControllerPod {
    pub(crate) fn labels(&self) -> Labels {
        self.labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }
}

/// What rules need to know about the ingress. Unlike pods, this changes so rarely that a change replaces the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IngressPeer {
    /// The addresses of each node, by the gateways of its pods.
    nodes: BTreeMap<IpAddr, Vec<IpAddr>>,
    own_gateways: Vec<IpAddr>,
    cluster_address: Option<IpAddr>,
    /// The labels of the namespaces of [`CONTROLLER_PODS`] that exist.
    namespaces: BTreeMap<String, Labels>,
    pub(crate) ports: SitePorts,
}

impl IngressPeer {
    pub(crate) fn new(
        node_name: &str,
        nodes: &[Arc<Node>],
        namespaces: &[Arc<Namespace>],
        ports: SitePorts,
    ) -> Self {
        let mut peer = Self { ports, ..Self::default() };
        for node in nodes {
            let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            let addresses: Vec<IpAddr> = addresses.filter_map(|entry| entry.address.parse().ok()).collect();
            peer.nodes.extend(pod_gateway_addresses(node).map(|gateway| (gateway, addresses.clone())));
            if node.metadata.name.as_deref() == Some(node_name) {
                peer.own_gateways.extend(pod_gateway_addresses(node));
            }
        }
        for namespace in namespaces {
            let name = namespace.metadata.name.as_deref().unwrap_or_default();
            if name == SETTINGS_NAMESPACE {
                peer.cluster_address = FloatingAddressSettings::from_namespace(namespace).cluster_address;
            }
            if CONTROLLER_PODS.iter().any(|pod| pod.namespace == name) {
                peer.namespaces
                    .insert(name.to_owned(), namespace.metadata.labels.clone().unwrap_or_default());
            }
        }
        peer
    }

    /// A namespace that does not exist has the labels that Kubernetes, Helm and the manifests of ingress-nginx would set.
    pub(crate) fn namespace_labels(&self, name: &str) -> Labels {
        let usual_labels = ["kubernetes.io/metadata.name", "name", NAME_LABEL];
        let labels = self.namespaces.get(name).cloned();
        labels.unwrap_or_else(|| usual_labels.map(|label| (label.to_owned(), name.to_owned())).into())
    }

    /// The addresses from which the ingress of other nodes connects to pods. The ingress of this node needs no rule, and its
    /// address is also the source of the clients whose address the forwarder cannot keep.
    pub(crate) fn remote_gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes.keys().copied().filter(|gateway| !self.own_gateways.contains(gateway))
    }

    /// The addresses that nodes have in the pod network, for their ingress and for their other connections.
    pub(crate) fn sources(&self) -> impl Iterator<Item = IpAddr> {
        self.sources_of_nodes(|_| true)
    }

    /// Like [`Self::sources`], but only of the nodes that have a selected address of the same IP version.
    pub(crate) fn sources_of_nodes(
        &self,
        is_selected: impl Fn(&IpAddr) -> bool,
    ) -> impl Iterator<Item = IpAddr> {
        self.gateways_of_nodes(is_selected).flat_map(|gateway| [gateway, network_address_of_gateway(gateway)])
    }

    fn gateways_of_nodes(&self, is_selected: impl Fn(&IpAddr) -> bool) -> impl Iterator<Item = IpAddr> {
        self.nodes.iter().filter_map(move |(gateway, addresses)| {
            let addresses = addresses.iter().filter(|address| address.is_ipv4() == gateway.is_ipv4());
            addresses.chain([gateway]).any(&is_selected).then_some(*gateway)
        })
    }

    /// The addresses at which pods reach sites.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes.keys().chain(self.nodes.values().flatten()).copied().chain(self.cluster_address)
    }

    /// The destinations that connections to sites at the selected addresses have when the rules see them. The crate `network`
    /// has replaced the address of another node with its gateway by then, and the cluster address with its holder's gateway.
    pub(crate) fn translated_destinations(
        &self,
        is_selected: impl Fn(&IpAddr) -> bool + Copy,
    ) -> impl Iterator<Item = IpAddr> {
        let cluster_address = self.cluster_address.filter(is_selected);
        let possible_holders = self.nodes.keys().copied().filter(move |gateway| {
            cluster_address.is_some_and(|address| address.is_ipv4() == gateway.is_ipv4())
        });
        self.gateways_of_nodes(is_selected).chain(possible_holders)
    }
}
