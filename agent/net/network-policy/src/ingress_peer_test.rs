//! Which rules include the ingress.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, from_value, json};

use crate::ingress_peer::{IngressPeer, SitePorts};
use crate::policy_table::{PROTOCOL_TCP, PeerMatch, PolicyTable, PortMatch};

/// This node and another one, which also has IPv6. A Gateway has port 9000.
pub(crate) fn test_ingress() -> IngressPeer {
    let nodes =
        [("192.168.1.1", json!(["10.1.0.0/24"])), ("192.168.1.2", json!(["10.1.1.0/24", "fd01:0:0:1::/64"]))];
    let nodes = nodes.map(|(address, cidrs)| {
        let addresses =
            json!([{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": "n"}]);
        let node = json!({"metadata": {"name": address}, "spec": {"podCIDRs": cidrs},
            "status": {"addresses": addresses}});
        Arc::new(from_value(node).unwrap())
    });
    let labels = json!({"kubernetes.io/metadata.name": "kube-system", "role": "edge"});
    let namespace = from_value(json!({"metadata": {"name": "kube-system", "labels": labels,
        "annotations": {"bramble.io/cluster-address": "192.168.1.9"}}}))
    .unwrap();
    IngressPeer::new(
        "192.168.1.1",
        &nodes,
        &[Arc::new(namespace)],
        SitePorts { http: 80, https: 443, served: [80, 443, 9000].into() },
    )
}

/// Returns the addresses and ports of the ingress that a policy allows.
fn allowed_elements(spec: &Value) -> Vec<(String, Option<u16>)> {
    let policy: NetworkPolicy = from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
    let table = PolicyTable::new(&[policy], test_ingress());
    let elements = table.elements_of_ingress().into_iter().filter(|element| element.set != table.all_pods);
    elements.map(|element| (element.address.to_string(), element.port)).collect()
}

fn peer(namespace: &str, name: &str) -> Value {
    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": name}}})
}

#[test]
fn selectors_and_addresses_of_nodes_allow_requests() {
    let all = &["10.1.1.1", "fd01:0:0:1::1"][..];
    let except = |key: &str, value: &str| json!({"matchExpressions": [{"key": key, "operator": "NotIn", "values": [value]}]});
    for (peer, expected) in [
        (peer("kube-system", "bramble-ingress"), all),
        (peer("kube-system", "traefik"), all),
        (peer("traefik", "traefik"), all),
        (peer("ingress-nginx", "ingress-nginx"), all),
        (json!({"namespaceSelector": {"matchLabels": {"role": "edge"}}}), all),
        (json!({"namespaceSelector": except("kubernetes.io/metadata.name", "shop")}), all),
        (json!({"ipBlock": {"cidr": "192.168.1.2/32"}}), &["10.1.1.0", "10.1.1.1"]),
        (json!({"ipBlock": {"cidr": "fd01:0:0:1::1/128"}}), &["fd01:0:0:1::", "fd01:0:0:1::1"]),
        (json!({"ipBlock": {"cidr": "192.168.0.0/16", "except": ["192.168.1.0/24"]}}), &[]),
        (peer("shop", "traefik"), &[]),
        (peer("kube-system", "coredns"), &[]),
        (json!({"podSelector": {}}), &[]),
        (json!({"namespaceSelector": except("kubernetes.io/metadata.name", "kube-system")}), &[]),
        (json!({"namespaceSelector": {}, "podSelector": except("app.kubernetes.io/name", "traefik")}), &[]),
    ] {
        let elements = allowed_elements(&json!({"policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]}));
        assert_eq!(elements.iter().map(|(address, _)| address).collect::<Vec<_>>(), expected, "{peer}");
    }
}

#[test]
fn selectors_allow_only_tcp_from_the_ingress() {
    for ports in [json!([]), json!([{"protocol": "UDP"}, {"protocol": "TCP"}])] {
        let spec = json!({"policyTypes": ["Ingress"],
            "ingress": [{"from": [peer("kube-system", "traefik")], "ports": ports}]});
        let policy: NetworkPolicy = from_value(json!({"spec": spec})).unwrap();
        let table = PolicyTable::new(&[policy], test_ingress());
        let set = table.elements_of_ingress().last().unwrap().set;
        let rules = table.chains[0].rules.iter().filter(|rule| rule.peer == PeerMatch::Set(set));
        let all_tcp_ports = PortMatch::Range { protocol: PROTOCOL_TCP, first: 0, last: u16::MAX };
        assert_eq!(rules.map(|rule| &rule.port).collect::<Vec<_>>(), [&all_tcp_ports], "{ports}");
    }
}

#[test]
fn egress_to_a_node_or_the_cluster_address_includes_its_sites_at_the_gateway() {
    for (cidr, port, expected) in [
        ("192.168.1.2/32", 443, &["10.1.1.1"][..]),
        ("192.168.1.9/32", 443, &["10.1.0.1", "10.1.1.1"]),
        ("192.168.1.2/32", 22, &[]),
        ("192.168.2.0/24", 443, &[]),
    ] {
        let rule = json!({"to": [{"ipBlock": {"cidr": cidr}}], "ports": [{"port": port}]});
        let elements = allowed_elements(&json!({"policyTypes": ["Egress"], "egress": [rule]}));
        assert_eq!(
            elements,
            Vec::from_iter(expected.iter().map(|gateway| ((*gateway).to_owned(), Some(port)))),
            "{cidr}"
        );
    }
}

#[test]
fn egress_to_the_ingress_opens_only_the_ports_of_sites() {
    let (traefik, any_pod) = (peer("kube-system", "traefik"), json!({"namespaceSelector": {}}));
    for (peer, ports, expected) in [
        (&any_pod, json!([]), &[80, 443, 9000][..]),
        (&any_pod, json!([{"port": 22, "endPort": 80}]), &[80]),
        (&any_pod, json!([{"port": 8443}, {"port": 80, "protocol": "UDP"}]), &[]),
        (&traefik, json!([{"port": 8443}]), &[443]),
        (&traefik, json!([{"port": "web"}, {"port": 9000}]), &[80, 9000]),
    ] {
        let spec = json!({"policyTypes": ["Egress"], "egress": [{"to": [peer], "ports": ports}]});
        let elements = allowed_elements(&spec);
        for address in ["10.1.0.1", "192.168.1.2", "192.168.1.9"] {
            let at_address = elements.iter().filter(|(other, _)| other == address);
            assert_eq!(at_address.map(|(_, port)| port.unwrap()).collect::<Vec<_>>(), expected, "{spec}");
        }
    }
}
