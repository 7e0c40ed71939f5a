//! Translates NetworkPolicies into chains of rules. The rules refer to sets of pods, so they only change when a policy
//! does.

use api_client::selector::{Labels, label_selector_matches};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::ingress_peer::{CONTROLLER_PODS, ControllerPod, IngressPeer};

pub(crate) const PROTOCOL_TCP: u8 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

/// Selects pods by the labels of their namespace and their own.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PodSelector {
    namespaces: NamespaceSelector,
    pods: LabelSelector,
}

impl PodSelector {
    /// Returns the controller pod by whose labels this selector matches the ingress. A selector that excludes any controller
    /// pod does not select the ingress.
    fn select_ingress(&self, ingress: &IngressPeer) -> Option<&'static ControllerPod> {
        let matches = |selector: &Self, pod: &ControllerPod| {
            let namespace_labels = ingress.namespace_labels(pod.namespace);
            selector.matches(Some(pod.namespace), Some(&namespace_labels), Some(&pod.labels()))
        };
        let exclusions = Self {
            namespaces: NamespaceSelector::Labels(match &self.namespaces {
                NamespaceSelector::Name(_) => LabelSelector::default(),
                NamespaceSelector::Labels(selector) => negative_requirements(selector),
            }),
            pods: negative_requirements(&self.pods),
        };
        let pod = CONTROLLER_PODS.iter().find(|pod| matches(self, pod))?;
        CONTROLLER_PODS.iter().all(|pod| matches(&exclusions, pod)).then_some(pod)
    }

    fn matches(
        &self,
        namespace: Option<&str>,
        namespace_labels: Option<&Labels>,
        labels: Option<&Labels>,
    ) -> bool {
        let is_in_namespace = match &self.namespaces {
            NamespaceSelector::Name(name) => namespace == Some(name),
            NamespaceSelector::Labels(selector) => {
                namespace_labels.is_some_and(|labels| label_selector_matches(Some(selector), Some(labels)))
            }
        };
        is_in_namespace && label_selector_matches(Some(&self.pods), labels)
    }
}

fn negative_requirements(selector: &LabelSelector) -> LabelSelector {
    let requirements = selector.match_expressions.iter().flatten();
    let negative =
        requirements.filter(|requirement| ["NotIn", "DoesNotExist"].contains(&&*requirement.operator));
    LabelSelector { match_expressions: Some(negative.cloned().collect()), match_labels: None }
}

#[derive(Clone, Debug, PartialEq)]
enum NamespaceSelector {
    Name(String),
    Labels(LabelSelector),
}

/// A network without some parts of it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AddressBlock {
    pub(crate) cidr: IpNet,
    pub(crate) except: Vec<IpNet>,
}

impl AddressBlock {
    /// Returns `None` if a network is invalid. The block then allows nothing, because a missing exception would allow
    /// too much.
    fn parse(block: &IPBlock) -> Option<Self> {
        let except =
            block.except.iter().flatten().map(|network| network.parse().ok()).collect::<Option<_>>()?;
        Some(Self { cidr: block.cidr.parse().ok()?, except })
    }

    pub(crate) fn contains(&self, address: &IpAddr) -> bool {
        self.cidr.contains(address) && !self.except.iter().any(|network| network.contains(address))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PodMatcher {
    All,
    AnyOf(Vec<PodSelector>),
    InBlock(AddressBlock),
    /// Matches no pod. The set has these addresses of the ingress, each with a port if it has a `named_port`.
    Ingress(BTreeSet<(IpAddr, Option<u16>)>),
}

/// A set of pods that rules refer to. It contains the addresses of the pods.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PodSet {
    pods: PodMatcher,
    /// Whether the set contains only pods of this node.
    is_local: bool,
    /// The protocol and the name of a port. The set then contains each address together with the number that this port
    /// has in the pod.
    pub(crate) named_port: Option<(u8, String)>,
}

/// The position of a set in [`PolicyTable::sets`].
pub(crate) type SetIndex = usize;

/// An element of a set: the address of a pod, and a port if the set has a `named_port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SetElement {
    pub(crate) set: SetIndex,
    pub(crate) address: IpAddr,
    pub(crate) port: Option<u16>,
}

