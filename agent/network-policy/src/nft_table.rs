//! Writes the rules into a table of nf_tables:
//!
//! ```text
//! table ip bramble-policy {
//!     chain forward {                                # packets that the node routes
//!         type filter hook forward priority filter;
//!         oifname "bramble.svc" ip daddr CLUSTER_DNS goto connection
//!         oifname "bramble.svc" accept               # the forwarder connects to the endpoint for the pod
//!         iifname "bramble.svc" accept
//!         goto connection
//!     }
//!     chain output {                                 # sockets of the forwarder
//!         type filter hook output priority filter;
//!         meta mark CLIENT_ADDRESS_MARK goto connection
//!         meta mark ^ CLIENT_ADDRESS_MARK @ISOLATED_FOR_EGRESS goto egress-from-node
//!     }
//!     chain connection {
//!         ct state established,related accept
//!         ip saddr @ISOLATED_FOR_EGRESS goto egress
//!         goto ingress
//!     }
//!     chain egress {
//!         ip saddr @SELECTED_PODS jump egress/NAMESPACE/POLICY
//!         goto refuse
//!     }
//!     chain egress-from-node {                       # the mark contains the pod, since the source is the node
//!         ct state established,related accept
//!         meta mark ^ CLIENT_ADDRESS_MARK @SELECTED_PODS jump egress/NAMESPACE/POLICY
//!         goto refuse
//!     }
//!     chain egress/NAMESPACE/POLICY {
//!         ip daddr @PEERS tcp dport 80 goto ingress
//!     }
//!     chain ingress {
//!         ip daddr != @ISOLATED_FOR_INGRESS accept
//!         ip daddr @SELECTED_PODS jump ingress/NAMESPACE/POLICY
//!         goto refuse
//!     }
//!     chain ingress/NAMESPACE/POLICY {
//!         ip saddr @PEERS tcp dport 80 accept
//!     }
//!     chain refuse {
//!         ip saddr CLUSTER_CIDR ip saddr != @ALL_PODS drop
//!         ip daddr CLUSTER_CIDR ip daddr != @ALL_PODS drop
//!         meta l4proto tcp reject with tcp reset
//!         reject
//!     }
//! }
//! ```
//!
//! Connections are refused, so that clients fail at once. Packets from and to unknown pods are dropped instead: such a
//! pod has just started, and the client repeats the packet after its address has become known.
//!
//! If an endpoint of a Service is not a pod, such as the API server, it cannot reply to the address of a pod. So the
//! forwarder connects from the address of the node, and the mark of its socket contains the IPv4 address of the pod.

use crate::policy_table::{
    Direction, PeerMatch, PolicyChain, PolicyRule, PolicyTable, PortMatch, SetElement,
};
use ipnet::IpNet;
use network::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator, SetKeyField,
};
use network::{CLIENT_ADDRESS_MARK, CLUSTER_IP_INTERFACE, match_client_address_mark};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

const TABLE_NAME: &str = "bramble-policy";
const FORWARD_CHAIN: &str = "forward";
const OUTPUT_CHAIN: &str = "output";
const CONNECTION_CHAIN: &str = "connection";
const EGRESS_CHAIN: &str = "egress";
const EGRESS_FROM_NODE_CHAIN: &str = "egress-from-node";
const INGRESS_CHAIN: &str = "ingress";
const REFUSE_CHAIN: &str = "refuse";
/// The kernel allows 255 bytes.
const MAX_CHAIN_NAME_LEN: usize = 200;
const PROTOCOL_TCP: u8 = 6;

/// The IP versions of the cluster's pods.
pub(crate) fn families_of(cluster_cidrs: &[IpNet]) -> BTreeSet<NftFamily> {
    cluster_cidrs.iter().map(|network| NftFamily::of_address(&network.addr())).collect()
}

/// Removes the rules of all policies from this node.
pub async fn remove_policy_rules() -> io::Result<()> {
    for family in [NftFamily::Ipv4, NftFamily::Ipv6] {
        let table = policy_table(family);
        // On a kernel without IPv6, the table cannot exist, and its removal would fail.
        if nft::is_chain_installed(table, FORWARD_CHAIN).await.unwrap_or(false) {
            nft::remove_table(table).await?;
        }
    }
    Ok(())
}

