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
//!         meta mark @MARKS_OF_ISOLATED_PODS goto egress-from-node
//!         meta mark @MARKS_OF_ALL_PODS goto connection
//!         meta mark MARK_OF_HIDDEN_CLIENTS goto connection
//!     }
//!     chain input {                                  # sites of this node
//!         type filter hook input priority filter;
//!         ip saddr @ISOLATED_FOR_EGRESS tcp dport 80 goto connection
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
//!     chain egress-from-node {                       # the mark identifies the pod, since the source is the node
//!         ct state established,related accept
//!         meta mark @MARKS_OF_SELECTED_PODS jump egress/NAMESPACE/POLICY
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
//!         ip saddr CLUSTER_CIDR ct status dnat reject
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
//! forwarder connects from the address of the node, and the mark of its socket identifies the pod. The pod and the
//! endpoint can have different IP versions, so each table has the marks of both. A pod of this node also sees the node's
//! address if the client has a link-local address or another IP version. The marks keep such clients from counting as the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use forwarder::{mark_of_hidden_clients, mark_of_pod_address};
use ipnet::IpNet;
use network::filtering::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator, SetKeyField,
};
use network::{CLIENT_ADDRESS_MARK, CLUSTER_IP_INTERFACE, match_client_address_mark};

use crate::policy_table::{
    Direction, PROTOCOL_TCP, PeerMatch, PolicyChain, PolicyRule, PolicyTable, PortMatch, SetElement, SetIndex,
};

const TABLE_NAME: &str = "bramble-policy";
const FORWARD_CHAIN: &str = "forward";
const OUTPUT_CHAIN: &str = "output";
const INPUT_CHAIN: &str = "input";
const CONNECTION_CHAIN: &str = "connection";
const EGRESS_CHAIN: &str = "egress";
const EGRESS_FROM_NODE_CHAIN: &str = "egress-from-node";
const INGRESS_CHAIN: &str = "ingress";
const REFUSE_CHAIN: &str = "refuse";
/// The kernel allows 255 bytes.
const MAX_CHAIN_NAME_LEN: usize = 200;
const ALL_FAMILIES: [NftFamily; 2] = [NftFamily::Ipv4, NftFamily::Ipv6];

/// The IP versions of the cluster's pods.
pub(crate) fn families_of(cluster_cidrs: &[IpNet]) -> BTreeSet<NftFamily> {
    cluster_cidrs.iter().map(|network| NftFamily::of_address(&network.addr())).collect()
}

/// Removes the rules of all policies from this node.
pub async fn remove_policy_rules() -> io::Result<()> {
    remove_other_tables(&[]).await
}

/// Removes the tables of the IP versions that these networks do not have. A saved ruleset can contain them.
pub(crate) async fn remove_other_tables(cluster_cidrs: &[IpNet]) -> io::Result<()> {
    let families = families_of(cluster_cidrs);
    for family in ALL_FAMILIES.into_iter().filter(|family| !families.contains(family)) {
        nft::remove_table_with_chain(policy_table(family), FORWARD_CHAIN).await?;
    }
    Ok(())
}