/// The other side of a connection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PeerMatch {
    Any,
    Set(SetIndex),
    Block(AddressBlock),
}

/// The protocol and the destination port of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PortMatch {
    Any,
    Range {
        protocol: u8,
        first: u16,
        last: u16,
    },
    /// The set contains the allowed pairs of a destination address and a port.
    Named {
        protocol: u8,
        set: SetIndex,
    },
}

/// Allows the connections that match.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PolicyRule {
    pub(crate) peer: PeerMatch,
    pub(crate) port: PortMatch,
}

/// The rules of one policy for one direction.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PolicyChain {
    pub(crate) direction: Direction,
    /// The namespace and the name of the policy.
    pub(crate) policy: String,
    /// The pods to which the rules apply.
    pub(crate) selected_pods: SetIndex,
    pub(crate) rules: Vec<PolicyRule>,
}

/// The rules of all policies.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PolicyTable {
    pub(crate) sets: Vec<PodSet>,
    pub(crate) chains: Vec<PolicyChain>,
    /// The pods whose connections need a rule, for each direction.
    pub(crate) isolated_pods: BTreeMap<Direction, SetIndex>,
    /// The pods of all nodes.
    pub(crate) all_pods: SetIndex,
    pub(crate) ingress: IngressPeer,
}

impl PolicyTable {
    pub(crate) fn new<P: Borrow<NetworkPolicy>>(policies: &[P], ingress: IngressPeer) -> Self {
        let mut table = Self { ingress, ..Self::default() };
        table.all_pods = table.add_set(PodSet { pods: PodMatcher::All, is_local: false, named_port: None });
        for direction in [Direction::Ingress, Direction::Egress] {
            let policies: Vec<&NetworkPolicy> = policies
                .iter()
                .map(Borrow::borrow)
                .filter(|policy| has_direction(policy, direction))
                .collect();
            let selectors = policies.iter().map(|policy| selected_pods(policy)).collect();
            let set = table.add_set(PodSet::local(PodMatcher::AnyOf(selectors)));
            table.isolated_pods.insert(direction, set);
            policies.iter().for_each(|policy| table.add_chain(direction, policy));
        }
        table
    }

    fn add_chain(&mut self, direction: Direction, policy: &NetworkPolicy) {
        let spec = policy.spec.as_ref();
        let rules: Vec<(&[NetworkPolicyPeer], &[NetworkPolicyPort])> = match direction {
            Direction::Ingress => spec
                .and_then(|spec| spec.ingress.as_ref())
                .into_iter()
                .flatten()
                .map(|rule| {
                    (rule.from.as_deref().unwrap_or_default(), rule.ports.as_deref().unwrap_or_default())
                })
                .collect(),
            Direction::Egress => spec
                .and_then(|spec| spec.egress.as_ref())
                .into_iter()
                .flatten()
                .map(|rule| {
                    (rule.to.as_deref().unwrap_or_default(), rule.ports.as_deref().unwrap_or_default())
                })
                .collect(),
        };
        let selector = selected_pods(policy);
        let mut chain = PolicyChain {
            direction,
            policy: format!(
                "{}/{}",
                policy_namespace(policy),
                policy.metadata.name.as_deref().unwrap_or_default()
            ),
            selected_pods: self.add_set(PodSet::local(PodMatcher::AnyOf(vec![selector.clone()]))),
            rules: Vec::new(),
        };
        for (peers, ports) in rules {
            for matcher in peer_matchers(policy_namespace(policy), peers) {
                chain.rules.extend(match direction {
                    Direction::Ingress => self.rules_from_ingress(&selector, &matcher, ports),
                    Direction::Egress => Vec::from_iter(self.rule_to_ingress(&matcher, ports)),
                });
                if ports.is_empty() {
                    let peer = self.peer_match(matcher);
                    chain.rules.push(PolicyRule { peer, port: PortMatch::Any });
                    continue;
                }
                let rules =
                    ports.iter().filter_map(|port| self.port_rule(direction, &selector, &matcher, port));
                chain.rules.extend(rules);
            }
        }
        self.chains.push(chain);
    }

