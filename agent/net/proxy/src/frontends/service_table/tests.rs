use api_client::endpoint_slice::SERVICE_NAME_LABEL;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::testing::build_forwarding_table;

/// A change of one object, from a few with names and addresses that often conflict.
#[derive(Clone, Debug)]
enum Change {
    Service { name: u8, ip: u8, external_ip: Option<u8>, node_port: Option<u8> },
    Slice { name: u8, service: u8, endpoints: Vec<u8> },
    Pod { name: u8, host_port: u8, host_network: bool },
    Delete { kind: u8, name: u8 },
    NodeIps(u8),
}

fn any_change() -> impl Strategy<Value = Change> {
    let small = 0_u8..4;
    prop_oneof![
        (small.clone(), 5_u8..8, proptest::option::of(small.clone()), proptest::option::of(small.clone()))
            .prop_map(|(name, ip, external_ip, node_port)| Change::Service {
                name,
                ip,
                external_ip,
                node_port
            }),
        (small.clone(), small.clone(), proptest::collection::vec(0_u8..8, 0..4))
            .prop_map(|(name, service, endpoints)| Change::Slice { name, service, endpoints }),
        (small.clone(), small.clone(), any::<bool>())
            .prop_map(|(name, host_port, host_network)| Change::Pod { name, host_port, host_network }),
        (0_u8..3, small.clone()).prop_map(|(kind, name)| Change::Delete { kind, name }),
        small.prop_map(Change::NodeIps),
    ]
}

fn test_config(node_ips: u8) -> ProxyConfig {
    let node_ips = (0..node_ips).map(|n| IpAddr::from([192, 168, 1, n])).collect();
    ProxyConfig {
        cluster_cidrs: vec!["10.1.0.0/16".parse().unwrap()],
        ..ProxyConfig::new("n1", vec!["10.0.0.0/24".parse().unwrap()], node_ips)
    }
}

fn object_name(kind: &str, name: u8) -> ObjectName {
    ObjectName { namespace: "default".into(), name: format!("{kind}{name}").into() }
}

fn new_service(name: u8, ip: u8, external_ip: Option<u8>, node_port: Option<u8>) -> Service {
    let external_ips: Vec<String> = external_ip.iter().map(|n| format!("192.168.1.{n}")).collect();
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": format!("service{name}")},
        "spec": {"clusterIP": format!("10.0.0.{ip}"), "externalIPs": external_ips,
            "ports": [{"port": 80, "nodePort": node_port.map(|n| 8080 + u16::from(n))}]},
    }))
    .unwrap()
}

/// Some endpoints are pods. Others lead to addresses of nodes, external IPs and cluster IPs.
fn new_slice(name: u8, service: u8, endpoints: &[u8]) -> EndpointSlice {
    let address = |n: &u8| match n {
        0..=2 => format!("10.1.0.{n}"),
        3..=6 => format!("192.168.1.{}", n - 3),
        _ => "10.0.0.5".to_owned(),
    };
    let endpoints: Vec<_> = endpoints.iter().map(|n| json!({"addresses": [address(n)]})).collect();
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": format!("slice{name}"),
            "labels": {SERVICE_NAME_LABEL: format!("service{service}")}},
        "addressType": "IPv4", "ports": [{"port": if name < 2 { 80 } else { 8080 }}], "endpoints": endpoints,
    }))
    .unwrap()
}

fn new_pod(name: u8, host_port: u8, host_network: bool) -> Pod {
    let port = 8080 + u16::from(host_port);
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": format!("pod{name}")},
        "status": {"podIP": format!("10.1.0.{name}"), "phase": "Running"},
        "spec": {"nodeName": "n1", "hostNetwork": host_network,
            "containers": [{"name": "c", "ports": [{"containerPort": port, "hostPort": port}]}]},
    }))
    .unwrap()
}

proptest! {
    /// After any sequence of changes, the table is the same as one that is built from the current objects, and the
    /// changes describe the difference.
    #[test]
    fn changes_lead_to_the_same_table_as_a_new_one(batches in proptest::collection::vec(proptest::collection::vec(any_change(), 1..5), 1..12)) {
        let mut table = ServiceTable::new(&test_config(1));
        let mut node_ip_count = 1;
        let mut rules = BTreeMap::new();
        let (mut services, mut slices, mut pods) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for batch in batches {
            for change in batch {
                match change {
                    Change::Service { name, ip, external_ip, node_port } => {
                        services.insert(name, new_service(name, ip, external_ip, node_port));
                        table.set_service(object_name("service", name), services.get(&name).cloned());
                    }
                    Change::Slice { name, service, endpoints } => {
                        slices.insert(name, new_slice(name, service, &endpoints));
                        table.set_slice(object_name("slice", name), slices.get(&name).cloned());
                    }
                    Change::Pod { name, host_port, host_network } => {
                        pods.insert(name, new_pod(name, host_port, host_network));
                        table.set_pod(object_name("pod", name), pods.get(&name).cloned());
                    }
                    Change::Delete { kind: 0, name } => {
                        services.remove(&name);
                        table.set_service(object_name("service", name), None);
                    }
                    Change::Delete { kind: 1, name } => {
                        slices.remove(&name);
                        table.set_slice(object_name("slice", name), None);
                    }
                    Change::Delete { name, .. } => {
                        pods.remove(&name);
                        table.set_pod(object_name("pod", name), None);
                    }
                    Change::NodeIps(count) => {
                        node_ip_count = count;
                        table.set_node_ips(&test_config(count).node_ips.into_iter().collect());
                    }
                }
            }
            while table.update_next_owner() {}
            let changes = table.take_changes();
            changes.removed.iter().for_each(|frontend| drop(rules.remove(frontend)));
            rules.extend(changes.rules);
        }
        let services: Vec<&Service> = services.values().collect();
        let slices: Vec<&EndpointSlice> = slices.values().collect();
        let pods: Vec<&Pod> = pods.values().collect();
        let (expected_table, expected_conflicts) =
            build_forwarding_table(&test_config(node_ip_count), &services, &slices, &pods);
        prop_assert_eq!(table.table(), &expected_table);
        prop_assert_eq!(table.conflicts().cloned().collect::<Vec<_>>(), expected_conflicts);
        let expected_rules: BTreeMap<_, _> = table.take_all_rules().rules.into_iter().collect();
        prop_assert_eq!(rules, expected_rules);
    }
}

#[test]
fn surplus_frontends_are_served_when_others_are_removed() {
    let mut table =
        ServiceTable::new(&ProxyConfig::new("n1", vec!["10.0.0.0/16".parse().unwrap()], Vec::new()));
    let service_with_ports = |n: u8, ports: u16| -> Service {
        let ports: Vec<_> =
            (1..=ports).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": format!("service{n}")},
            "spec": {"clusterIP": format!("10.0.0.{n}"), "ports": ports},
        }))
        .unwrap()
    };
    table.set_service(object_name("service", 1), Some(service_with_ports(1, 8000)));
    table.set_service(object_name("service", 2), Some(service_with_ports(2, 300)));
    while table.update_next_owner() {}
    assert_eq!(table.table().len(), MAX_FRONTENDS);
    table.set_service(object_name("service", 1), None);
    while table.update_next_owner() {}
    assert_eq!(table.table().len(), 300);
}