/// Whether the rules exist. Another program may have removed them.
pub(crate) async fn are_rules_installed(cluster_cidrs: &[IpNet]) -> io::Result<bool> {
    for family in families_of(cluster_cidrs) {
        if !nft::is_chain_installed(policy_table(family), FORWARD_CHAIN).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces all rules.
pub(crate) fn replace_rules<'a>(
    cluster_cidrs: &[IpNet],
    cluster_dns: IpAddr,
    policies: &PolicyTable,
    elements: impl Iterator<Item = &'a SetElement>,
) -> NftBatch {
    let mut batch = NftBatch::new();
    let elements = encode_elements(elements);
    for family in families_of(cluster_cidrs) {
        let mut writer = TableWriter { batch: &mut batch, table: policy_table(family) };
        writer.add_sets(policies, &elements);
        writer.add_common_chains(policies, cluster_cidrs, cluster_dns);
        writer.add_policy_chains(policies);
    }
    batch
}

/// Adds and removes elements of the sets.
pub(crate) fn change_elements(
    cluster_cidrs: &[IpNet],
    added: &[SetElement],
    removed: &[SetElement],
) -> NftBatch {
    let mut batch = NftBatch::new();
    let families = families_of(cluster_cidrs);
    for ((family, set), keys) in &encode_elements(removed.iter()) {
        if families.contains(family) {
            batch.delete_set_elements(policy_table(*family), &set_name(*set), keys);
        }
    }
    for ((family, set), keys) in &encode_elements(added.iter()) {
        if families.contains(family) {
            batch.add_set_elements(policy_table(*family), &set_name(*set), keys);
        }
    }
    batch
}

fn policy_table(family: NftFamily) -> NftTable {
    NftTable { family, name: TABLE_NAME }
}

fn set_name(set: usize) -> String {
    format!("pods-{set}")
}

/// The keys of elements, by family and set.
type EncodedElements = BTreeMap<(NftFamily, usize), Vec<Vec<u8>>>;

fn encode_elements<'a>(elements: impl Iterator<Item = &'a SetElement>) -> EncodedElements {
    let mut keys = EncodedElements::new();
    for element in elements {
        let mut key = match element.address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        if let Some(port) = element.port {
            key.extend(port.to_be_bytes());
            key.extend([0; 2]);
        }
        keys.entry((NftFamily::of_address(&element.address), element.set)).or_default().push(key);
    }
    keys
}

/// Writes the table of one family.
struct TableWriter<'a> {
    batch: &'a mut NftBatch,
    table: NftTable,
}

impl TableWriter<'_> {
    fn add_sets(&mut self, policies: &PolicyTable, elements: &EncodedElements) {
        let family = self.table.family;
        self.batch.replace_table(self.table);
        for (index, set) in policies.sets.iter().enumerate() {
            let key = [SetKeyField::Address(family), SetKeyField::Port];
            let field_count = if set.named_port.is_some() { 2 } else { 1 };
            self.batch.add_set(self.table, &set_name(index), &key[..field_count]);
            let keys = elements.get(&(family, index)).map(Vec::as_slice).unwrap_or_default();
            self.batch.add_set_elements(self.table, &set_name(index), keys);
        }
    }

    fn add_common_chains(&mut self, policies: &PolicyTable, cluster_cidrs: &[IpNet], cluster_dns: IpAddr) {
        let family = self.table.family;
        for chain in [INGRESS_CHAIN, EGRESS_CHAIN, EGRESS_FROM_NODE_CHAIN, REFUSE_CHAIN, CONNECTION_CHAIN] {
            self.batch.add_chain(self.table, chain);
        }
        let hook = |hook| NftHook { chain_type: "filter", hook, priority: NftHook::PRIORITY_FILTER };
        self.batch.add_base_chain(self.table, FORWARD_CHAIN, hook(NftHook::FORWARD));
        self.batch.add_base_chain(self.table, OUTPUT_CHAIN, hook(NftHook::OUTPUT));
        let match_services =
            |interface| NftRule::new().match_interface(interface, Operator::Equal, CLUSTER_IP_INTERFACE);
        if NftFamily::of_address(&cluster_dns) == family {
            let rule = match_services(MetaField::OutputInterface).match_network(
                IpField::Destination,
                Operator::Equal,
                &cluster_dns.into(),
            );
            self.add_rule(FORWARD_CHAIN, rule.go_to(CONNECTION_CHAIN));
        }
        for interface in [MetaField::OutputInterface, MetaField::InputInterface] {
            self.add_rule(FORWARD_CHAIN, match_services(interface).accept());
        }
        self.add_rule(FORWARD_CHAIN, NftRule::new().go_to(CONNECTION_CHAIN));
        self.add_rule(OUTPUT_CHAIN, match_client_address_mark().go_to(CONNECTION_CHAIN));

        let match_set = |field, operator, set| {
            NftRule::new().load_address(family, field).look_up(operator, &set_name(set))
        };
        for chain in [CONNECTION_CHAIN, EGRESS_FROM_NODE_CHAIN] {
            self.add_rule(chain, NftRule::new().match_established_connection().accept());
        }
        if let Some(set) = policies.isolated_pods.get(&Direction::Egress) {
            if family == NftFamily::Ipv4 {
                self.add_rule(OUTPUT_CHAIN, match_pod_in_mark(*set).go_to(EGRESS_FROM_NODE_CHAIN));
            }
            self.add_rule(
                CONNECTION_CHAIN,
                match_set(IpField::Source, Operator::Equal, *set).go_to(EGRESS_CHAIN),
            );
        }
        self.add_rule(CONNECTION_CHAIN, NftRule::new().go_to(INGRESS_CHAIN));
        if let Some(set) = policies.isolated_pods.get(&Direction::Ingress) {
            self.add_rule(INGRESS_CHAIN, match_set(IpField::Destination, Operator::NotEqual, *set).accept());
        }

        for network in cluster_cidrs.iter().filter(|network| NftFamily::of_address(&network.addr()) == family)
        {
            for field in [IpField::Source, IpField::Destination] {
                let rule = match_set(field, Operator::NotEqual, policies.all_pods);
                self.add_rule(
                    REFUSE_CHAIN,
                    rule.match_network(field, Operator::Equal, network).drop_packet(),
                );
            }
        }
        let match_tcp =
            NftRule::new().load_meta(MetaField::TransportProtocol).compare(Operator::Equal, &[PROTOCOL_TCP]);
        self.add_rule(REFUSE_CHAIN, match_tcp.reject_with_tcp_reset());
        self.add_rule(REFUSE_CHAIN, NftRule::new().reject_with_port_unreachable(family));
    }

    fn add_policy_chains(&mut self, policies: &PolicyTable) {
        let family = self.table.family;
        for (index, chain) in policies.chains.iter().enumerate() {
            let name = policy_chain_name(index, chain);
            self.batch.add_chain(self.table, &name);
            for rule in chain.rules.iter().filter_map(|rule| encode_rule(family, chain.direction, rule)) {
                self.add_rule(&name, rule);
            }
            let (parent, field) = match chain.direction {
                Direction::Ingress => (INGRESS_CHAIN, IpField::Destination),
                Direction::Egress => (EGRESS_CHAIN, IpField::Source),
            };
            let match_pods = NftRule::new()
                .load_address(family, field)
                .look_up(Operator::Equal, &set_name(chain.selected_pods));
            self.add_rule(parent, match_pods.jump(&name));
            if chain.direction == Direction::Egress && family == NftFamily::Ipv4 {
                self.add_rule(EGRESS_FROM_NODE_CHAIN, match_pod_in_mark(chain.selected_pods).jump(&name));
            }
        }
        for chain in [INGRESS_CHAIN, EGRESS_CHAIN, EGRESS_FROM_NODE_CHAIN] {
            self.add_rule(chain, NftRule::new().go_to(REFUSE_CHAIN));
        }
    }

    fn add_rule(&mut self, chain: &str, rule: NftRule) {
        self.batch.add_rule(self.table, chain, rule);
    }
}