    /// Returns the rules that allow requests of the ingress. A block with an address of a node includes the addresses
    /// that the node has in the pod network.
    fn rules_from_ingress(
        &mut self,
        selector: &PodSelector,
        peers: &PodMatcher,
        ports: &[NetworkPolicyPort],
    ) -> Vec<PolicyRule> {
        let sources: Vec<IpAddr> = match peers {
            PodMatcher::InBlock(block) => {
                self.ingress.sources_of_nodes(|address| block.contains(address)).collect()
            }
            _ if self.selected_controller_pods(peers).is_empty() => Vec::new(),
            _ => self.ingress.remote_gateways().collect(),
        };
        if sources.is_empty() {
            return Vec::new();
        }
        // The ingress uses only TCP. Any program of a node can send other protocols from the gateway.
        let is_only_tcp = !matches!(peers, PodMatcher::InBlock(_));
        let peers = PodMatcher::Ingress(sources.into_iter().map(|address| (address, None)).collect());
        if ports.is_empty() {
            let all_tcp_ports = PortMatch::Range { protocol: PROTOCOL_TCP, first: 0, last: u16::MAX };
            let port = if is_only_tcp { all_tcp_ports } else { PortMatch::Any };
            return vec![PolicyRule { peer: self.peer_match(peers), port }];
        }
        let ports = ports
            .iter()
            .filter(|port| !is_only_tcp || parse_protocol(port.protocol.as_deref()) == Some(PROTOCOL_TCP));
        ports.filter_map(|port| self.port_rule(Direction::Ingress, selector, &peers, port)).collect()
    }

    /// Returns the rule that allows connections to sites. The other ports of the nodes stay closed.
    fn rule_to_ingress(&mut self, peers: &PodMatcher, ports: &[NetworkPolicyPort]) -> Option<PolicyRule> {
        let (pods, own_ports) = (self.selected_controller_pods(peers), &self.ingress.ports);
        let is_allowed = |number: u16, pod: &ControllerPod| {
            let aliases = [(own_ports.http, pod.http_port), (own_ports.https, pod.https_port)];
            let alias = aliases.into_iter().find_map(|(own, alias)| (own == number).then_some(alias));
            let includes = |port| {
                includes_tcp_port(port, None, number)
                    || alias.is_some_and(|(name, number)| includes_tcp_port(port, Some(name), number))
            };
            ports.is_empty() || ports.iter().any(includes)
        };
        let served_ports = own_ports.served.iter().copied();
        let (destinations, allowed_ports): (Vec<IpAddr>, Vec<u16>) = match peers {
            PodMatcher::InBlock(block) => {
                let is_listed =
                    |number: &u16| ports.iter().any(|port| includes_tcp_port(port, None, *number));
                (
                    self.ingress.translated_destinations(|address| block.contains(address)).collect(),
                    served_ports.filter(|number| ports.is_empty() || is_listed(number)).collect(),
                )
            }
            _ => (
                self.ingress.destinations().collect(),
                served_ports.filter(|number| pods.iter().any(|pod| is_allowed(*number, pod))).collect(),
            ),
        };
        let elements: BTreeSet<_> = allowed_ports
            .iter()
            .flat_map(|number| destinations.iter().map(|address| (*address, Some(*number))))
            .collect();
        if elements.is_empty() {
            return None;
        }
        let named_port = Some((PROTOCOL_TCP, String::new()));
        let set = self.add_set(PodSet { pods: PodMatcher::Ingress(elements), is_local: false, named_port });
        Some(PolicyRule { peer: PeerMatch::Any, port: PortMatch::Named { protocol: PROTOCOL_TCP, set } })
    }