/// Whether exactly the IP versions of these networks have a table, and it comes from an agent. Another program may have
/// removed it, or loaded an outdated copy.
pub(crate) async fn are_tables_intact(cluster_cidrs: &[IpNet]) -> io::Result<bool> {
    let families = families_of(cluster_cidrs);
    for family in ALL_FAMILIES {
        let table = policy_table(family);
        let is_as_expected = if families.contains(&family) {
            nft::is_chain_intact(table, FORWARD_CHAIN).await?
        } else {
            // The request fails on a kernel without IPv6.
            !nft::is_chain_installed(table, FORWARD_CHAIN).await.unwrap_or(false)
        };
        if !is_as_expected {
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
    let elements = encode_elements(policies, elements);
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
    policies: &PolicyTable,
    added: &[SetElement],
    removed: &[SetElement],
) -> NftBatch {
    let mut batch = NftBatch::new();
    let families = families_of(cluster_cidrs);
    for ((family, set), keys) in &encode_elements(policies, removed.iter()) {
        if families.contains(family) {
            batch.delete_set_elements(policy_table(*family), set, keys);
        }
    }
    for ((family, set), keys) in &encode_elements(policies, added.iter()) {
        if families.contains(family) {
            batch.add_set_elements(policy_table(*family), set, keys);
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

fn mark_set_name(set: SetIndex) -> String {
    format!("marks-{set}")
}

/// The sets whose pods are also matched by their marks. `nft` does not compare a mark with a set of addresses.
fn sets_with_marks(policies: &PolicyTable) -> BTreeSet<SetIndex> {
    let egress_chains = policies.chains.iter().filter(|chain| chain.direction == Direction::Egress);
    let isolated_pods = policies.isolated_pods.get(&Direction::Egress).copied();
    egress_chains.map(|chain| chain.selected_pods).chain(isolated_pods).chain([policies.all_pods]).collect()
}

/// The keys of elements, by family and name of the set.
type EncodedElements = BTreeMap<(NftFamily, String), Vec<Vec<u8>>>;

fn encode_elements<'a>(
    policies: &PolicyTable,
    elements: impl Iterator<Item = &'a SetElement>,
) -> EncodedElements {
    let sets_with_marks = sets_with_marks(policies);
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
        keys.entry((NftFamily::of_address(&element.address), set_name(element.set))).or_default().push(key);
        if sets_with_marks.contains(&element.set) {
            let mark = mark_of_pod_address(element.address, CLIENT_ADDRESS_MARK).to_ne_bytes();
            for family in ALL_FAMILIES {
                keys.entry((family, mark_set_name(element.set))).or_default().push(mark.to_vec());
            }
        }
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
            self.add_set(&set_name(index), &key[..field_count], elements);
        }
        for index in sets_with_marks(policies) {
            self.add_set(&mark_set_name(index), &[SetKeyField::Mark], elements);
        }
    }

    fn add_set(&mut self, name: &str, key: &[SetKeyField], elements: &EncodedElements) {
        self.batch.add_set(self.table, name, key);
        let keys = elements.get(&(self.table.family, name.to_owned())).map(Vec::as_slice).unwrap_or_default();
        self.batch.add_set_elements(self.table, name, keys);
    }

    fn add_common_chains(&mut self, policies: &PolicyTable, cluster_cidrs: &[IpNet], cluster_dns: IpAddr) {
        let family = self.table.family;
        for chain in [INGRESS_CHAIN, EGRESS_CHAIN, EGRESS_FROM_NODE_CHAIN, REFUSE_CHAIN, CONNECTION_CHAIN] {
            self.batch.add_chain(self.table, chain);
        }
        let hook = |hook| NftHook { chain_type: "filter", hook, priority: NftHook::PRIORITY_FILTER };
        self.batch.add_base_chain(self.table, FORWARD_CHAIN, hook(NftHook::FORWARD));
        self.batch.add_base_chain(self.table, OUTPUT_CHAIN, hook(NftHook::OUTPUT));
        self.batch.add_base_chain(self.table, INPUT_CHAIN, hook(NftHook::INPUT));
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
            self.add_rule(OUTPUT_CHAIN, match_pod_in_mark(*set).go_to(EGRESS_FROM_NODE_CHAIN));
            self.add_rule(
                CONNECTION_CHAIN,
                match_set(IpField::Source, Operator::Equal, *set).go_to(EGRESS_CHAIN),
            );
            for port in &policies.ingress.ports.served {
                let rule = match_set(IpField::Source, Operator::Equal, *set)
                    .load_meta(MetaField::TransportProtocol)
                    .compare(Operator::Equal, &[PROTOCOL_TCP])
                    .load_destination_port()
                    .compare(Operator::Equal, &port.to_be_bytes());
                self.add_rule(INPUT_CHAIN, rule.go_to(CONNECTION_CHAIN));
            }
        }
        let hidden_client_mark = mark_of_hidden_clients(CLIENT_ADDRESS_MARK).to_ne_bytes();
        let match_hidden_client =
            NftRule::new().load_meta(MetaField::Mark).compare(Operator::Equal, &hidden_client_mark);
        for rule in [match_pod_in_mark(policies.all_pods), match_hidden_client] {
            self.add_rule(OUTPUT_CHAIN, rule.go_to(CONNECTION_CHAIN));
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
            // With the kernel module br_netfilter, a reset bypasses NAT, and the pod ignores it because of its source.
            let from_pod = NftRule::new().match_network(IpField::Source, Operator::Equal, network);
            self.add_rule(
                REFUSE_CHAIN,
                from_pod.match_replaced_destination().reject_with_port_unreachable(family),
            );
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
            if chain.direction == Direction::Egress {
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

/// Matches sockets of the forwarder whose mark identifies a pod in the set.
fn match_pod_in_mark(set: SetIndex) -> NftRule {
    NftRule::new().load_meta(MetaField::Mark).look_up(Operator::Equal, &mark_set_name(set))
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
        // `nft` prints two comparisons as a range, and refuses to load a range such as 80-80.
        PortMatch::Range { protocol, first, last } if first == last => {
            match_protocol(*protocol).load_destination_port().compare(Operator::Equal, &first.to_be_bytes())
        }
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

#[cfg(test)]
mod as_root {
    use super::*;
    use crate::ingress_peer_test::test_ingress;
    use crate::policy_table::PolicyPod;
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use nix::sched::{CloneFlags, unshare};
    use serde_json::{from_value, json};
    use std::process::Command;

    /// Runs a script that gets `argument` as `$0`, and returns its output.
    fn run_script(script: &str, argument: &str) -> String {
        let output = Command::new("sh").args(["-c", script, argument]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// The policies have each kind of peer and port in both directions. One has the longest possible name.
    fn policies_with_all_rules() -> PolicyTable {
        let peers = json!([
            {"podSelector": {}},
            {"namespaceSelector": {}},
            {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.1.0.0/16", "10.2.0.0/15", "10.4.0.1/32"]}},
            {"ipBlock": {"cidr": "::/0", "except": ["fd01::/56", "fd02::1/128"]}},
        ]);
        let ports = ["TCP", "UDP", "SCTP"].map(|protocol| {
            [json!({}), json!({"port": 80}), json!({"port": 1, "endPort": 65535}), json!({"port": "http"})]
                .map(|mut port| {
                    port["protocol"] = protocol.into();
                    port
                })
        });
        let ports = ports.concat();
        let spec = json!({
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": peers, "ports": ports}, {"from": peers}, {"ports": ports}, {}],
            "egress": [{"to": peers, "ports": ports}, {"to": peers}, {"ports": ports}, {}],
        });
        let policies = ["0.drop".to_owned(), "a".repeat(253)].map(|name| {
            let policy = json!({"metadata": {"namespace": "1", "name": name}, "spec": spec});
            from_value::<NetworkPolicy>(policy).unwrap()
        });
        PolicyTable::new(&policies, test_ingress())
    }

    #[tokio::test]
    async fn nft_loads_its_own_listing_and_the_copy_is_recognized() {
        // The runtime starts its other threads from this one, so they are in the namespace too.
        unshare(CloneFlags::CLONE_NEWNET).expect("root is needed");
        let cidrs = ["10.1.0.0/16", "fd01::/56"].map(|cidr| cidr.parse::<IpNet>().unwrap());
        let policies = policies_with_all_rules();
        let container = json!({"name": "c", "ports": [{"name": "http", "containerPort": 8080}]});
        let pod =
            from_value(json!({"metadata": {"namespace": "1"}, "spec": {"containers": [container]}})).unwrap();
        let addresses = ["10.1.0.2", "fd01::2"].map(|address| address.parse::<IpAddr>().unwrap());
        let pod = PolicyPod { pod: &pod, namespace_labels: None, addresses: &addresses, is_local: true };
        let elements = [policies.elements_of_pod(&pod), policies.elements_of_ingress()].concat();
        replace_rules(&cidrs, [10, 0, 0, 10].into(), &policies, elements.iter()).commit().await.unwrap();
        assert!(are_tables_intact(&cidrs).await.unwrap());
        assert!(!are_tables_intact(&cidrs[..1]).await.unwrap());

        let ruleset = run_script("nft list ruleset", "");
        for address in addresses {
            let mark = format!("{:#010x}", mark_of_pod_address(address, CLIENT_ADDRESS_MARK));
            assert!(ruleset.contains(&mark), "{mark} is not in {ruleset}");
        }
        let load = r#"printf 'flush ruleset\n%s' "$0" | nft -f - && nft list ruleset"#;
        assert_eq!(run_script(load, &ruleset), ruleset);
        assert!(!are_tables_intact(&cidrs).await.unwrap());
        remove_policy_rules().await.unwrap();
        assert!(are_tables_intact(&[]).await.unwrap());
    }
}