/// Matches sockets of the forwarder whose mark contains the address of a pod in the set.
fn match_pod_in_mark(set: usize) -> NftRule {
    NftRule::new()
        .load_meta(MetaField::Mark)
        .xor(&CLIENT_ADDRESS_MARK.to_ne_bytes())
        .look_up(Operator::Equal, &set_name(set))
}

fn policy_chain_name(index: usize, chain: &PolicyChain) -> String {
    let direction = match chain.direction {
        Direction::Ingress => INGRESS_CHAIN,
        Direction::Egress => EGRESS_CHAIN,
    };
    let name = format!("{direction}/{}", chain.policy);
    if name.len() <= MAX_CHAIN_NAME_LEN { name } else { format!("{}-{index}", &name[..MAX_CHAIN_NAME_LEN]) }
}

/// Returns `None` if the rule is about addresses of the other family.
fn encode_rule(family: NftFamily, direction: Direction, rule: &PolicyRule) -> Option<NftRule> {
    let peer_field = match direction {
        Direction::Ingress => IpField::Source,
        Direction::Egress => IpField::Destination,
    };
    let match_peer =
        match &rule.peer {
            PeerMatch::Any => NftRule::new(),
            PeerMatch::Set(set) => {
                NftRule::new().load_address(family, peer_field).look_up(Operator::Equal, &set_name(*set))
            }
            PeerMatch::Block(block) if NftFamily::of_address(&block.cidr.addr()) != family => return None,
            PeerMatch::Block(block) => block.except.iter().fold(
                NftRule::new().match_network(peer_field, Operator::Equal, &block.cidr),
                |rule, network| rule.match_network(peer_field, Operator::NotEqual, network),
            ),
        };
    let match_protocol = |protocol: u8| {
        match_peer.clone().load_meta(MetaField::TransportProtocol).compare(Operator::Equal, &[protocol])
    };
    let match_port = match &rule.port {
        PortMatch::Any => match_peer,
        PortMatch::Range { protocol, first: 0, last: u16::MAX } => match_protocol(*protocol),
        PortMatch::Range { protocol, first, last } => match_protocol(*protocol)
            .load_destination_port()
            .compare(Operator::GreaterOrEqual, &first.to_be_bytes())
            .compare(Operator::LessOrEqual, &last.to_be_bytes()),
        PortMatch::Named { protocol, set } => match_protocol(*protocol)
            .load_destination_address_and_port(family)
            .look_up(Operator::Equal, &set_name(*set)),
    };
    Some(match direction {
        Direction::Ingress => match_port.accept(),
        // A connection between two pods needs the permission of both.
        Direction::Egress => match_port.go_to(INGRESS_CHAIN),
    })
}