    fn selected_controller_pods(&self, peers: &PodMatcher) -> Vec<&'static ControllerPod> {
        let PodMatcher::AnyOf(selectors) = peers else { return Vec::new() };
        selectors.iter().filter_map(|selector| selector.select_ingress(&self.ingress)).collect()
    }

    /// Returns the elements that the ingress has in all sets. The ingress is in the set of all pods, so that its denied
    /// connections are refused instead of dropped.
    pub(crate) fn elements_of_ingress(&self) -> Vec<SetElement> {
        let known =
            self.ingress.sources().map(|address| SetElement { set: self.all_pods, address, port: None });
        let mut elements: Vec<SetElement> = known.collect();
        for (set, pods) in self.sets.iter().enumerate() {
            if let PodMatcher::Ingress(addresses) = &pods.pods {
                elements.extend(addresses.iter().map(|&(address, port)| SetElement { set, address, port }));
            }
        }
        elements
    }

    /// Returns `None` for a port that the API server does not accept.
    fn port_rule(
        &mut self,
        direction: Direction,
        selector: &PodSelector,
        peers: &PodMatcher,
        port: &NetworkPolicyPort,
    ) -> Option<PolicyRule> {
        let protocol = parse_protocol(port.protocol.as_deref())?;
        let (first, last) = match &port.port {
            None => (0, u16::MAX),
            Some(IntOrString::Int(number)) => {
                (u16::try_from(*number).ok()?, u16::try_from(port.end_port.unwrap_or(*number)).ok()?)
            }
            // The name belongs to the destination. Each pod can have another number for it.
            Some(IntOrString::String(name)) => {
                let named_port = Some((protocol, name.clone()));
                let (destinations, peer) = match direction {
                    Direction::Ingress => {
                        let pods = PodMatcher::AnyOf(vec![selector.clone()]);
                        (PodSet { pods, is_local: true, named_port }, self.peer_match(peers.clone()))
                    }
                    Direction::Egress => {
                        (PodSet { pods: peers.clone(), is_local: false, named_port }, PeerMatch::Any)
                    }
                };
                let port = PortMatch::Named { protocol, set: self.add_set(destinations) };
                return Some(PolicyRule { peer, port });
            }
        };
        let port = PortMatch::Range { protocol, first, last };
        Some(PolicyRule { peer: self.peer_match(peers.clone()), port })
    }

    fn peer_match(&mut self, peers: PodMatcher) -> PeerMatch {
        match peers {
            PodMatcher::All => PeerMatch::Any,
            PodMatcher::InBlock(block) => PeerMatch::Block(block),
            pods @ (PodMatcher::AnyOf(_) | PodMatcher::Ingress(_)) => {
                PeerMatch::Set(self.add_set(PodSet { pods, is_local: false, named_port: None }))
            }
        }
    }

    /// Policies often select the same pods, and then share a set.
    fn add_set(&mut self, set: PodSet) -> SetIndex {
        self.sets.iter().position(|existing| *existing == set).unwrap_or_else(|| {
            self.sets.push(set);
            self.sets.len() - 1
        })
    }

    /// Returns the elements that a pod has in all sets.
    pub(crate) fn elements_of_pod(&self, pod: &PolicyPod<'_>) -> Vec<SetElement> {
        let sets = self.sets.iter().enumerate().filter(|(_, set)| pod.is_local || !set.is_local);
        sets.flat_map(|(index, set)| {
            let ports = match &set.named_port {
                Some((protocol, name)) => pod.ports_with_name(*protocol, name),
                None => vec![None],
            };
            let addresses = pod.addresses.iter().filter(|address| pod.matches(&set.pods, address));
            addresses
                .flat_map(|address| {
                    let address = *address;
                    ports.iter().map(move |port| SetElement { set: index, address, port: *port })
                })
                .collect::<Vec<_>>()
        })
        .collect()
    }
}

impl PodSet {
    fn local(pods: PodMatcher) -> Self {
        Self { pods, is_local: true, named_port: None }
    }
}

/// A pod with an address of its own.
#[derive(Debug)]
pub(crate) struct PolicyPod<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) namespace_labels: Option<&'a Labels>,
    pub(crate) addresses: &'a [IpAddr],
    pub(crate) is_local: bool,
}

