use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use proptest::prelude::*;
use serde_json::json;
use tokio::time::Instant;

use super::NODE_IPAM_CONTROLLER;
use crate::ControllerManagerConfig;
use crate::cache::kind::TypedKind;
use crate::framework::controller::ReconcileKey;
use crate::testing::{SimulatedApi, run_reconcile, test_config, watch_event_to_change};

fn dual_stack_config() -> ControllerManagerConfig {
    let cluster_cidrs = ["10.1.0.0/16", "fd01::/56"].map(|cidr| cidr.parse().unwrap()).to_vec();
    ControllerManagerConfig { cluster_cidrs, ..test_config() }
}

#[derive(Clone, Debug)]
enum NodeIpamTestEvent {
    AddNode(u8),
    RemoveNode(u8),
    Reconcile,
    /// The write succeeds, but its response is lost.
    ReconcileWithoutResponse,
    DeliverChanges(usize),
}

fn test_event_sequences() -> impl Strategy<Value = Vec<NodeIpamTestEvent>> {
    let step = prop_oneof![
        3 => (0..8_u8).prop_map(NodeIpamTestEvent::AddNode),
        1 => (0..8_u8).prop_map(NodeIpamTestEvent::RemoveNode),
        2 => Just(NodeIpamTestEvent::Reconcile),
        2 => Just(NodeIpamTestEvent::ReconcileWithoutResponse),
        3 => (0..4_usize).prop_map(NodeIpamTestEvent::DeliverChanges),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    /// No two nodes ever get the same CIDR, no matter how late changes arrive and which responses are lost.
    #[test]
    fn no_cidr_is_allocated_twice(steps in test_event_sequences()) {
        let now = Instant::now();
        let mut sim = SimulatedApi::new();
        let mut cluster = sim.cluster_state(now);
        let mut delivered_count = 0;
        let key = ReconcileKey::new(&NODE_IPAM_CONTROLLER, "", "");
        for step in steps {
            match step {
                NodeIpamTestEvent::AddNode(i) => {
                    let _ = sim.create(Node::KIND, json!({"metadata": {"name": format!("n{i}")}, "spec": {}}));
                }
                NodeIpamTestEvent::RemoveNode(i) => sim.remove(&(Node::KIND, String::new(), format!("n{i}"))),
                NodeIpamTestEvent::DeliverChanges(count) => {
                    for (kind, verb, value) in sim.watch_events.iter().skip(delivered_count).take(count).cloned().collect::<Vec<_>>() {
                        cluster.apply(watch_event_to_change(kind, verb, &value), now);
                        delivered_count += 1;
                    }
                }
                NodeIpamTestEvent::Reconcile | NodeIpamTestEvent::ReconcileWithoutResponse => {
                    let outcome = run_reconcile(&cluster, &key, &dual_stack_config(), now, 1);
                    cluster.cidr_allocations.extend(outcome.cidr_allocations);
                    let (changes, _) = sim.execute(outcome.writes);
                    if matches!(step, NodeIpamTestEvent::Reconcile) {
                        changes.into_iter().for_each(|c| { cluster.apply(c, now); });
                    }
                }
            }
            let cidrs: Vec<String> =
                sim.all::<Node>().into_iter().filter_map(|n| n.spec?.pod_cidrs).flatten().collect();
            let distinct_cidrs: BTreeSet<&String> = cidrs.iter().collect();
            prop_assert_eq!(distinct_cidrs.len(), cidrs.len(), "{:?}", cidrs);
        }
    }
}

#[test]
fn lowest_free_cidr_is_allocated_and_exhaustion_is_reported() {
    let now = Instant::now();
    let mut sim = SimulatedApi::new();
    sim.add::<Node>(json!({"metadata": {"name": "a"}, "spec": {"podCIDR": "10.1.0.0/24"}}));
    sim.add::<Node>(json!({"metadata": {"name": "b"}, "spec": {}}));
    sim.add::<Node>(json!({"metadata": {"name": "c"}, "spec": {}}));
    let mut config = test_config();
    config.cluster_cidrs = vec!["10.1.0.0/23".parse().unwrap()];
    let outcome = run_reconcile(
        &sim.cluster_state(now),
        &ReconcileKey::new(&NODE_IPAM_CONTROLLER, "", ""),
        &config,
        now,
        1,
    );
    assert_eq!(outcome.cidr_allocations, vec![("b".to_owned(), vec!["10.1.1.0/24".parse().unwrap()])]);
    assert!(
        matches!(&outcome.writes[1], crate::framework::write::ApiWrite::RecordEvent(e) if e.reason == "CIDRNotAvailable")
    );
}

#[test]
fn existing_node_gets_a_cidr_of_the_second_family() {
    let now = Instant::now();
    let mut sim = SimulatedApi::new();
    let spec = json!({"podCIDR": "10.1.7.0/24", "podCIDRs": ["10.1.7.0/24"]});
    sim.add::<Node>(json!({"metadata": {"name": "a"}, "spec": spec}));
    sim.add::<Node>(json!({"metadata": {"name": "b"}, "spec": {}}));
    let key = ReconcileKey::new(&NODE_IPAM_CONTROLLER, "", "");
    let outcome = run_reconcile(&sim.cluster_state(now), &key, &dual_stack_config(), now, 1);
    sim.execute(outcome.writes).1.unwrap();
    let cidrs = |name| sim.get::<Node>("", name).unwrap().spec.unwrap().pod_cidrs.unwrap().join(" ");
    assert_eq!(cidrs("a"), "10.1.7.0/24 fd01::/64");
    assert_eq!(cidrs("b"), "10.1.0.0/24 fd01:0:0:1::/64");
}
