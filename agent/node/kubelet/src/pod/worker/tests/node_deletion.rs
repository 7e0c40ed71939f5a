//! Tests the kubelet of a node whose Node object a user has deleted.

use super::*;
use crate::NodeRegistration;

const LEASE_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1";

async fn wait_until_node_ready(harness: &KubeletHarness) {
    harness.api.wait_until(NODE_PATH, "ready", |node| condition_status(node, "Ready") == "True").await;
}

async fn delete_node(harness: &KubeletHarness) {
    wait_until_node_ready(harness).await;
    harness.api.remove(NODE_PATH);
    let mut registration = harness.kubelet.as_ref().unwrap().subscribe_to_registration();
    let is_deleted = registration.wait_for(|registration| *registration == NodeRegistration::Deleted);
    tokio::time::timeout(Duration::from_secs(60), is_deleted).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn deleted_node_stays_away_and_keeps_its_heartbeat() {
    let harness = KubeletHarness::new();
    delete_node(&harness).await;
    harness.api.set_unavailable(true);
    tokio::time::sleep(Duration::from_secs(60)).await;
    harness.api.remove(LEASE_PATH);
    harness.api.set_unavailable(false);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.api.get(NODE_PATH), None);
    assert_eq!(harness.api.get(LEASE_PATH).unwrap()["metadata"]["ownerReferences"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn node_object_that_a_user_creates_again_is_maintained() {
    let harness = KubeletHarness::new();
    delete_node(&harness).await;
    harness.api.put(NODE_PATH, json!({"metadata": {"name": "n1"}}));
    wait_until_node_ready(&harness).await;
    let registration = harness.kubelet.as_ref().unwrap().subscribe_to_registration();
    assert_eq!(*registration.borrow(), NodeRegistration::Registered);
}