impl PolicyPod<'_> {
    fn matches(&self, matcher: &PodMatcher, address: &IpAddr) -> bool {
        match matcher {
            PodMatcher::All => true,
            PodMatcher::AnyOf(selectors) => selectors.iter().any(|selector| self.matches_selector(selector)),
            PodMatcher::InBlock(block) => block.contains(address),
            PodMatcher::Ingress(_) => false,
        }
    }

    fn matches_selector(&self, selector: &PodSelector) -> bool {
        let metadata = &self.pod.metadata;
        selector.matches(metadata.namespace.as_deref(), self.namespace_labels, metadata.labels.as_ref())
    }

    fn ports_with_name(&self, protocol: u8, name: &str) -> Vec<Option<u16>> {
        let Some(spec) = &self.pod.spec else { return Vec::new() };
        let is_sidecar = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
        let containers =
            spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(is_sidecar));
        let ports = containers.flat_map(|container| container.ports.iter().flatten()).filter(|port| {
            port.name.as_deref() == Some(name) && parse_protocol(port.protocol.as_deref()) == Some(protocol)
        });
        ports.filter_map(|port| u16::try_from(port.container_port).ok()).map(Some).collect()
    }
}

fn policy_namespace(policy: &NetworkPolicy) -> &str {
    policy.metadata.namespace.as_deref().unwrap_or_default()
}

fn selected_pods(policy: &NetworkPolicy) -> PodSelector {
    let pods = policy.spec.as_ref().and_then(|spec| spec.pod_selector.clone()).unwrap_or_default();
    PodSelector { namespaces: NamespaceSelector::Name(policy_namespace(policy).to_owned()), pods }
}

/// The API server sets `policyTypes` if it is missing.
fn has_direction(policy: &NetworkPolicy, direction: Direction) -> bool {
    let name = match direction {
        Direction::Ingress => "Ingress",
        Direction::Egress => "Egress",
    };
    let types = policy.spec.as_ref().and_then(|spec| spec.policy_types.as_ref());
    types.into_iter().flatten().any(|policy_type| policy_type == name)
}

/// Combines the selectors of a rule into one matcher. Each block of addresses has its own.
fn peer_matchers(policy_namespace: &str, peers: &[NetworkPolicyPeer]) -> Vec<PodMatcher> {
    if peers.is_empty() {
        return vec![PodMatcher::All];
    }
    let blocks = peers.iter().filter_map(|peer| peer.ip_block.as_ref()).filter_map(AddressBlock::parse);
    let mut matchers: Vec<PodMatcher> = blocks.map(PodMatcher::InBlock).collect();
    let selectors: Vec<PodSelector> =
        peers.iter().filter_map(|peer| peer_selector(policy_namespace, peer)).collect();
    if !selectors.is_empty() {
        matchers.push(PodMatcher::AnyOf(selectors));
    }
    matchers
}

fn peer_selector(policy_namespace: &str, peer: &NetworkPolicyPeer) -> Option<PodSelector> {
    if peer.pod_selector.is_none() && peer.namespace_selector.is_none() {
        return None;
    }
    let namespaces = match &peer.namespace_selector {
        Some(selector) => NamespaceSelector::Labels(selector.clone()),
        None => NamespaceSelector::Name(policy_namespace.to_owned()),
    };
    Some(PodSelector { namespaces, pods: peer.pod_selector.clone().unwrap_or_default() })
}

fn includes_tcp_port(port: &NetworkPolicyPort, name: Option<&str>, number: u16) -> bool {
    parse_protocol(port.protocol.as_deref()) == Some(PROTOCOL_TCP)
        && match &port.port {
            None => true,
            Some(IntOrString::Int(first)) => {
                (*first..=port.end_port.unwrap_or(*first)).contains(&number.into())
            }
            Some(IntOrString::String(wanted)) => name == Some(wanted),
        }
}

/// Returns the number of the protocol above IP.
pub(crate) fn parse_protocol(name: Option<&str>) -> Option<u8> {
    match name {
        None | Some("" | "TCP") => Some(PROTOCOL_TCP),
        Some("UDP") => Some(17),
        Some("SCTP") => Some(132),
        Some(_) => None,
    }
}
